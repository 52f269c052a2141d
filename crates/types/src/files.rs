//! The names and limits of the files that jobs carry. Capability files, apply and the CLI check the same rules.

use crate::limits::{DAY, MINUTE};

/// The most input files of one capability, and the most output files. The node's record lists them all.
pub const PER_CAPABILITY: usize = 16;
/// How long a finished job or run keeps its files, in milliseconds. They count against the share of its owner.
pub const KEPT_FOR: u64 = 7 * DAY;
/// The rule of [`is_name`], for messages.
pub const NAME_RULE: &str =
    "use 1 to 63 letters, digits, '.', '_' and '-', with a letter or digit at both ends";

/// Whether `name` may name a job's file. Such a name is one ordinary path component on every platform, so a name that
/// comes from another machine is safe to join to a directory.
#[must_use]
pub fn is_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    name.len() <= 63
        && name.starts_with(is_plain)
        && name.ends_with(is_plain)
        && name.chars().all(|c| is_plain(c) || matches!(c, '.' | '_' | '-'))
        && !is_device(name)
}

/// Whether Windows takes this file name for a device, as it does `NUL` and `com1.txt`.
#[must_use]
pub fn is_device(name: &str) -> bool {
    let stem = name
        .split('.')
        .next()
        .unwrap_or(name)
        .trim_end()
        .to_ascii_lowercase();
    let port = stem.strip_prefix("com").or(stem.strip_prefix("lpt"));
    ["con", "prn", "aux", "nul", "conin$", "conout$"].contains(&stem.as_str())
        || port.is_some_and(|number| number.chars().count() == 1 && "0123456789¹²³".contains(number))
}

/// The milliseconds that a job's default timeout allows for transferring this many bytes: five minutes for failovers,
/// plus the time at 10 kB/s, which is slower than the rates that owners of metered links set.
#[must_use]
pub fn transfer_time(bytes: u64) -> u64 {
    5 * MINUTE + bytes / 10
}

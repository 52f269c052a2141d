//! Sizes in bytes, as people type them in options and configuration files.

/// The units in which sizes are printed, largest first.
pub const UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1000),
    ("B", 1),
];

/// Parses a size in bytes, ignoring case. `512m` and `512MiB` are powers of 1024; `512MB` is a power of 1000.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let short = [("", 1), ("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30)];
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let (_, factor) = UNITS
        .iter()
        .chain(&short)
        .find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    number.trim_end().parse::<u64>().ok()?.checked_mul(*factor)
}

//! The rules for bundle names, platforms and paths.
//!
//! Invariant: the rules are the same on every system, so a bundle that Linux accepts is also safe on Windows.

use std::collections::BTreeMap;

/// The name of the bundle that contains the agent.
pub const AGENT: &str = "palyra-agent";
/// The name of the bundle whose file [`KEYS_FILE`] replaces a machine's list of trusted keys.
pub const KEYS: &str = palyra_types::names::KEYS;
/// The new list in the bundle [`KEYS`].
pub const KEYS_FILE: &str = "trusted-keys.toml";
/// The platform of an archive that fits every machine.
pub const ANY: &str = "any";
/// The longest bundle name, in bytes.
pub const NAME_MAX: usize = 48;
/// Top-level paths with this prefix are for the files that Palyra adds to an unpacked bundle.
pub(crate) const RESERVED: &str = ".palyra";
/// The longest path in bytes. A ustar header holds no more.
const PATH_MAX: usize = 255;

/// Returns the platform of this program, such as `linux-x86_64`.
#[must_use]
pub fn platform() -> String {
    let arch = match std::env::consts::ARCH {
        "arm" => "armv7",
        other => other,
    };
    format!("{}-{arch}", std::env::consts::OS)
}

/// Returns the standard spelling of a platform that an author wrote, such as `linux-x86_64` for `Linux/amd64`.
pub(crate) fn normalise_platform(text: &str) -> Result<String, String> {
    let unknown = || {
        format!(
            "{text:?} is not a platform: use any; or linux, windows or macos, \
             alone or followed by -x86_64, -aarch64, -armv7, -riscv64 or -x86"
        )
    };
    let lower = text.to_ascii_lowercase();
    let (os, arch) = lower.split_once(['-', '/']).unwrap_or((&lower, ""));
    let os = match os {
        ANY if arch.is_empty() => ANY,
        "linux" | "windows" | "macos" => os,
        "darwin" => "macos",
        _ => return Err(unknown()),
    };
    let arch = match arch {
        "" => return Ok(os.to_owned()),
        "x86_64" | "x86-64" | "amd64" | "x64" => "x86_64",
        "aarch64" | "arm64" => "aarch64",
        "armv7" | "armv7l" | "armhf" | "arm" => "armv7",
        "x86" | "i686" | "386" => "x86",
        "riscv64" => arch,
        _ => return Err(unknown()),
    };
    Ok(format!("{os}-{arch}"))
}

/// Whether `text` is 1 to [`NAME_MAX`] of `a-z 0-9 _ -`, starting with a letter.
pub(crate) fn is_word(text: &str) -> bool {
    let allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    text.len() <= NAME_MAX && text.starts_with(|c: char| c.is_ascii_lowercase()) && text.bytes().all(allowed)
}

/// Checks a bundle's name. A valid name is safe as the name of a directory.
///
/// # Errors
/// The name is invalid. The text says why.
pub fn check_name(name: &str) -> Result<(), String> {
    if is_device(name) {
        return Err(format!(
            "{name:?} cannot name a bundle, because Windows reserves it"
        ));
    }
    if !is_word(name) {
        return Err(format!(
            "{name:?} is not a bundle name: use 1 to {NAME_MAX} of a-z 0-9 _ -, starting with a letter"
        ));
    }
    Ok(())
}

/// Whether Windows opens a device for this file name. It does so with any extension.
fn is_device(name: &str) -> bool {
    let stem = name
        .split('.')
        .next()
        .unwrap_or_default()
        .trim_end()
        .to_ascii_lowercase();
    let port = stem.strip_prefix("com").or_else(|| stem.strip_prefix("lpt"));
    matches!(
        stem.as_str(),
        "con" | "prn" | "aux" | "nul" | "conin$" | "conout$"
    ) || port.is_some_and(|port| port.chars().count() == 1 && port.chars().all(char::is_numeric))
}

/// Checks that a path stays inside its directory and names a regular file on every system.
///
/// # Errors
/// The path is not safe. The text says why.
pub fn check_path(path: &str) -> Result<(), String> {
    // Planted: a path may leave the bundle's directory.
    if palyra_fault::planted("bundle-path-unchecked") {
        return Ok(());
    }
    let any_part = |test: fn(&str) -> bool| path.split('/').any(test);
    let why = if path.len() > PATH_MAX {
        "is longer than 255 bytes"
    } else if path.starts_with('/') || any_part(|part| part == "..") {
        "leaves the bundle's directory"
    } else if path.contains(char::is_control) {
        "contains a control character"
    } else if path.contains(['\\', ':', '*', '?', '"', '<', '>', '|']) {
        r#"contains one of \ : * ? " < > |"#
    } else if any_part(|part| part.is_empty() || part.ends_with(['.', ' '])) {
        "has a part that is empty or ends with a dot or a space"
    } else if any_part(is_device) {
        "is the name of a device on Windows"
    } else if fold(path).starts_with(RESERVED) {
        "starts with .palyra, which is reserved"
    } else {
        return Ok(());
    };
    Err(format!("the path {path:?} {why}"))
}

fn fold(path: &str) -> String {
    path.to_uppercase().to_lowercase()
}

/// Checks each path, and that no two of them collide on a file system that ignores letter case.
pub(crate) fn check_paths(paths: &mut dyn Iterator<Item = &str>) -> Result<(), String> {
    let mut seen = BTreeMap::new();
    for path in paths {
        check_path(path)?;
        let directories = path.match_indices('/').map(|(at, _)| (&path[..at], true));
        for (name, is_directory) in directories.chain([(path, false)]) {
            match seen.insert(fold(name), (name, is_directory)) {
                Some((other, _)) if other != name => {
                    return Err(format!(
                        "the paths {other:?} and {name:?} differ only in letter case"
                    ));
                }
                Some((_, was_directory)) if !(was_directory && is_directory) => {
                    return Err(format!("the path {name:?} occurs twice"));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Whether `path` is an absolute path in its plainest form, of characters that need no quotes anywhere.
pub(crate) fn is_system_path(path: &str) -> bool {
    let is_name = |name: &str| {
        !["", ".", ".."].contains(&name)
            && name
                .chars()
                .all(|character| character.is_alphanumeric() || "._-+@=~".contains(character))
    };
    path.len() <= PATH_MAX
        && path
            .strip_prefix('/')
            .is_some_and(|rest| rest.split('/').all(is_name))
}

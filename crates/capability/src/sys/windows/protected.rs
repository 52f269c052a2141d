//! Decides whether this process could change or replace a file.

use std::fs::OpenOptions;
use std::io;
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use palyra_host::sys::acl::{self, Access};

const WRITE_DATA: u32 = 0x2;
const DELETE: u32 = 0x1_0000;
const WRITE_DAC: u32 = 0x4_0000;
/// The flag that is needed to open a directory.
const BACKUP_SEMANTICS: u32 = 0x0200_0000;

/// The default list of trusted keys.
pub fn default_keys() -> PathBuf {
    let base = std::env::var_os("ProgramFiles").unwrap_or_else(|| r"C:\Program Files".into());
    PathBuf::from(base).join(r"palyra\trusted-keys.toml")
}

/// How the machine's owner protects a list.
pub fn how_to_protect() -> &'static str {
    r"as an administrator, put the list into %ProgramFiles%\palyra, and make it read-only: attrib +R FILE"
}

fn has(path: &Path, right: u32) -> bool {
    let mut options = OpenOptions::new();
    options.access_mode(right).custom_flags(BACKUP_SEMANTICS);
    options.open(path).is_ok()
}

/// Says how this process could change what the absolute `path` reads, or returns `None` if it cannot.
///
/// The system and administrators can undo every protection. For them, a file that cannot be opened for writing is
/// accepted, because that stops ordinary writes.
pub fn exposure(path: &Path) -> io::Result<Option<String>> {
    let real = std::fs::canonicalize(path)?;
    if let Some(account) = acl::stranger(&real, Access::Change)? {
        return Ok(Some(format!("the account {account} can change it")));
    }
    let mut places = real.ancestors().chain(path.ancestors());
    let found = if has(&real, WRITE_DATA) {
        Some(path)
    } else if acl::is_administrator() {
        None
    } else {
        places.find(|place| has(place, DELETE) || has(place, WRITE_DAC))
    };
    Ok(found.map(|place| format!("the agent's user can change {}", place.display())))
}

/// Only the root runner needs this, which exists only on Linux.
pub fn check_owner(_path: &Path, _user: &str) -> Result<(), String> {
    Err("`user` works only on Linux".to_owned())
}

pub use check_owner as check_not_owned_by;

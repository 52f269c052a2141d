//! Decides whether this process could change or replace a file.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, access, geteuid};

/// The mode bit with which only an entry's owner can remove it from a directory, as in `/tmp`.
const STICKY: u32 = 0o1000;
/// The maximum number of symbolic links to follow, as on Linux.
const LINKS: usize = 40;

/// The default list of trusted keys.
pub(crate) fn default_keys() -> PathBuf {
    PathBuf::from("/etc/palyra/trusted-keys.toml")
}

/// How the machine's owner protects a list.
pub(crate) fn how_to_protect() -> &'static str {
    if geteuid().is_root() {
        "run the agent as another user than root, or mount the list read-only for it, as the unit from \
         `palyra node install --system` does"
    } else {
        "give the list and the directories above it to root (sudo install -D -m 644 FILE \
         /etc/palyra/trusted-keys.toml), or mount it read-only"
    }
}

fn is_read_only(path: &Path) -> io::Result<bool> {
    Ok(statvfs(path)?.flags().contains(FsFlags::ST_RDONLY))
}

/// Says how this process could change what the absolute `path` reads, or returns `None` if it cannot.
///
/// Root can undo every protection. For root, a read-only mount is accepted, because it stops ordinary writes.
pub(crate) fn exposure(path: &Path) -> io::Result<Option<String>> {
    let user = geteuid();
    if user.is_root() {
        let why = "the agent runs as root, and the list is not on a read-only mount";
        return Ok((!is_read_only(path)?).then(|| why.to_owned()));
    }
    // Resolve the path one name at a time, so that the directories that hold links are checked too.
    let mut rest: Vec<PathBuf> = path.iter().rev().map(PathBuf::from).collect();
    let (mut at, mut links) = (PathBuf::from("/"), 0);
    while let Some(name) = rest.pop() {
        let next = at.join(name);
        let (dir, entry) = (fs::metadata(&at)?, fs::symlink_metadata(&next)?);
        let is_guarded = dir.mode() & STICKY != 0 && entry.uid() != user.as_raw();
        if let Some(why) = changeable(&at, dir.uid(), is_guarded)? {
            return Ok(Some(why));
        }
        if !entry.is_symlink() {
            at = next;
            continue;
        }
        links += 1;
        if links > LINKS {
            return Err(io::Error::other("too many links"));
        }
        rest.extend(fs::read_link(&next)?.iter().rev().map(PathBuf::from));
    }
    changeable(&at, fs::metadata(&at)?.uid(), false)
}

/// An owner can give itself any permission. `is_guarded` means that write permission does not matter.
fn changeable(path: &Path, owner: u32, is_guarded: bool) -> io::Result<Option<String>> {
    let how = if is_read_only(path)? {
        return Ok(None);
    } else if owner == geteuid().as_raw() {
        "owns"
    } else if !is_guarded && access(path, AccessFlags::W_OK).is_ok() {
        "can write to"
    } else {
        return Ok(None);
    };
    Ok(Some(format!("the agent's user {how} {}", path.display())))
}

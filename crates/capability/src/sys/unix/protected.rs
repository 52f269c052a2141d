//! Decides whether this process, or another user, could change or replace a file.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, User, access, geteuid};

/// The mode bit with which only an entry's owner can remove it from a directory, as in `/tmp`.
const STICKY: u32 = 0o1000;
/// The maximum number of symbolic links to follow, as on Linux.
const LINKS: usize = 40;

/// The default list of trusted keys.
pub fn default_keys() -> PathBuf {
    PathBuf::from("/etc/palyra/trusted-keys.toml")
}

/// How the machine's owner protects a list.
pub fn how_to_protect() -> &'static str {
    if geteuid().is_root() {
        "run the agent as another user than root, as `sudo palyra node manage` does, or mount the list read-only for it"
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
pub fn exposure(path: &Path) -> io::Result<Option<String>> {
    let user = geteuid();
    if user.is_root() {
        let why = "the agent runs as root, and the list is not on a read-only mount";
        return Ok((!is_read_only(path)?).then(|| why.to_owned()));
    }
    walk(path, &|path, found, entry| {
        let is_guarded =
            found.mode() & STICKY != 0 && entry.is_some_and(|entry| entry.uid() != user.as_raw());
        changeable(path, found.uid(), is_guarded)
    })
}

/// Finds a user by name.
pub fn account(name: &str) -> Result<User, String> {
    User::from_name(name)
        .ok()
        .flatten()
        .ok_or_else(|| format!("this machine has no user {name:?}"))
}

/// Checks that nobody except root and `user` can change what the absolute `path` reads. A path that this process may
/// not see passes, unless the process is root's.
pub fn check_owner(path: &Path, user: &str) -> Result<(), String> {
    let owners = [0, account(user)?.uid.as_raw()];
    let exposed = walk(path, &|path, found, entry| {
        // The group's bits are also the mask of an access control list.
        let is_shared = found.mode() & 0o022 != 0 && (found.mode() & STICKY == 0 || entry.is_none());
        let is_foreign_link = entry.is_some_and(|entry| entry.is_symlink() && !owners.contains(&entry.uid()));
        Ok((is_shared || is_foreign_link || !owners.contains(&found.uid()))
            .then(|| path.display().to_string()))
    });
    match exposed {
        Ok(None) => Ok(()),
        Ok(Some(at)) => Err(format!(
            "users other than {user} can change {at}; keep the file where only {user} can write"
        )),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !geteuid().is_root() => Ok(()),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// Checks that the part of `path` that exists is not `user`'s to change, as its owner, through its own group, or in a
/// directory that is open to all.
pub fn check_not_owned_by(path: &Path, user: &str) -> Result<(), String> {
    let User { uid, gid, .. } = account(user)?;
    let is_theirs = |metadata: &Metadata| {
        metadata.uid() == uid.as_raw() || metadata.gid() == gid.as_raw() && metadata.mode() & 0o020 != 0
    };
    let existing = path
        .ancestors()
        .find(|ancestor| ancestor.symlink_metadata().is_ok())
        .unwrap_or(path);
    let exposed = walk(existing, &|path, found, entry| {
        let is_open = found.is_dir() && found.mode() & (STICKY | 0o002) == 0o002;
        Ok((is_open || is_theirs(found) || entry.is_some_and(is_theirs)).then(|| path.display().to_string()))
    });
    // A process's own entries in /proc, such as /dev/stdout, belong to the user of the process that reads them.
    match exposed.ok().flatten().filter(|at| !at.starts_with("/proc")) {
        Some(_) => Err(format!(
            "the agent's user can change {}; keep it where only root can write",
            path.display()
        )),
        None => Ok(()),
    }
}

/// Judges a path by its metadata, and a directory on the way also by that of the entry which is taken from it.
type Judge<'a> = &'a dyn Fn(&Path, &Metadata, Option<&Metadata>) -> io::Result<Option<String>>;

/// Resolves the path one name at a time, so that the directories that hold links are judged too.
fn walk(path: &Path, judge: Judge<'_>) -> io::Result<Option<String>> {
    let mut rest: Vec<PathBuf> = path.iter().rev().map(PathBuf::from).collect();
    let mut at = PathBuf::from("/");
    let mut links = 0;
    while let Some(name) = rest.pop() {
        let next = at.join(name);
        let dir = fs::metadata(&at)?;
        let entry = fs::symlink_metadata(&next)?;
        if let Some(why) = judge(&at, &dir, Some(&entry))? {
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
    judge(&at, &fs::metadata(&at)?, None)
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

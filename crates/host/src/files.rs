//! Atomic file replacement and directory creation that are safe under `sudo`.
//!
//! Invariants: after a crash a file has its old or its new contents; a replaced file keeps its owner, its mode and the
//! symbolic links to it; root changes the owner only of files that it has just created; root never follows one user's
//! link to another user's files.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use crate::sys;

/// The maximum number of symbolic links to follow, as on Linux.
const LINKS: usize = 40;

/// The permissions of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Only the owner has access, regardless of the replaced file's permissions.
    Secret,
    /// A new file gets exactly this mode, ignoring the umask. A replaced file keeps its mode.
    Initial(u32),
    /// A new file gets this mode minus the umask. A replaced file keeps its read and write bits.
    Umask(u32),
}

impl Mode {
    /// Returns [`Mode::Secret`] if `bits` give access only to the owner, otherwise [`Mode::Initial`].
    #[must_use]
    pub fn from_bits(bits: u32) -> Mode {
        match bits & 0o077 {
            0 => Mode::Secret,
            _ => Mode::Initial(bits),
        }
    }
}

/// The kind of directory being written to, which decides who owns new files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Folder {
    /// Any directory that the user names. New entries belong to the caller.
    Any,
    /// A user's configuration directory. Files created by root are given to that user, so `sudo` cannot lock them out.
    Config,
    /// A data directory, with ownership as in [`Folder::Config`]. Each file has one writer, so its temporary file has
    /// the fixed name `NAME.tmp`, and crashes cannot accumulate temporary files.
    Data,
}

/// Atomically and durably replaces or creates the file at `path`. If it is a pipe or device, writes to it instead.
///
/// # Errors
/// Any error from [`Replacement`].
pub fn replace(path: &Path, bytes: &[u8], mode: Mode, folder: Folder) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        behind_links(path)?;
        return OpenOptions::new().write(true).open(path)?.write_all(bytes);
    }
    let replacement = Replacement::begin(path, mode, folder)?;
    replacement.file().write_all(bytes)?;
    replacement.commit()
}

/// A temporary file that replaces its target on [`Replacement::commit`], or is removed if dropped uncommitted.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    temporary: PathBuf,
    target: PathBuf,
    committed: bool,
}

impl Replacement {
    /// Creates the temporary file next to the target, after resolving symbolic links in `path`.
    ///
    /// # Errors
    /// Those of [`behind_links`]; the directory is not writable; the target's owner cannot be preserved.
    pub fn begin(path: &Path, mode: Mode, folder: Folder) -> io::Result<Replacement> {
        let target = behind_links(path)?;
        let before = unless_absent(fs::metadata(&target))?;
        let temporary = if folder == Folder::Data {
            let temporary = target.with_added_extension("tmp");
            unless_absent(fs::remove_file(&temporary))?;
            temporary
        } else {
            target.with_file_name(format!(".palyra-{:016x}", RandomState::new().hash_one(&target)))
        };
        // Start with strict permissions, so that the temporary file is never more accessible than its target.
        let first = if before.is_some() { Mode::Secret } else { mode };
        let replacement = Replacement {
            file: create_new(&temporary, first, folder)?,
            temporary,
            target,
            committed: false,
        };
        if let Some(before) = before {
            sys::inherit(&replacement.file, &before, mode, folder)?;
        }
        Ok(replacement)
    }

    /// The temporary file, open for writing.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file, renames it to its target, and syncs the directory.
    ///
    /// # Errors
    /// When one of these steps fails.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        sys::rename(&self.temporary, &self.target)?;
        self.committed = true;
        sync_parent(&self.target)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if !self.committed {
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Creates a file, open for appending.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] when anything has this name, also a link.
pub fn create_new(path: &Path, mode: Mode, folder: Folder) -> io::Result<File> {
    sys::create_new(path, mode, folder)
}

/// Opens a log or lock file for appending. If the file is new, only its owner gets access.
///
/// # Errors
/// Any error from [`behind_links`], or the file cannot be opened or created.
pub fn open_append(path: &Path, folder: Folder) -> io::Result<File> {
    let path = behind_links(path)?;
    match create_new(&path, Mode::Secret, folder) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => sys::open_append(&path),
        made => made,
    }
}

/// Opens for reading and appending a file that an earlier process of this user has left under a predictable name.
///
/// # Errors
/// The file cannot be opened. On Unix also if it is a link, is not a regular file, or belongs to another user.
pub fn open_own(path: &Path) -> io::Result<File> {
    sys::open_own(path)
}

/// Gives `file` the owner, group and mode of `old`, which it will replace, and on Linux its ACL and other extended
/// attributes. `old` is the result of opening that file. Does nothing on Windows.
///
/// # Errors
/// [`ErrorKind::PermissionDenied`], with the cause and the next step, if any of them cannot be kept.
pub fn keep_access(file: &File, old: io::Result<File>) -> io::Result<()> {
    #[cfg(unix)]
    if let Err(error) = old.and_then(|old| sys::keep_access(file, &old)) {
        let message = format!(
            "the existing file would lose its owner or permissions ({error}); it is unchanged. \
             Use another name, remove the file first, or give it to the user and group that write it"
        );
        return Err(io::Error::new(ErrorKind::PermissionDenied, message));
    }
    #[cfg(not(unix))]
    let _ = (file, old);
    Ok(())
}

/// The mode for a new copy of `file`, before the umask: 0644 if everyone can read the file, and otherwise 0600, because
/// the copy may get another group. 0644 on Windows.
///
/// # Errors
/// The file's permissions cannot be read.
pub fn mode_of_copy(file: &File) -> io::Result<u32> {
    #[cfg(unix)]
    return sys::mode_of_copy(file);
    #[cfg(not(unix))]
    file.metadata().map(|_| 0o644)
}

/// Renames a file, and replaces the file or symbolic link at `to`. Call [`sync_parent`] to make that durable.
///
/// # Errors
/// The rename fails. On Windows it is retried for a moment while another process has one of the files open.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    sys::rename(from, to)
}

/// Resolves symbolic links and returns the final target, which need not exist. Writing there preserves the links.
///
/// # Errors
/// The links form a cycle, or root would follow one user's link to another user's files.
pub fn behind_links(path: &Path) -> io::Result<PathBuf> {
    let mut at = path.to_path_buf();
    for _ in 0..LINKS {
        // The path is not a link or is inaccessible. The caller gets any error when it opens the path.
        let Ok(next) = fs::read_link(&at) else {
            return Ok(at);
        };
        let next = folder_of(&at).join(next);
        sys::check_link(&at, &next)?;
        at = next;
    }
    Err(io::Error::other("too many links"))
}

/// Returns the directory that contains `path`.
#[must_use]
pub fn folder_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Durably creates a directory and its missing parents with mode `bits`, ignoring the umask. Existing directories are
/// unchanged.
///
/// # Errors
/// A directory cannot be created or synced.
pub fn make_dir(path: &Path, bits: u32, folder: Folder) -> io::Result<()> {
    let missing = |path: &&Path| !path.as_os_str().is_empty() && !path.is_dir();
    let missing: Vec<&Path> = path.ancestors().take_while(missing).collect();
    for path in missing.into_iter().rev() {
        // Drop any trailing slash, because it would make `O_NOFOLLOW` follow a symbolic link.
        let path = path.components().as_path();
        match sys::create_dir(path, bits, folder) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => continue,
            made => made?,
        }
        sync_parent(path)?;
    }
    Ok(())
}

/// Syncs the directory that contains `path`, so that its creation, renaming or removal survives a power loss.
///
/// # Errors
/// The sync fails. A directory that the caller may not read is skipped without an error.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sys::sync_dir(folder_of(path))
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};

    use super::*;

    const ROOT: u32 = 0;
    const USER: u32 = 4_242;

    fn whose(path: &Path) -> (u32, u32, u32) {
        let found = fs::symlink_metadata(path).unwrap();
        (found.uid(), found.gid(), found.mode() & 0o777)
    }

    fn write(path: &Path, mode: u32) {
        fs::write(path, "old").unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn replacing_file_preserves_mode_and_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("dotfiles/real"), dir.path().join("link"));
        make_dir(&dir.path().join("dotfiles"), 0o700, Folder::Config).unwrap();
        write(&real, 0o640);
        symlink("dotfiles/real", dir.path().join("between")).unwrap();
        symlink("between", &link).unwrap();
        replace(&link, b"new", Mode::Initial(0o600), Folder::Any).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read(&real).unwrap(), b"new");
        assert_eq!(whose(&real).2, 0o640);
        replace(&link, b"key", Mode::Secret, Folder::Any).unwrap();
        assert_eq!(whose(&real).2, 0o600, "a secret is nobody else's");
        fs::remove_file(&real).unwrap();
        replace(&link, b"again", Mode::Secret, Folder::Any).unwrap();
        assert_eq!(
            (fs::read(&real).unwrap().as_slice(), whose(&real).2),
            (&b"again"[..], 0o600)
        );
        assert_eq!(
            fs::read_dir(dir.path().join("dotfiles")).unwrap().count(),
            1,
            "nothing is left aside"
        );
        symlink("turns", dir.path().join("turns")).unwrap();
        assert!(replace(&dir.path().join("turns"), b"", Mode::Secret, Folder::Any).is_err());
    }

    #[test]
    fn files_created_by_root_belong_to_directory_owner() {
        if !nix::unistd::geteuid().is_root() {
            writeln!(
                io::stdout(),
                "skipped: files_created_by_root_belong_to_directory_owner: it needs root"
            )
            .unwrap();
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("home");
        make_dir(&home, 0o700, Folder::Config).unwrap();
        assert_eq!(whose(&home), (ROOT, ROOT, 0o700), "the folder above is root's");
        std::os::unix::fs::chown(&home, Some(USER), Some(USER)).unwrap();
        let inner = home.join(".config/palyra");
        make_dir(&inner, 0o700, Folder::Config).unwrap();
        drop(open_append(&inner.join("lock"), Folder::Config).unwrap());
        drop(open_append(&inner.join("lock"), Folder::Config).unwrap());
        for text in ["one", "two"] {
            replace(
                &inner.join("own"),
                text.as_bytes(),
                Mode::Initial(0o600),
                Folder::Config,
            )
            .unwrap();
        }
        for (path, mode) in [("", 0o700), ("lock", 0o600), ("own", 0o600)] {
            assert_eq!(whose(&inner.join(path)), (USER, USER, mode), "{path:?}");
        }
        replace(&inner.join("roots"), b"", Mode::Secret, Folder::Any).unwrap();
        assert_eq!(whose(&inner.join("roots")).0, ROOT);

        let precious = dir.path().join("precious");
        write(&precious, 0o600);
        let trap = inner.join("trap");
        symlink(&precious, &trap).unwrap();
        lchown(&trap, Some(USER), Some(USER)).unwrap();
        let refused = replace(&trap, b"mine", Mode::Initial(0o600), Folder::Config).unwrap_err();
        assert!(refused.to_string().contains("user 4242's link"), "{refused}");
        assert_eq!(fs::read(&precious).unwrap(), b"old");
    }

    #[test]
    fn file_modes_are_set_regardless_of_the_umask() {
        // Every usual umask would clear a bit of these modes.
        let dir = tempfile::tempdir().unwrap();
        make_dir(&dir.path().join("a/b/"), 0o777, Folder::Any).unwrap();
        replace(&dir.path().join("a/b/c"), b"", Mode::Initial(0o666), Folder::Data).unwrap();
        let modes = ["a", "a/b", "a/b/c"].map(|name| whose(&dir.path().join(name)).2);
        assert_eq!(modes, [0o777, 0o777, 0o666]);
    }

    #[test]
    fn uncommitted_file_replacement_leaves_the_target_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n".repeat(255));
        write(&path, 0o640);
        let replacement = Replacement::begin(&path, Mode::Secret, Folder::Any).unwrap();
        replacement.file().write_all(b"half").unwrap();
        drop(replacement);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        replace(&path, b"#!/bin/sh", Mode::Umask(0o777), Folder::Any).unwrap();
        assert_eq!(whose(&path).2, 0o750);
    }

    #[test]
    fn replacing_a_named_pipe_writes_into_it_instead() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let mut reader = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        replace(&path, b"key", Mode::Secret, Folder::Any).unwrap();
        assert!(fs::metadata(&path).unwrap().file_type().is_fifo());
        let mut read = [0; 3];
        io::Read::read_exact(&mut reader, &mut read).unwrap();
        assert_eq!(&read, b"key");
    }
}

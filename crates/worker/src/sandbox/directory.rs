//! A lease's directories: creating, measuring and removing them, and reading outputs from them.
//!
//! Invariants: symlinks from a tool or in a workspace are never followed; the output manifest is built from the files
//! present after all the lease's processes have exited; only regular files with one hard link are outputs.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use palyra_types::limits::{MANIFEST, PATH_MAX};

/// The maximum number of files and directories that are measured. A tool that creates more is stopped.
pub(crate) const FILES_MAX: u64 = 100_000;
/// The maximum directory depth that is measured or removed.
const DEPTH_MAX: usize = 256;

/// The disk usage of a directory tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Used {
    pub(crate) bytes: u64,
    pub(crate) files: u64,
    pub(crate) too_many: bool,
}

/// Measures a directory tree by allocated blocks. Unreadable entries, such as those being deleted, count as zero.
pub(crate) fn used(path: &Path) -> Used {
    let mut used = Used::default();
    let mut open = vec![path.to_path_buf()];
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().filter_map(Result::ok) {
            used.files += 1;
            if used.files > FILES_MAX || open.len() > DEPTH_MAX * 64 {
                used.too_many = true;
                return used;
            }
            // `DirEntry::metadata` does not follow symlinks.
            let Ok(meta) = entry.metadata() else { continue };
            used.bytes += meta.blocks() * 512;
            if meta.is_dir() {
                open.push(entry.path());
            }
        }
    }
    used
}

/// Validates and normalises a relative path that stays inside its directory.
pub(crate) fn relative(path: &str) -> Result<PathBuf, String> {
    let bad = |why: &str| Err(format!("the path {path:?} {why}"));
    if path.is_empty() || path.len() > PATH_MAX {
        return bad("is empty or too long");
    }
    if path.chars().any(char::is_control) {
        return bad("has control characters");
    }
    let plain = |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
    if !Path::new(path).components().all(plain) {
        return bad("leaves its directory");
    }
    let parts = Path::new(path)
        .components()
        .filter(|part| matches!(part, Component::Normal(_)));
    Ok(parts.collect())
}

/// Opens a path under `dir` for reading, without following symlinks or leaving `dir`.
pub(crate) fn open_below(dir: &File, path: &Path) -> io::Result<File> {
    walk(dir, path, OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY)
}

/// Opens an `O_PATH` handle under `dir`, for a mount or a Landlock rule. Any symlink in the path is an error.
pub(crate) fn hold_below(dir: &Path, path: &Path) -> io::Result<File> {
    let held = walk(&open_dir(dir)?, path, OFlag::O_PATH)?;
    if held.metadata()?.is_symlink() {
        return Err(Errno::ELOOP.into());
    }
    Ok(held)
}

/// Opens the path one component at a time. `openat2` would need one call, but the seccomp filters of systemd
/// (`RestrictSUIDSGID`) and of older container engines block it.
fn walk(dir: &File, path: &Path, last: OFlag) -> io::Result<File> {
    let fixed = OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let enter = |at: &File, name: &OsStr, flags: OFlag| -> io::Result<File> {
        Ok(File::from(openat(
            at.as_fd(),
            name,
            flags | fixed,
            Mode::empty(),
        )?))
    };
    let (mut at, mut name) = (dir.try_clone()?, OsStr::new("."));
    for part in path.components() {
        let next = match part {
            Component::Normal(next) => next,
            Component::CurDir => continue,
            _ => return Err(Errno::EXDEV.into()),
        };
        at = enter(&at, name, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
        name = next;
    }
    enter(&at, name, last)
}

/// Opens a directory.
pub(crate) fn open_dir(path: &Path) -> io::Result<File> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    Ok(File::from(nix::fcntl::open(path, flags, Mode::empty())?))
}

/// Opens a directory, but not through a symlink: a tool could have replaced it with a link to the node's private key.
pub(crate) fn open_left(path: &Path) -> io::Result<File> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW;
    Ok(File::from(nix::fcntl::open(path, flags, Mode::empty())?))
}

/// SHA-256 and size of an open file.
pub(crate) fn hash(file: &mut File) -> io::Result<([u8; 32], u64)> {
    copy_hashed(file, &mut io::sink())
}

/// Copies `from` to `to`, and returns the SHA-256 and size of the data.
pub(crate) fn copy_hashed(from: &mut impl Read, to: &mut impl Write) -> io::Result<([u8; 32], u64)> {
    let mut hasher = Context::new(&SHA256);
    let (mut piece, mut size) = (vec![0u8; 64 * 1024], 0u64);
    loop {
        let count = match from.read(&mut piece) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        hasher.update(&piece[..count]);
        to.write_all(&piece[..count])?;
        size += count as u64;
    }
    let mut digest = [0; 32];
    digest.copy_from_slice(hasher.finish().as_ref());
    Ok((digest, size))
}

/// A file that a tool made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Output {
    pub(crate) path: String,
    pub(crate) digest: [u8; 32],
    pub(crate) size: u64,
    pub(crate) executable: bool,
}

/// A tool's valid output files, and the reason why each other entry was skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Outputs {
    pub(crate) files: Vec<Output>,
    pub(crate) refused: Vec<String>,
}

/// Lists and hashes the files in `out`. All the lease's processes must have exited.
pub(crate) fn outputs(out: &Path) -> io::Result<Outputs> {
    let root = open_left(out).map_err(|error| {
        let what = format!("the tool replaced its directory `out`: {error}");
        io::Error::new(error.kind(), what)
    })?;
    // Go through the descriptor, so that the path cannot be redirected.
    let out = PathBuf::from(format!("/proc/self/fd/{}", root.as_raw_fd()));
    let mut found = Outputs::default();
    let mut open = vec![PathBuf::new()];
    while let Some(dir) = open.pop() {
        let here = if dir.as_os_str().is_empty() {
            out.clone()
        } else {
            out.join(&dir)
        };
        let mut names: Vec<PathBuf> = Vec::new();
        for entry in fs::read_dir(&here)? {
            names.push(dir.join(entry?.file_name()));
        }
        names.sort_unstable();
        for path in names {
            let meta = fs::symlink_metadata(out.join(&path))?;
            if meta.is_dir() && open.len() < DEPTH_MAX {
                open.push(path);
                continue;
            }
            if found.files.len() + found.refused.len() >= 2 * MANIFEST {
                found.refused.push("and more".to_owned());
                return Ok(found);
            }
            match output(&root, &path, found.files.len()) {
                Ok(output) => found.files.push(output),
                Err(why) => found.refused.push(format!("{}: {why}", path.display())),
            }
        }
    }
    found.files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

fn output(root: &File, path: &Path, before: usize) -> Result<Output, String> {
    let text = path.to_str().ok_or("its name is not UTF-8")?;
    relative(text)?;
    if text.contains('\\') {
        return Err("a manifest takes no backslash".to_owned());
    }
    let mut file = open_below(root, path).map_err(|error| match error.raw_os_error() {
        Some(code) if code == nix::errno::Errno::ELOOP as i32 => "a link".to_owned(),
        Some(code) if code == nix::errno::Errno::ENXIO as i32 => "not a regular file".to_owned(),
        _ => error.to_string(),
    })?;
    let meta = file.metadata().map_err(|error| error.to_string())?;
    if !meta.is_file() {
        return Err("not a regular file".to_owned());
    }
    if meta.nlink() != 1 {
        return Err(format!(
            "it has {} names: another one may lie elsewhere",
            meta.nlink()
        ));
    }
    if before >= MANIFEST {
        return Err(format!("more than {MANIFEST} files"));
    }
    let (digest, size) = hash(&mut file).map_err(|error| error.to_string())?;
    Ok(Output {
        path: text.to_owned(),
        digest,
        size,
        executable: meta.permissions().mode() & 0o100 != 0,
    })
}

/// Creates a directory and its parents, and sets its mode regardless of the umask.
pub(crate) fn make(path: &Path, mode: u32) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new().recursive(true).mode(mode).create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Creates a new file. Only the supervisor may have written to the parent directory.
pub(crate) fn create(path: &Path, mode: u32) -> io::Result<File> {
    if let Some(parent) = path.parent() {
        make(parent, 0o700)?;
    }
    let file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    Ok(file)
}

/// Changes the owner of a directory tree, without following symlinks.
pub(crate) fn give(path: &Path, uid: u32) -> io::Result<()> {
    std::os::unix::fs::lchown(path, Some(uid), Some(uid))?;
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            give(&entry?.path(), uid)?;
        }
    }
    Ok(())
}

/// The number and total size of removed files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Removed {
    pub(crate) files: u64,
    pub(crate) bytes: u64,
}

/// Removes a directory tree without following symlinks. It first restores any permissions that the tool took away.
pub(crate) fn remove(path: &Path) -> io::Result<Removed> {
    let before = fs::symlink_metadata(path);
    match before {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Removed::default()),
        Err(error) => return Err(error),
        Ok(meta) if !meta.is_dir() => {
            return Err(io::Error::other(format!("{} is not a directory", path.display())));
        }
        Ok(_) => {}
    }
    open_up(path);
    let mut removed = Removed::default();
    count(path, &mut removed);
    // `remove_dir_all` descends by descriptors, so symlink races cannot redirect it.
    fs::remove_dir_all(path)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    Ok(removed)
}

fn open_up(path: &Path) {
    let Ok(meta) = fs::symlink_metadata(path) else {
        return;
    };
    if !meta.is_dir() {
        return;
    }
    if meta.permissions().mode() & 0o700 != 0o700 {
        let _ = fs::set_permissions(path, fs::Permissions::from_mode(0o700));
    }
    for entry in fs::read_dir(path).into_iter().flatten().filter_map(Result::ok) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            open_up(&entry.path());
        }
    }
}

fn count(path: &Path, removed: &mut Removed) {
    for entry in fs::read_dir(path).into_iter().flatten().filter_map(Result::ok) {
        let Ok(meta) = entry.metadata() else { continue };
        if meta.is_dir() {
            count(&entry.path(), removed);
        } else {
            removed.files += 1;
            removed.bytes += meta.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_cannot_leave_their_directory() {
        assert_eq!(relative("./a//b").unwrap(), PathBuf::from("a/b"));
        for bad in ["", "..", "a/../b", "/etc/shadow", "a\nb", &"x".repeat(256)] {
            assert!(relative(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn opening_a_file_in_a_workspace_rejects_symlinks_and_paths_outside_it() {
        let dir = tempfile::tempdir().unwrap();
        let space = dir.path().join("space");
        fs::create_dir_all(space.join("a/b")).unwrap();
        fs::write(space.join("a/b/file"), "x").unwrap();
        fs::write(dir.path().join("secret"), "key").unwrap();
        symlink("a", space.join("link")).unwrap();
        symlink("b/file", space.join("a/name")).unwrap();
        let opened = open_dir(&space).unwrap();
        for good in ["a/b/file", "./a/./b/file", "a/b", "", "."] {
            open_below(&opened, Path::new(good)).unwrap();
            hold_below(&space, Path::new(good)).unwrap();
        }
        for bad in [
            "link",
            "link/b/file",
            "a/name",
            "../secret",
            "a/../../secret",
            "/etc/passwd",
            "none",
        ] {
            let bad = Path::new(bad);
            assert!(
                open_below(&opened, bad).is_err() && hold_below(&space, bad).is_err(),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn only_regular_files_with_one_hard_link_are_collected_as_outputs() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("out");
        fs::create_dir_all(out.join("sub")).unwrap();
        fs::write(dir.path().join("secret"), "key").unwrap();
        fs::write(out.join("good"), "abc").unwrap();
        fs::write(out.join("sub/other"), "").unwrap();
        fs::write(out.join("back\\slash"), "").unwrap();
        symlink(dir.path().join("secret"), out.join("link")).unwrap();
        symlink("/etc", out.join("linked-folder")).unwrap();
        fs::hard_link(dir.path().join("secret"), out.join("hard")).unwrap();
        nix::unistd::mkfifo(&out.join("pipe"), Mode::S_IRWXU).unwrap();
        let _listening = std::os::unix::net::UnixListener::bind(out.join("socket")).unwrap();
        let found = outputs(&out).unwrap();
        let names: Vec<&str> = found.files.iter().map(|file| file.path.as_str()).collect();
        assert_eq!(names, ["good", "sub/other"]);
        assert_eq!(found.files[0].size, 3);
        assert_eq!(found.files[0].digest, palyra_pki::sha256(b"abc"));
        let refused = found.refused.join("\n");
        for (name, why) in [
            ("back", "backslash"),
            ("hard", "names"),
            ("link", "link"),
            ("linked-folder", "link"),
            ("pipe", "not a regular"),
            ("socket", "not a regular"),
        ] {
            assert!(
                refused
                    .lines()
                    .any(|line| line.starts_with(name) && line.contains(why)),
                "{name}: {refused}"
            );
        }
    }

    #[test]
    fn symlink_in_place_of_output_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (kept, out) = (dir.path().join("identity"), dir.path().join("out"));
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("credential.json"), "key").unwrap();
        symlink(&kept, &out).unwrap();
        assert!(outputs(&out).is_err() && open_left(&out).is_err());
    }

    #[test]
    fn number_of_output_files_is_limited() {
        let dir = tempfile::tempdir().unwrap();
        for at in 0..300 {
            fs::write(dir.path().join(format!("{at:03}")), "x").unwrap();
        }
        let found = outputs(dir.path()).unwrap();
        assert_eq!((found.files.len(), found.refused.len()), (MANIFEST, MANIFEST + 1));
    }

    #[test]
    fn cleanup_removes_unreadable_directories_and_does_not_follow_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let (gone, kept) = (dir.path().join("gone"), dir.path().join("kept"));
        fs::create_dir_all(gone.join("a/b")).unwrap();
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "stays").unwrap();
        fs::write(gone.join("a/b/file"), "12345").unwrap();
        symlink(&kept, gone.join("a/link")).unwrap();
        fs::set_permissions(gone.join("a/b"), fs::Permissions::from_mode(0o000)).unwrap();
        let removed = remove(&gone).unwrap();
        assert_eq!(removed.files, 2);
        assert!(!gone.exists() && kept.join("file").exists());
        assert_eq!(remove(&gone).unwrap(), Removed::default(), "again is fine");
        symlink(&kept, &gone).unwrap();
        assert!(remove(&gone).is_err(), "a link in its place is not followed");
        assert!(kept.join("file").exists());
    }

    #[test]
    fn disk_usage_includes_the_file_count_and_allocated_bytes() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(used(dir.path()).files, 0);
        fs::write(dir.path().join("a"), vec![1u8; 300_000]).unwrap();
        let used = used(dir.path());
        assert!(
            used.files == 1 && used.bytes >= 300_000 && !used.too_many,
            "{used:?}"
        );
    }
}

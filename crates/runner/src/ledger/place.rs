//! [`Place`]: reads and replaces one path of the machine, whose directories may belong to any user.
//!
//! Invariants: no symbolic link is followed, even one that appears meanwhile; after a crash, the path has its old or
//! its new [`Entry`].

use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat, renameat};
use nix::sys::stat::{Mode, fstatat, mkdirat};
use nix::unistd::{AccessFlags, Gid, Uid, UnlinkatFlags, faccessat, fchownat, symlinkat, unlinkat};
use palyra_host::files::Folder;
use palyra_host::reserve::{Reserve, is_full};
use serde::{Deserialize, Serialize};

/// The largest file whose original can be kept, in bytes.
const SIZE_MAX: u64 = 16 << 20;
/// The name of a file or directory until it is complete. Programs that read a whole directory skip such names.
const TEMPORARY: &str = ".palyra-new~";

/// The properties of a file or link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Properties {
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
    /// Whether it is a symbolic link.
    pub is_link: bool,
}

/// A file or a symbolic link. It has no `Debug`, because it may hold a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The properties.
    pub properties: Properties,
    /// The file's contents, or the link's target.
    pub bytes: Vec<u8>,
}

/// A path, with the last of its directories that exists.
pub(super) struct Place {
    dir: File,
    /// The directories that do not exist, from the top down.
    missing: Vec<PathBuf>,
    name: OsString,
}

impl Place {
    /// Opens the directories of the absolute `path`, below `root`.
    pub(super) fn open(root: &Path, path: &Path) -> io::Result<Place> {
        let mut place = Place {
            dir: File::open(root)?,
            missing: Vec::new(),
            name: name_of(path).to_owned(),
        };
        let mut parents = Vec::from_iter(
            path.ancestors()
                .skip(1)
                .filter(|parent| parent.parent().is_some()),
        );
        while let Some(parent) = parents.pop() {
            if !place.missing.is_empty() {
                place.missing.push(parent.to_owned());
                continue;
            }
            match open_directory(&place.dir, name_of(parent)) {
                Ok(dir) => place.dir = dir,
                Err(Errno::ENOENT) => place.missing.push(parent.to_owned()),
                Err(Errno::ENOTDIR | Errno::ELOOP) => {
                    let why = format!("{} is a link or a file; use the real directory", parent.display());
                    return Err(io::Error::new(ErrorKind::NotADirectory, why));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(place)
    }

    pub(super) fn missing_directories(&self) -> &[PathBuf] {
        &self.missing
    }

    /// Returns `None` if nothing is there.
    pub(super) fn read(&self) -> io::Result<Option<Entry>> {
        let found = match fstatat(&self.dir, &*self.name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            _ if !self.missing.is_empty() => return Ok(None),
            Err(Errno::ENOENT) => return Ok(None),
            found => found?,
        };
        let kind = found.st_mode & nix::libc::S_IFMT;
        if kind == nix::libc::S_IFLNK {
            let properties = Properties {
                uid: found.st_uid,
                gid: found.st_gid,
                mode: 0o777,
                is_link: true,
            };
            let bytes = readlinkat(&self.dir, &*self.name)?.into_vec();
            return Ok(Some(Entry { properties, bytes }));
        } else if kind != nix::libc::S_IFREG {
            return Err(unusable("it is not a regular file"));
        }
        let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        read_file(File::from(openat(&self.dir, &*self.name, flags, Mode::empty())?)).map(Some)
    }

    /// Fails on a read-only file system, and for an immutable file or directory.
    pub(super) fn check_writable(&self, present: Option<&Entry>) -> io::Result<()> {
        faccessat(&self.dir, ".", AccessFlags::W_OK, AtFlags::empty())?;
        if present.is_some_and(|entry| !entry.properties.is_link) {
            faccessat(&self.dir, &*self.name, AccessFlags::W_OK, AtFlags::empty())?;
        }
        Ok(())
    }

    /// Writes `entry`. A missing directory gets the owner of its parent. On a full disk, this takes a spare file of the
    /// reserve in `spares`.
    pub(super) fn write(mut self, entry: &Entry, spares: &Path) -> io::Result<()> {
        for path in std::mem::take(&mut self.missing) {
            self.dir = self.make_directory(name_of(&path))?;
        }
        self.remove_temporary();
        let written = match self.write_temporary(entry) {
            Err(error) if is_full(&error) && !entry.properties.is_link => {
                self.remove_temporary();
                self.write_spare(entry, spares).map_err(|_| error)
            }
            written => written.and_then(|()| Ok(renameat(&self.dir, TEMPORARY, &self.dir, &*self.name)?)),
        };
        if written.is_err() {
            self.remove_temporary();
        }
        written.and_then(|()| self.dir.sync_all())
    }

    fn make_directory(&self, name: &OsStr) -> io::Result<File> {
        self.remove_temporary();
        mkdirat(&self.dir, TEMPORARY, Mode::S_IRWXU)?;
        let made = open_directory(&self.dir, TEMPORARY.as_ref())?;
        let parent = self.dir.metadata()?;
        fchown(&made, Some(parent.uid()), Some(parent.gid()))?;
        made.set_permissions(Permissions::from_mode(0o755))?;
        made.sync_all()?;
        renameat(&self.dir, TEMPORARY, &self.dir, name)?;
        self.dir.sync_all()?;
        Ok(made)
    }

    fn write_temporary(&self, entry: &Entry) -> io::Result<()> {
        let Properties {
            uid, gid, is_link, ..
        } = entry.properties;
        if is_link {
            symlinkat(OsStr::from_bytes(&entry.bytes), &self.dir, TEMPORARY)?;
            let flags = AtFlags::AT_SYMLINK_NOFOLLOW;
            return Ok(fchownat(
                &self.dir,
                TEMPORARY,
                Some(Uid::from_raw(uid)),
                Some(Gid::from_raw(gid)),
                flags,
            )?);
        }
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let mut file = File::from(openat(
            &self.dir,
            TEMPORARY,
            flags,
            Mode::S_IRUSR | Mode::S_IWUSR,
        )?);
        file.write_all(&entry.bytes)?;
        give(&file, entry.properties)
    }

    fn write_spare(&self, entry: &Entry, spares: &Path) -> io::Result<()> {
        let staged = spares.join(TEMPORARY);
        Reserve::of(spares).replace(&staged, &entry.bytes, 0o600, Folder::Any)?;
        let moved = File::open(&staged)
            .and_then(|file| give(&file, entry.properties))
            .and_then(|()| Ok(renameat(nix::fcntl::AT_FDCWD, &staged, &self.dir, &*self.name)?));
        moved.inspect_err(|_| drop(std::fs::remove_file(&staged)))
    }

    /// Deletes what an interrupted write has left.
    pub(super) fn remove_temporary(&self) {
        let _ = unlinkat(&self.dir, TEMPORARY, UnlinkatFlags::NoRemoveDir);
        let _ = unlinkat(&self.dir, TEMPORARY, UnlinkatFlags::RemoveDir);
    }

    /// Makes the directory's present entries durable. An earlier attempt may have been killed before its sync.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.dir.sync_all()
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        unlinkat(&self.dir, &*self.name, UnlinkatFlags::NoRemoveDir)?;
        self.sync()
    }

    /// Deletes the directory at this place, unless something is in it.
    pub(super) fn remove_if_empty(&self) -> io::Result<()> {
        if self.missing.is_empty() {
            match unlinkat(&self.dir, &*self.name, UnlinkatFlags::RemoveDir) {
                Ok(()) | Err(Errno::ENOENT | Errno::ENOTEMPTY | Errno::EBUSY | Errno::ENOTDIR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.sync()
    }
}

fn name_of(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

fn open_directory(parent: &File, name: &OsStr) -> nix::Result<File> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(parent, name, flags, Mode::empty()).map(File::from)
}

/// The error for something that is neither a file of a usual size nor a link.
fn unusable(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

fn read_file(file: File) -> io::Result<Entry> {
    let found = file.metadata()?;
    if !found.is_file() || found.len() > SIZE_MAX {
        return Err(unusable("it is not a regular file of at most 16 MiB"));
    }
    let mut bytes = Vec::new();
    file.take(SIZE_MAX).read_to_end(&mut bytes)?;
    let properties = Properties {
        uid: found.uid(),
        gid: found.gid(),
        mode: found.mode() & 0o7777,
        is_link: false,
    };
    Ok(Entry { properties, bytes })
}

fn give(file: &File, properties: Properties) -> io::Result<()> {
    fchown(file, Some(properties.uid), Some(properties.gid))?;
    file.set_permissions(Permissions::from_mode(properties.mode))?;
    file.sync_all()
}

//! [`Dir`]: an open directory, whose entries are reached without following symbolic links.
//!
//! Every call names one entry relative to the descriptor. So another process that replaces a part of a path with a link
//! cannot redirect it.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, open, openat, renameat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};

/// `O_PATH` also opens a directory that may be searched but not listed.
#[cfg(target_os = "linux")]
const SEARCH: OFlag = OFlag::O_PATH;
#[cfg(not(target_os = "linux"))]
const SEARCH: OFlag = OFlag::O_RDONLY;
const ALWAYS: OFlag = OFlag::O_NOFOLLOW.union(OFlag::O_CLOEXEC);

pub(crate) struct Dir(OwnedFd);

fn is(stat: &FileStat, kind: SFlag) -> bool {
    stat.st_mode & SFlag::S_IFMT.bits() == kind.bits()
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

impl Dir {
    /// Opens an absolute path that has no links.
    pub(crate) fn open(real: &Path) -> io::Result<Dir> {
        let root = Dir(open("/", SEARCH | OFlag::O_DIRECTORY | ALWAYS, Mode::empty())?);
        real.iter().skip(1).try_fold(root, |dir, name| dir.child(name))
    }

    pub(crate) fn child(&self, name: &OsStr) -> io::Result<Dir> {
        match openat(&self.0, name, SEARCH | OFlag::O_DIRECTORY | ALWAYS, Mode::empty()) {
            Ok(opened) => Ok(Dir(opened)),
            // `stat` has the clearer error for a link.
            Err(error) => self.stat(name).and(Err(error.into())),
        }
    }

    /// Describes an entry; `None` if there is none. A symbolic link is an error.
    fn stat(&self, name: &OsStr) -> io::Result<Option<FileStat>> {
        match fstatat(&self.0, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Ok(stat) if is(&stat, SFlag::S_IFLNK) => {
                Err(refused(&format!("{} is a symbolic link", name.display())))
            }
            Ok(stat) => Ok(Some(stat)),
            Err(Errno::ENOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Dir::stat`], but anything except a regular file is an error.
    fn regular(&self, name: &OsStr) -> io::Result<Option<FileStat>> {
        match self.stat(name)? {
            Some(stat) if !is(&stat, SFlag::S_IFREG) => Err(refused("it is not a regular file")),
            found => Ok(found),
        }
    }

    /// Opens a regular file for reading. A file with a second name is refused, because that may be anywhere.
    pub(crate) fn read(&self, name: &OsStr) -> io::Result<File> {
        // Check before opening too, because opening a device can have effects.
        self.regular(name)?;
        let file = self.open_entry(name)?;
        match file.metadata()? {
            found if !found.is_file() => Err(refused("it is not a regular file")),
            found if found.nlink() > 1 => Err(refused("it has a hard link")),
            _ => Ok(file),
        }
    }

    /// Fails unless the name is free, or is that of a regular file which is not executable.
    pub(crate) fn check_replaceable(&self, name: &OsStr) -> io::Result<()> {
        match self.regular(name)? {
            Some(stat) if stat.st_mode & 0o111 != 0 => Err(refused("it is an executable file")),
            _ => Ok(()),
        }
    }

    /// Opens the file that is about to be replaced, for its owner and permissions. `None` if the name is free.
    pub(crate) fn open_replaced(&self, name: &OsStr) -> io::Result<Option<File>> {
        self.regular(name)?.map(|_| self.open_entry(name)).transpose()
    }

    fn open_entry(&self, name: &OsStr) -> io::Result<File> {
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | ALWAYS;
        Ok(File::from(openat(&self.0, name, flags, Mode::empty())?))
    }

    /// Creates a file with `mode` less the umask.
    pub(crate) fn create(&self, name: &OsStr, mode: u32) -> io::Result<File> {
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | ALWAYS;
        #[allow(clippy::useless_conversion, reason = "the mode has 16 bits on macOS")]
        let mode = Mode::from_bits_truncate(mode.try_into().map_err(io::Error::other)?);
        Ok(File::from(openat(&self.0, name, flags, mode)?))
    }

    /// Renames an entry, and syncs the directory if the agent may read it.
    pub(crate) fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        renameat(&self.0, from, &self.0, to)?;
        match openat(&self.0, ".", OFlag::O_RDONLY | ALWAYS, Mode::empty()) {
            Ok(readable) => File::from(readable).sync_all(),
            Err(Errno::EACCES) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn remove(&self, name: &OsStr) -> io::Result<()> {
        Ok(unlinkat(&self.0, name, UnlinkatFlags::NoRemoveDir)?)
    }
}

/// Lets the owner change a directory again, so that it can be emptied.
pub(crate) fn unlock(dir: &Path) {
    let _ = std::fs::set_permissions(dir, Permissions::from_mode(0o700));
}

/// The directories that are never listed for reading or writing, because they expose processes and disks.
pub(crate) fn system_data() -> Vec<std::path::PathBuf> {
    ["/proc", "/sys", "/dev"].map(Into::into).into()
}

/// The usual directories in which a new file makes the system run a program.
pub(crate) fn system_programs() -> Vec<std::path::PathBuf> {
    let dirs = "/bin /sbin /lib /lib64 /usr/bin /usr/sbin /usr/lib /usr/local/bin /usr/local/sbin /usr/local/lib \
                /etc/cron.d /etc/ld.so.conf.d /etc/profile.d /etc/sudoers.d /etc/systemd /run/systemd /var/spool/cron \
                /Library/LaunchAgents /Library/LaunchDaemons";
    dirs.split_whitespace().map(Into::into).collect()
}

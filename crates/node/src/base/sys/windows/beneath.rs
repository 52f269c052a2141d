//! [`Dir`]: an open directory, whose entries are reached without following symbolic links or junctions.
//!
//! It holds every directory from the drive down, opened so that no process can rename or delete one. Its path therefore
//! keeps leading to the same place.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

/// `FILE_FLAG_BACKUP_SEMANTICS` opens directories, and `FILE_FLAG_OPEN_REPARSE_POINT` opens a link itself.
const NO_FOLLOW: u32 = 0x0200_0000 | 0x0020_0000;
/// `FILE_SHARE_READ` and `FILE_SHARE_WRITE`, without `FILE_SHARE_DELETE`.
const PINNED: u32 = 1 | 2;
/// The extensions with which Windows runs or loads a file. It has no execute permission to withhold.
const EXECUTABLE: [&str; 16] = [
    "bat", "cmd", "com", "cpl", "dll", "exe", "hta", "js", "jse", "lnk", "msi", "ps1", "scr", "vbe", "vbs",
    "wsf",
];

pub(crate) struct Dir {
    path: PathBuf,
    held: Vec<Arc<File>>,
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

impl Dir {
    /// Opens an absolute path that has no links.
    pub(crate) fn open(real: &Path) -> io::Result<Dir> {
        let is_root = |part: &Component<'_>| matches!(part, Component::Prefix(_) | Component::RootDir);
        let root = Dir {
            path: real.components().take_while(is_root).collect(),
            held: Vec::new(),
        };
        let mut names = real.components().skip_while(is_root);
        names.try_fold(root, |dir, name| dir.child(name.as_os_str()))
    }

    /// The path of an entry. Refuses streams, devices, and the names that Windows would shorten.
    fn entry(&self, name: &OsStr) -> io::Result<PathBuf> {
        let text = name.to_string_lossy();
        if text.contains([':', '/', '\\'])
            || text.ends_with(['.', ' '])
            || palyra_types::files::is_device(&text)
        {
            return Err(refused(&format!("{text} is not a name for a file")));
        }
        Ok(self.path.join(name))
    }

    fn open_entry(&self, name: &OsStr, options: &mut OpenOptions) -> io::Result<File> {
        let file = options
            .read(true)
            .custom_flags(NO_FOLLOW)
            .open(self.entry(name)?)?;
        if file.metadata()?.is_symlink() {
            return Err(refused(&format!("{} is a symbolic link", name.display())));
        }
        Ok(file)
    }

    pub(crate) fn child(&self, name: &OsStr) -> io::Result<Dir> {
        let opened = self.open_entry(name, OpenOptions::new().share_mode(PINNED))?;
        if !opened.metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        Ok(Dir {
            path: self.entry(name)?,
            held: self.held.iter().cloned().chain([Arc::new(opened)]).collect(),
        })
    }

    /// Opens a regular file for reading.
    pub(crate) fn read(&self, name: &OsStr) -> io::Result<File> {
        let file = self.open_entry(name, &mut OpenOptions::new())?;
        match file.metadata()?.is_file() {
            true => Ok(file),
            false => Err(refused("it is not a regular file")),
        }
    }

    /// Fails unless the name is free or is that of a regular file, and is not that of a program.
    pub(crate) fn check_replaceable(&self, name: &OsStr) -> io::Result<()> {
        let extension = Path::new(name).extension().unwrap_or_default();
        if EXECUTABLE.iter().any(|it| extension.eq_ignore_ascii_case(it)) {
            return Err(refused("it would be an executable file"));
        }
        match self.read(name) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns `None`, because a replaced file's permissions are not kept on Windows.
    pub(crate) fn open_replaced(&self, _name: &OsStr) -> io::Result<Option<File>> {
        Ok(None)
    }

    /// Creates a file, which inherits the directory's permissions.
    pub(crate) fn create(&self, name: &OsStr, _mode: u32) -> io::Result<File> {
        self.open_entry(name, OpenOptions::new().write(true).create_new(true))
    }

    pub(crate) fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        palyra_host::files::rename(&self.entry(from)?, &self.entry(to)?)
    }

    pub(crate) fn remove(&self, name: &OsStr) -> io::Result<()> {
        fs::remove_file(self.entry(name)?)
    }
}

/// Does nothing, because the read-only attribute does not keep a directory from being emptied.
pub(crate) fn unlock(_dir: &Path) {}

/// The directories that are never listed for reading or writing.
pub(crate) fn system_data() -> Vec<PathBuf> {
    Vec::new()
}

/// The usual directories in which a new file makes the system run a program.
pub(crate) fn system_programs() -> Vec<PathBuf> {
    std::env::var_os("SystemRoot")
        .into_iter()
        .map(Into::into)
        .collect()
}

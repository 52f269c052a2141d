//! [`Reserve`]: spare files, with which a small file can still be replaced on a full disk.
//!
//! Deleting a large file first would not be enough. Another program may take the space at once, and ext4 gives none of
//! it to an ordinary user while root is using the blocks that are set aside for root. So a spare is overwritten in
//! place, which needs neither a block nor an inode, and is then renamed to its target.
//!
//! Invariant: as with [`files::replace`], a file has its old or its new contents after a crash.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::files::{self, Folder, Mode};

/// The number of spares. Undoing a bundle with eight services replaces about ten files in one directory tree.
const SPARES: usize = 24;
/// The size of each spare in bytes. A larger file takes the space of several.
const SPARE_BYTES: usize = 32 * 1024;
/// The number of spares that [`Reserve::replace_sparingly`] leaves.
const ESSENTIAL_SPARES: usize = SPARES / 2;
/// The name of a spare while it is being overwritten. After a crash it may hold a secret, so it is never used again.
const TAKEN: &str = "taken";

/// Keeps two threads from taking the same spare.
static IN_USE: Mutex<()> = Mutex::new(());

/// A directory of spare files. It serves the files on the same mount.
#[derive(Debug, Clone)]
pub struct Reserve {
    dir: PathBuf,
}

/// Whether an operation failed for lack of blocks, inodes or quota.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

impl Reserve {
    /// Refers to the reserve in the directory `parent`. It is empty until [`Reserve::fill`].
    #[must_use]
    pub fn of(parent: &Path) -> Reserve {
        Reserve {
            dir: parent.join(".palyra-reserve"),
        }
    }

    /// Creates the spares that are missing.
    ///
    /// # Errors
    /// The disk is full, or the directory is not writable.
    pub fn fill(&self) -> io::Result<()> {
        files::make_dir(files::folder_of(&self.dir), 0o755, Folder::Data)?;
        files::make_dir(&self.dir, 0o700, Folder::Data)?;
        let _in_use = self.lock()?;
        let _ = fs::remove_file(self.dir.join(TAKEN));
        let missing: Vec<PathBuf> = self.paths().filter(|path| !is_spare(path)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let contents = incompressible_bytes();
        for path in missing {
            let _ = fs::remove_file(&path);
            let written = files::create_new(&path, Mode::Secret, Folder::Data)?.write_all(&contents);
            if written.is_err() {
                let _ = fs::remove_file(&path);
                return written;
            }
        }
        Ok(())
    }

    /// Like [`files::replace`] for a file with the permissions `bits`, but uses a spare if the disk is full.
    ///
    /// # Errors
    /// Those of [`files::replace`]. The disk counts as full only once the spares are used up.
    pub fn replace(&self, path: &Path, bytes: &[u8], bits: u32, folder: Folder) -> io::Result<()> {
        self.replace_leaving(0, path, bytes, bits, folder)
    }

    /// Like [`Reserve::replace`], for a write that may fail. It leaves half of the spares to those that must not.
    ///
    /// # Errors
    /// Those of [`files::replace`].
    pub fn replace_sparingly(&self, path: &Path, bytes: &[u8], bits: u32, folder: Folder) -> io::Result<()> {
        self.replace_leaving(ESSENTIAL_SPARES, path, bytes, bits, folder)
    }

    fn replace_leaving(
        &self,
        left: usize,
        path: &Path,
        bytes: &[u8],
        bits: u32,
        folder: Folder,
    ) -> io::Result<()> {
        let mode = Mode::from_bits(bits);
        let mut result = files::replace(path, bytes, mode, folder);
        if !result.as_ref().is_err_and(is_full) {
            return result;
        }
        let Ok(_in_use) = self.lock() else {
            return result;
        };
        let mut spares = self.spares();
        spares.truncate(spares.len().saturating_sub(left));
        let needed = bytes.len().div_ceil(SPARE_BYTES);
        if needed > spares.len() {
            return result;
        } else if needed > 1 {
            // If another program takes the freed space, one large file must not cost every spare.
            spares.truncate(needed + 1);
        }
        for spare in spares {
            let Err(error) = self.overwrite(&spare, path, bytes, bits, folder) else {
                return Ok(());
            };
            let _ = fs::remove_file(self.dir.join(TAKEN));
            if error.kind() == ErrorKind::CrossesDevices {
                break;
            } else if !is_full(&error) {
                return Err(error);
            }
            // The file is larger than a spare, or the file system copies on write. Both need free space.
            let _ = fs::remove_file(&spare);
            result = files::replace(path, bytes, mode, folder);
            if !result.as_ref().is_err_and(is_full) {
                break;
            }
        }
        result
    }

    /// The number of spares that are left.
    #[must_use]
    pub fn count(&self) -> usize {
        self.spares().len()
    }

    /// Deletes the reserve.
    pub fn remove(&self) {
        let _ = fs::remove_dir_all(&self.dir);
    }

    /// Excludes other threads, and other processes where a directory can be locked: not on Windows or NFS.
    fn lock(&self) -> io::Result<(MutexGuard<'static, ()>, Option<File>)> {
        let dir = files::behind_links(&self.dir)?;
        let threads = IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
        let processes = File::open(dir).ok().filter(|dir| dir.lock().is_ok());
        Ok((threads, processes))
    }

    fn spares(&self) -> Vec<PathBuf> {
        self.paths().filter(|path| is_spare(path)).collect()
    }

    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        (0..SPARES).map(|number| self.dir.join(number.to_string()))
    }

    fn overwrite(
        &self,
        spare: &Path,
        target: &Path,
        bytes: &[u8],
        bits: u32,
        folder: Folder,
    ) -> io::Result<()> {
        let target = files::behind_links(target)?;
        let taken = self.dir.join(TAKEN);
        files::rename(spare, &taken)?;
        let mut file = open_spare(&taken)?;
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)?;
        match fs::metadata(&target) {
            Ok(before) => crate::sys::inherit(&file, &before, Mode::from_bits(bits), folder)?,
            #[cfg(unix)]
            Err(_) => file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(bits))?,
            #[cfg(not(unix))]
            Err(_) => {}
        }
        file.sync_all()?;
        drop(file);
        files::rename(&taken, &target)?;
        files::sync_parent(&target)
    }
}

fn is_spare(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| is_intact(&found))
}

fn is_intact(spare: &fs::Metadata) -> bool {
    #[cfg(unix)]
    if std::os::unix::fs::MetadataExt::nlink(spare) != 1 {
        return false;
    }
    spare.is_file() && spare.len() == SPARE_BYTES as u64
}

/// Under `sudo`, the directory's owner could swap a spare for a link, through which root must not write.
fn open_spare(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, nix::libc::O_NOFOLLOW);
    let file = options.write(true).open(path)?;
    if !is_intact(&file.metadata()?) {
        return Err(io::Error::other("another program has changed a spare file"));
    }
    Ok(file)
}

/// The contents of a spare. A file system that compresses would give zeros no blocks.
fn incompressible_bytes() -> Vec<u8> {
    let random = RandomState::new();
    let words = (0..SPARE_BYTES / 8).map(|index| random.hash_one(index));
    words.flat_map(u64::to_le_bytes).collect()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod small_disk;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;

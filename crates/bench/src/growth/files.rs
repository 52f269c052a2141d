//! Measures the size of a stopped replica's files, and the time to read them once.
//!
//! The timed reads come from the disk, not from the page cache.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

/// Evicts a directory's files from the page cache.
pub(crate) fn forget(folder: &Path) -> Result<()> {
    for path in files(folder)? {
        let file = File::open(&path)?;
        // Dirty pages cannot be evicted.
        file.sync_all()?;
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
            .with_context(|| format!("the kernel keeps {}", path.display()))?;
    }
    Ok(())
}

/// Reads every file in a directory once. Returns the total bytes and the elapsed time.
pub(crate) fn read(folder: &Path) -> Result<(u64, Duration)> {
    let (mut bytes, mut buffer) = (0, vec![0; 1024 * 1024]);
    let began = Instant::now();
    for path in files(folder)? {
        let mut file = File::open(path)?;
        loop {
            match file.read(&mut buffer)? {
                0 => break,
                read => bytes += read as u64,
            }
        }
    }
    Ok((bytes, began.elapsed()))
}

fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("no folder {}", folder.display()))?;
    let paths = entries.map(|entry| Ok(entry?.path()));
    let all = paths.collect::<Result<Vec<_>>>()?;
    Ok(all.into_iter().filter(|path| path.is_file()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_a_directory_returns_the_total_size_of_its_files() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("a"), vec![1; 3_000_000]).unwrap();
        std::fs::write(folder.path().join("b"), b"b").unwrap();
        std::fs::create_dir(folder.path().join("more")).unwrap();
        forget(folder.path()).unwrap();
        assert_eq!(read(folder.path()).unwrap().0, 3_000_001);
    }
}

//! Downloads only the pieces of an archive that the installed versions lack. [`palyra_bundle::pieces`] has the format.
//!
//! Invariant: whatever is wrong with the index, the pieces or the installed files, the whole archive is downloaded
//! instead. Only a lost connection fails the job, whose next try resumes the pieces.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use palyra_bundle::pieces::{Index, Plan};
use palyra_bundle::{Archive, Error, Installed, platform};
use palyra_client::Class;
use palyra_client::blob::{FileRef, Holder, OnProgress, QUIET, Transfers, partial_size};

use super::driver::blocking;
use super::fetch::RESERVE;
use crate::base::sys;

/// The space that a file takes beyond its size, in the tar stream and on the disk together.
const OVERHEAD: u64 = 1024 + 4096;

/// Why the changes have not been fetched.
pub(super) enum Failure {
    /// The whole archive should be downloaded. The text says why.
    Unusable(String),
    Interrupted(palyra_client::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Unusable(error.message)
    }
}

fn unusable(cause: &str) -> Failure {
    Failure::Unusable(cause.to_owned())
}

/// An archive in the cluster, and the directory of its download.
pub(super) struct Source<'a> {
    pub(super) file: FileRef,
    pub(super) holder: Holder,
    pub(super) dir: &'a Path,
}

impl Source<'_> {
    /// Returns a file with the archive's tar stream, whose files match the manifest.
    pub(super) async fn fetch(
        &self,
        archive: &Archive,
        installed: Vec<Installed>,
        progress: OnProgress<'_>,
    ) -> Result<PathBuf, Failure> {
        if installed.is_empty() {
            return Err(unusable("no other version is installed"));
        }
        let index = self.fetch_index().await?;
        let listed = archive.clone();
        let plan = blocking(move || Ok(Plan::new(&listed, index, &installed, &platform()))).await?;
        let ranges = plan.ranges();
        let lacking: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let rest = archive
            .size
            .saturating_sub(partial_size(&self.file, &self.dir.join("archive")));
        if lacking >= rest / 10 * 9 {
            return Err(unusable("the installed versions have little of it"));
        }
        // The tar stream and the unpacked files exist together.
        let needed = lacking + 2 * archive.unpacked_size() + archive.files.len() as u64 * OVERHEAD + RESERVE;
        if sys::disk(self.dir).is_some_and(|(_, free)| free < needed) {
            return Err(unusable("the disk has no room to rebuild it"));
        }
        let pieces = self.download("pieces", &ranges, progress).await?;
        let rebuilt = self.dir.join("rebuilt");
        let path = rebuilt.clone();
        let done = blocking(move || {
            let done = rebuild(&plan, &pieces, &path);
            let _ = fs::remove_file(pieces);
            done.inspect_err(|_| drop(fs::remove_file(&path)))
        });
        done.await?;
        tracing::info!(
            "fetched {lacking} of the {} bytes of {}",
            archive.size,
            self.file.name
        );
        Ok(rebuilt)
    }

    async fn fetch_index(&self) -> Result<Index, Failure> {
        let size = self.file.size;
        let missing = || unusable("it has no index of its pieces");
        if size < Index::ARCHIVE_MIN {
            return Err(missing());
        }
        let length = Index::size_in(&self.read_last(Index::TAIL).await?, size).ok_or_else(missing)?;
        Index::decode(&self.read_last(length).await?).ok_or_else(|| unusable("its index is damaged"))
    }

    async fn read_last(&self, length: u64) -> Result<Vec<u8>, Failure> {
        let end = self.file.size - length..self.file.size;
        let path = self.download("index", &[end], QUIET).await?;
        let read = blocking(move || {
            let bytes = fs::read(&path).map_err(|error| Error::io("read", &path, &error));
            let _ = fs::remove_file(path);
            bytes
        });
        Ok(read.await?)
    }

    async fn download(
        &self,
        name: &str,
        ranges: &[Range<u64>],
        progress: OnProgress<'_>,
    ) -> Result<PathBuf, Failure> {
        let path = self.dir.join(name);
        let transfers = Transfers::of_node();
        match transfers
            .download_ranges(&self.file, &self.holder, ranges, &path, progress)
            .await
        {
            Ok(()) => Ok(path),
            Err(error) if matches!(error.class, Class::Unavailable | Class::Unreachable) => {
                Err(Failure::Interrupted(error))
            }
            // A replica of release 0.4 refuses ranges.
            Err(error) => Err(Failure::Unusable(error.message)),
        }
    }
}

fn rebuild(plan: &Plan, pieces: &Path, path: &Path) -> palyra_bundle::Result<()> {
    let failed = |error: io::Error| Error::io("write", path, &error);
    let fetched = File::open(pieces).map_err(|error| Error::io("read", pieces, &error))?;
    let mut to = BufWriter::with_capacity(1 << 16, File::create(path).map_err(failed)?);
    plan.rebuild(&mut BufReader::new(fetched), &mut to)?;
    to.flush().map_err(failed)
}

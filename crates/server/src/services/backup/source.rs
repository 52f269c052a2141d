//! A [`Source`] is a [`Store`] that a restore reads, from a thread that may block.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use palyra_backup::archive::{Listing, backup_name, parse_backup_name};
use palyra_backup::offline::S3Access;
use palyra_backup::{Manifest, Reader};
use palyra_state::backup::Schedule;
use tokio::runtime::Handle;

use super::archive::message;
use super::copy;
use super::s3::Settings;
use super::store::Store;
use crate::base::exit::{Code, Failure};

/// This many bytes of a backup include its manifest.
const HEADER_BYTES: usize = 2 << 20;

/// A directory or a bucket with backups, segments or copies of blobs.
#[derive(Clone)]
pub(super) struct Source {
    /// The path or URL.
    pub(super) location: String,
    pub(super) store: Arc<Store>,
    pub(super) runtime: Handle,
    /// For `palyrad offline`: the process that waits for the result.
    pub(super) parent: Option<u32>,
}

fn unreadable(error: anyhow::Error) -> Failure {
    let next = "check the location and the access to it, and run the command again";
    Failure::new(Code::Precondition, format!("{}; {next}", message(error)))
}

/// A time in UTC, to the second.
pub(super) fn time_text(at_ms: u64) -> String {
    jiff::Timestamp::from_second((at_ms / 1_000).cast_signed())
        .unwrap_or_default()
        .to_string()
}

impl Source {
    /// A source for `palyrad offline`.
    pub(super) fn new(location: &str, store: Store) -> Source {
        Source {
            location: location.to_owned(),
            store: Arc::new(store),
            runtime: Handle::current(),
            parent: Some(std::os::unix::process::parent_id()),
        }
    }

    /// The source at a location that the operator has named.
    pub(super) fn at(location: &str, s3: &S3Access) -> Result<Source, Failure> {
        let schedule = Schedule {
            target: location.to_owned(),
            ..Schedule::default()
        };
        let Some((bucket, prefix)) = schedule.bucket() else {
            return Ok(Source::new(location, Store::Directory(location.into())));
        };
        let settings = Settings {
            endpoint: &s3.endpoint,
            region: &s3.region,
            bucket,
            access_key: &s3.access_key,
            secret_key: &s3.secret_key,
            session_token: &s3.session_token,
            virtual_host: s3.virtual_host,
            ca: &s3.ca,
        };
        Ok(Source::new(
            location,
            Store::in_bucket(prefix, settings).map_err(unreadable)?,
        ))
    }

    /// Waits for a request to the store. Fails if `palyra` has exited, so that an interrupted restore cleans up.
    pub(super) fn wait<T>(&self, request: impl Future<Output = anyhow::Result<T>>) -> Result<T, Failure> {
        let outcome = self.runtime.block_on(Box::pin(request));
        self.check_not_interrupted()?;
        outcome.map_err(unreadable)
    }

    pub(super) fn check_not_interrupted(&self) -> Result<(), Failure> {
        if self
            .parent
            .is_some_and(|parent| parent != std::os::unix::process::parent_id())
        {
            return Err(Failure::new(
                Code::Precondition,
                "the command was interrupted; run it again",
            ));
        }
        Ok(())
    }

    /// The location of a file, for messages.
    pub(super) fn location_of(&self, name: &str) -> PathBuf {
        Path::new(&self.location).join(name)
    }

    /// Lists the files of each cluster that has a backup in the store.
    pub(super) fn clusters(&self) -> Result<Vec<Listing>, Failure> {
        let names = self.wait(self.store.list("palyra-", ""))?;
        let ids: BTreeSet<&str> = names
            .iter()
            .filter_map(|name| Some(parse_backup_name(name)?.0))
            .collect();
        Ok(ids.into_iter().map(|id| Listing::new(id, &names)).collect())
    }

    /// Returns the name of the newest backup, or of the newest one that was taken by `until_ms`.
    pub(super) fn newest_backup(&self, until_ms: Option<u64>) -> Result<String, Failure> {
        let problem = match self.clusters()?.as_slice() {
            [] => {
                "has no scheduled backup; give the --to of the schedule, or a file whose name ends in .backup"
                    .to_owned()
            }
            [only] => match self.backup_of(only, until_ms)? {
                Some(name) => return Ok(name),
                None => "has no backup from before --until; give a later time".to_owned(),
            },
            several => {
                let choices = Vec::from_iter(several.iter().map(|cluster| self.describe(cluster, until_ms)));
                format!(
                    "has backups of several clusters; name one file: {}",
                    choices.join(", ")
                )
            }
        };
        Err(Failure::new(
            Code::Precondition,
            format!("{} {problem}", self.location),
        ))
    }

    fn backup_of(&self, cluster: &Listing, until_ms: Option<u64>) -> Result<Option<String>, Failure> {
        for index in cluster.backups.iter().rev() {
            let name = backup_name(&cluster.cluster_id, *index);
            match until_ms {
                Some(until_ms) if self.manifest(&name)?.taken_at_ms > until_ms => {}
                _ => return Ok(Some(name)),
            }
        }
        Ok(None)
    }

    /// Names the backup to restore of one among several clusters, and says when that cluster last used the store.
    fn describe(&self, cluster: &Listing, until_ms: Option<u64>) -> String {
        match (self.backup_of(cluster, until_ms), self.last_manifest(cluster)) {
            (Ok(Some(name)), Some(last)) => {
                format!("{name} (its cluster wrote until {})", time_text(last.taken_at_ms))
            }
            (Ok(Some(name)), None) => name,
            _ => format!("none of the cluster {}", cluster.cluster_id),
        }
    }

    /// The manifest of a cluster's last file, unless that cannot be read.
    pub(super) fn last_manifest(&self, cluster: &Listing) -> Option<Manifest> {
        let end = cluster.end();
        let name = match cluster.segments.iter().find(|span| span.last == end) {
            Some(span) => span.name(&cluster.cluster_id),
            None => backup_name(&cluster.cluster_id, end),
        };
        self.manifest(&name).ok()
    }

    fn manifest(&self, name: &str) -> Result<Manifest, Failure> {
        let start = self.wait(self.store.read(name, HEADER_BYTES))?;
        let reader =
            Reader::new(start.as_slice()).map_err(|error| copy::refused(&self.location_of(name), &error))?;
        Ok(reader.manifest().clone())
    }

    /// Opens a file. One in a bucket is first downloaded to the directory `scratch`, where it has no name.
    pub(super) fn open(&self, name: &str, scratch: &Path) -> Result<Reader<'static>, Failure> {
        let download = copy::Scratch::within(scratch)?;
        let path = self.wait(self.store.get(name, 0, &download.0))?;
        let file = std::fs::File::open(path).map_err(Into::into);
        file.and_then(Reader::new)
            .map_err(|error| copy::refused(&self.location_of(name), &error))
    }
}

//! The options that name the stores which a restore or a recovery reads.

use std::path::{Path, PathBuf};

use clap::Args;
use palyra_backup::offline::{S3Access, Sources, StoredBackup};

use super::file::location_of;
use crate::shared::failure::{Failure, Result};
use crate::shared::s3::{self, S3Options};

/// The log archive, and the access to a bucket.
#[derive(Debug, Args)]
pub(super) struct SourceOptions {
    /// Replay the log archive in this directory or s3://BUCKET/PREFIX, and restore the blobs that were copied there
    #[arg(long, value_name = "TARGET")]
    log: Option<String>,
    #[command(flatten)]
    s3: S3Options,
    /// A PEM file with an extra certificate to trust: a private CA, or the S3 server's self-signed certificate
    #[arg(long, value_name = "FILE")]
    s3_ca: Option<PathBuf>,
}

/// An absolute path, or a bucket's URL in the form that `palyrad` expects.
fn location(text: &str) -> String {
    match text.trim().split_once("://") {
        Some((_, path)) if s3::is_bucket(text) => format!("s3://{}", path.trim_end_matches('/')),
        _ => location_of(Path::new(text)),
    }
}

impl SourceOptions {
    /// Returns the stores to read. `file` is the backup of a restore.
    pub(super) fn sources(&self, file: Option<&Path>) -> Result<Sources> {
        let mut sources = Sources {
            log: self.log.as_deref().map(location),
            backup: file.and_then(|file| self.stored_backup(file)),
            ..Sources::default()
        };
        let beside = match &sources.backup {
            Some(backup) => Some(backup.store.clone()),
            None => file
                .filter(|file| file.is_file())
                .map(|file| location_of(palyra_host::files::folder_of(file))),
        };
        let reads_bucket = sources
            .log
            .iter()
            .chain(&beside)
            .any(|store| s3::is_bucket(store));
        sources.blobs = sources.log.clone().or(beside);
        if reads_bucket {
            sources.s3 = self.access()?;
        } else if self.s3.is_typed() || self.s3_ca.is_some() {
            let next = "leave them out, or add --log s3://BUCKET/PREFIX";
            return Err(Failure::usage(
                "the S3 options have no effect, because no bucket is named",
                next,
            ));
        }
        Ok(sources)
    }

    fn stored_backup(&self, file: &Path) -> Option<StoredBackup> {
        let store = location(file.to_str()?);
        let Some(path) = store.strip_prefix("s3://") else {
            return (file.is_dir() && self.log.is_some()).then_some(StoredBackup { store, name: None });
        };
        Some(match path.rsplit_once('/') {
            Some((prefix, name)) if name.ends_with(".backup") => StoredBackup {
                store: format!("s3://{prefix}"),
                name: Some(name.to_owned()),
            },
            _ => StoredBackup { store, name: None },
        })
    }

    fn access(&self) -> Result<S3Access> {
        let store = self.s3.clone().read(true, |name| std::env::var(name).ok())?;
        store.check_keys()?;
        Ok(S3Access {
            endpoint: store.endpoint,
            region: store.region,
            virtual_host: store.virtual_host,
            access_key: store.access_key,
            secret_key: store.secret_key,
            session_token: store.session_token,
            ca: s3::read_ca(self.s3_ca.as_deref())?,
        })
    }
}

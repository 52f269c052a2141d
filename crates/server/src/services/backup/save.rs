//! Takes a backup: creates a database [`Checkpoint`], verifies it, and encrypts its files while streaming them.
//!
//! The manifest is read from the checkpoint, so it describes exactly the files that follow it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use palyra_backup::{Manifest, Part, Writer};
use palyra_control::{Answers, BackupWriter, Error, PROBE_LIMIT, Refusal};
use palyra_pki::{Keyring, layout};
use palyra_proto::backup::v1::SaveBackupResponse;
use palyra_replica::Replica;
use palyra_state::backup::{self, Schedule};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::copy::{self, Database, Keys, Scratch};
use super::store::Store;
use crate::base::exit::{Code, Failure, engine_failure};

/// The maximum number of concurrent backups per replica. Limited because each keeps obsolete table files on disk.
const AT_ONCE: usize = 2;
/// The number of backup chunks to buffer while waiting for the network.
const AHEAD: usize = 8;
/// The timeout for the client to accept the next chunk.
const STALL: Duration = Duration::from_secs(60);

/// A checkpoint that is ready to be written.
pub(super) struct Checkpoint {
    pub(super) manifest: Manifest,
    writer: Writer,
    keys: Keys,
    scratch: Scratch,
}

impl Checkpoint {
    /// Creates a checkpoint. Consumes the replica handle, so a slow backup does not keep the database open at shutdown.
    pub(super) fn take(scratch: &Path, replica: Replica, ring: &Keyring) -> Result<Checkpoint, Failure> {
        copy::check_room(scratch, 0)?;
        let scratch = Scratch::within(scratch)?;
        let (db, taken_at_ms) = (scratch.0.join(layout::DB), replica.log_ms());
        replica.checkpoint(&db).map_err(engine_failure)?;
        drop(replica);
        let database = Database::open_without_log(&db)?.with_verified_blocks()?;
        let view = database.view()?;
        let keys = copy::keys_of(&view, ring)?;
        let mut manifest = Manifest {
            cluster_id: backup::cluster_id(&view).unwrap_or_default().to_string(),
            index: view.index(),
            taken_at_ms,
            state_hash: palyra_state::state_hash(&view).to_string(),
            feature_level: copy::cluster_of(&view)?.feature_level,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            kek_id: keys.kek.id(),
            root: layout::certificates_to_pem(&[keys.root.der()]),
            contents: copy::contents_of(&view),
            ..Manifest::default()
        }
        .with_salt(&mut palyra_platform::fill_random);
        // Close the database so that its files stop changing.
        drop((view, database));
        manifest.parts = parts_of(&db).map_err(anyhow::Error::from)?;
        let writer = Writer::new(&manifest).map_err(anyhow::Error::from)?;
        Ok(Checkpoint {
            manifest,
            writer,
            keys,
            scratch,
        })
    }

    pub(super) fn size(&self) -> u64 {
        self.writer.size()
    }

    pub(super) fn write(self, put: &mut dyn FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        self.writer.write(
            &self.scratch.0.join(layout::DB),
            &self.keys.kek,
            &self.keys.root,
            put,
        )
    }
}

/// Lists the files of a closed database, except those that RocksDB recreates at each start.
fn parts_of(db: &Path) -> io::Result<Vec<Part>> {
    let mut parts = Vec::new();
    for entry in fs::read_dir(db)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !["LOCK", "LOG", "OPTIONS-"]
            .iter()
            .any(|start| name.starts_with(start))
        {
            parts.push(Part {
                name,
                size: entry.metadata()?.len(),
            });
        }
    }
    Ok(parts)
}

/// The [`BackupWriter`] that gives the control plane access to local disks and backup stores.
pub(super) struct Host {
    scratch: PathBuf,
    places: Arc<Semaphore>,
    has_kek_command: bool,
}

impl Host {
    pub(super) fn new(scratch: PathBuf, has_kek_command: bool) -> Host {
        Host {
            scratch,
            places: Arc::new(Semaphore::new(AT_ONCE)),
            has_kek_command,
        }
    }
}

/// Converts a failure to an API error. Failures that the operator can fix are reported as disk errors.
pub(super) fn error_of(failure: &Failure) -> Error {
    match failure.code() {
        Code::Disk | Code::Precondition => Refusal::Disk {
            cause: failure.cause().to_owned(),
        }
        .into(),
        Code::Damaged => Refusal::DatabaseDamaged.into(),
        _ => Error::Internal(format!("the backup failed: {failure}")),
    }
}

impl BackupWriter for Host {
    fn check_room(&self) -> Result<(), Error> {
        copy::check_room(&self.scratch, 0).map_err(|failure| error_of(&failure))
    }

    fn write(&self, replica: Replica, ring: Keyring) -> Result<Answers<SaveBackupResponse>, Error> {
        let place = Arc::clone(&self.places)
            .try_acquire_owned()
            .map_err(|_| Error::Busy { what: "backups" })?;
        let (pieces, stream) = mpsc::channel(AHEAD);
        let (scratch, runtime) = (self.scratch.clone(), tokio::runtime::Handle::current());
        tokio::task::spawn_blocking(move || {
            let _place = place;
            let send = |piece| {
                runtime
                    .block_on(pieces.send_timeout(piece, STALL))
                    .map_err(|_| io::Error::other("the client disconnected"))
            };
            let sent = Checkpoint::take(&scratch, replica, &ring).and_then(|checkpoint| {
                let size = checkpoint.size();
                let written = checkpoint.write(&mut |chunk| {
                    send(Ok(SaveBackupResponse {
                        chunk: chunk.into(),
                        size,
                    }))
                });
                written.map_err(|error| Failure::new(Code::Disk, error))
            });
            if let Err(cause) = sent {
                tracing::warn!(cause = cause.cause(), "a backup was not sent");
                super::report_damage(&scratch, &cause);
                let _ = send(Err(error_of(&cause)));
            }
        });
        Ok(ReceiverStream::new(stream).boxed())
    }

    fn check_target(&self, schedule: &Schedule, keys: &Keyring) -> Result<(), String> {
        Store::new(schedule, keys)
            .map(drop)
            .map_err(|error| format!("{error:#}"))
    }

    fn probe(&self, schedule: Schedule, keys: Keyring) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async move {
            let probe = async { Store::open(&schedule, &keys).await?.probe().await };
            match tokio::time::timeout(PROBE_LIMIT, probe).await {
                Ok(probed) => probed.map_err(|error| format!("{error:#}")),
                Err(_) => Err(format!(
                    "{} did not respond within {PROBE_LIMIT:?}",
                    schedule.target
                )),
            }
        })
    }

    fn has_kek_command(&self) -> bool {
        self.has_kek_command
    }
}

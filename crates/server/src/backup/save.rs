//! Taking a backup: a checkpoint of the database, whose files are sealed as they are read.
//!
//! Invariant: the manifest is read from the checkpoint, so it describes exactly the files that follow it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::StreamExt as _;
use palyra_backup::{Manifest, Part, Writer};
use palyra_control::{BackupWriter, Error};
use palyra_pki::{Keyring, layout};
use palyra_proto::backup::v1::SaveBackupResponse;
use palyra_replica::{Replica, offline};
use palyra_state::backup;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::copy::{self, Database, Keys, Scratch};
use crate::exit::Failure;
use crate::startup::{engine_failure, open_failure};

/// Backups that one replica sends at a time. Each keeps deleted tables on disk.
const AT_ONCE: usize = 2;
/// Chunks that wait for the network.
const AHEAD: usize = 8;
/// How long a reader may take no chunk.
const STALL: Duration = Duration::from_secs(60);

/// A checkpoint that is ready to be written.
pub(super) struct Checkpoint {
    pub(super) manifest: Manifest,
    writer: Writer,
    keys: Keys,
    scratch: Scratch,
}

impl Checkpoint {
    /// Takes the replica by value, so that a slow backup does not keep its database open at a stop.
    pub(super) fn take(scratch: &Path, replica: Replica, ring: &Keyring) -> Result<Checkpoint, Failure> {
        let scratch = Scratch::within(scratch)?;
        let (db, taken_at_ms) = (scratch.0.join(layout::DB), replica.log_ms());
        copy::check_room(&scratch.0, 0)?;
        replica.checkpoint(&db).map_err(engine_failure)?;
        drop(replica);
        let database = Database::open(&db)?;
        offline::drop_log(&database.0).map_err(|error| open_failure(&error))?;
        let view = database.view()?;
        let keys = copy::keys_of(&view, ring)?;
        let mut salt = [0; 32];
        palyra_platform::fill_random(&mut salt);
        let mut manifest = Manifest {
            salt: hex::encode(salt),
            cluster_id: backup::cluster_id(&view).unwrap_or_default().to_string(),
            index: view.index(),
            taken_at_ms,
            state_hash: palyra_state::state_hash(&view).to_string(),
            feature_level: copy::cluster_of(&view)?.feature_level,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            kek_id: keys.kek.id(),
            root: layout::certificates_to_pem(&[keys.root.der()]),
            contents: copy::contents_of(&view),
            parts: Vec::new(),
        };
        // The files stand still once the database is closed.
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

/// The files of a closed database, without those that RocksDB writes anew at each start.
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

/// Answers `SaveBackup`.
pub(super) fn writer(scratch: PathBuf) -> BackupWriter {
    let places = Arc::new(Semaphore::new(AT_ONCE));
    Box::new(move |replica, ring| {
        let place = Arc::clone(&places)
            .try_acquire_owned()
            .map_err(|_| Error::Busy { what: "backups" })?;
        let (pieces, stream) = mpsc::channel(AHEAD);
        let (scratch, runtime) = (scratch.clone(), tokio::runtime::Handle::current());
        tokio::task::spawn_blocking(move || {
            let _place = place;
            let send = |piece| {
                runtime
                    .block_on(pieces.send_timeout(piece, STALL))
                    .map_err(|_| io::Error::other("its reader has left"))
            };
            let sent = Checkpoint::take(&scratch, replica, &ring)
                .map_err(io::Error::other)
                .and_then(|checkpoint| {
                    let size = checkpoint.size();
                    checkpoint.write(&mut |chunk| {
                        send(Ok(SaveBackupResponse {
                            chunk: chunk.into(),
                            size,
                        }))
                    })
                });
            if let Err(cause) = sent {
                tracing::warn!(%cause, "a backup was not sent");
                let _ = send(Err(Error::Internal(format!("the backup failed: {cause}"))));
            }
        });
        Ok(ReceiverStream::new(stream).boxed())
    })
}

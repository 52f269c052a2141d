//! [`Database`] opens a database without a running replica: a checkpoint, an unpacked backup or a surviving directory.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use palyra_backup::{Contents, Manifest, Reader, size_text};
use palyra_control::DiskReport;
use palyra_pki::{Kek, KeyPair, Keyring, Purpose, Root, layout};
use palyra_replica::View;
use palyra_state::access::OperatorStatus;
use palyra_state::cluster::Cluster;
use palyra_state::{Id, access, ca, cluster, dispatch, journal, limits, nodes, vault};
use palyra_storage::{Family, Options, RocksEngine, Snapshot as _};

use crate::base::exit::{Code, Failure, engine_failure, open_failure};
use crate::data_dir::files;

/// A private temporary directory that is removed on drop.
pub(super) struct Scratch(pub(super) PathBuf);

impl Scratch {
    pub(super) fn within(parent: &Path) -> Result<Scratch, Failure> {
        let path = parent.join(format!(
            "palyra-{}",
            Id::from_bytes(palyra_platform::new_ulid_bytes())
        ));
        files::make_private_dir(&path)?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Fails if the disk of `dir` lacks room for `size` bytes plus a reserve. `dir` need not exist yet.
pub(super) fn check_room(dir: &Path, size: u64) -> Result<(), Failure> {
    dir.ancestors()
        .find_map(files::room_of)
        .map_or(Ok(()), |disk| fits(dir, disk, size))
}

pub(super) fn fits(dir: &Path, disk: DiskReport, size: u64) -> Result<(), Failure> {
    let (dir, needed) = (dir.display(), size.saturating_add(DiskReport::BACKUP_RESERVE));
    let message = if disk.available_bytes < needed {
        let (free, needed) = (size_text(disk.available_bytes), size_text(needed));
        format!("{dir} has {free} free, and {needed} are needed; free some space")
    } else if disk.lacks_inodes() {
        let (free, all) = (disk.available_inodes, disk.inodes);
        format!("{dir} has only {free} of {all} inodes free; delete files on that file system (`df -i`)")
    } else {
        return Ok(());
    };
    Err(Failure::new(Code::Disk, message))
}

/// Converts an error from reading a backup into a [`Failure`].
pub(super) fn refused(file: &Path, error: &palyra_backup::Error) -> Failure {
    let code = match error {
        palyra_backup::Error::Future(_) => Code::Unsupported,
        palyra_backup::Error::WrongKey(_) => Code::Auth,
        palyra_backup::Error::Io(_) => Code::Precondition,
        palyra_backup::Error::Foreign | palyra_backup::Error::Damaged(_) => Code::BackupDamaged,
    };
    Failure::new(code, format!("{} {error}; {}", file.display(), error.next()))
}

/// An open database.
pub(super) struct Database(pub(super) RocksEngine);

/// The KEK and root CA of the cluster whose state is in a database.
pub(super) struct Keys {
    pub(super) kek: Kek,
    pub(super) root: Root,
}

impl Database {
    pub(super) fn open(db: &Path) -> Result<Database, Failure> {
        RocksEngine::open(db, Options::default())
            .map(Database)
            .map_err(engine_failure)
    }

    /// Opens a database copy and deletes its Raft log, which contains the full text of recent requests.
    pub(super) fn open_without_log(db: &Path) -> Result<Database, Failure> {
        RocksEngine::open_without(db, Options::default(), Family::Log)
            .map(Database)
            .map_err(engine_failure)
    }

    /// Unpacks the backup `file` into the new directory `db`, reads it, and checks the state against the manifest.
    pub(super) fn unpack(
        file: &Path,
        reader: Reader<'_>,
        ring: &Keyring,
        db: &Path,
        read: &mut dyn FnMut(usize),
    ) -> Result<(Database, Manifest), Failure> {
        let refused = |error| refused(file, &error);
        let manifest = reader.manifest().clone();
        if !manifest.kind.is_state() {
            let message = format!(
                "{} is a segment of the log or a copy of a blob; name a file that ends in .backup",
                file.display()
            );
            return Err(Failure::new(Code::Usage, message));
        }
        files::make_private_dir(db)?;
        check_room(db, reader.size())?;
        reader.unpack(ring, db, read).map_err(refused)?;
        // The signature covers the bytes that were copied, which may have been damaged before.
        let opened = Database::open(db).and_then(Database::with_verified_blocks);
        let database = opened.map_err(|failure| {
            if !failure.is_damage() {
                return failure;
            }
            let message = format!(
                "{} is damaged: it was taken from a damaged database ({}); use an earlier backup, or take a new one \
                 from another replica",
                file.display(),
                failure.cause()
            );
            Failure::new(Code::BackupDamaged, message)
        })?;
        let view = database.view()?;
        if view.index() != manifest.index
            || palyra_state::state_hash(&view).to_string() != manifest.state_hash
        {
            return Err(refused(palyra_backup::Error::Damaged(
                "its state does not match its manifest",
            )));
        }
        Ok((database, manifest))
    }

    pub(super) fn view(&self) -> Result<View, Failure> {
        View::of(&self.0).map_err(|error| open_failure(&error))
    }

    /// Verifies the checksum of every block of the state. Call this before reading a [`View`], which aborts the process
    /// at a damaged block.
    pub(super) fn with_verified_blocks(self) -> Result<Database, Failure> {
        for family in [Family::Meta, Family::State] {
            self.0
                .scan(family, &[], &[u8::MAX; 8], &mut |_, _| ControlFlow::Continue(()))
                .map_err(engine_failure)?;
        }
        Ok(self)
    }

    /// Verifies the journal's hash chain.
    pub(super) fn verify_journal(&self) -> Result<(), Failure> {
        journal::verify_all(&self.view()?)
            .map(drop)
            .map_err(|broken| Failure::new(Code::Problems, format!("its journal is broken: {broken}")))
    }
}

/// Returns the cluster's record. Fails if this release does not support its feature level.
pub(super) fn cluster_of(view: &View) -> Result<Cluster, Failure> {
    let born = cluster::cluster(view).ok_or_else(|| Failure::new(Code::Absent, "it holds no state yet"))?;
    let (level, known) = (born.feature_level, limits::FEATURE_LEVEL);
    if level > known {
        let message = format!(
            "its feature level is {level}, but this palyrad supports only {known}; use a later release"
        );
        return Err(Failure::new(Code::Unsupported, message));
    }
    Ok(born)
}

/// Finds the current KEK and decrypts the root CA's key.
pub(super) fn keys_of(view: &View, ring: &Keyring) -> Result<Keys, Failure> {
    let (born, keks, mut ring) = (cluster_of(view)?, vault::keks(view), ring.clone());
    ring.add_predecessors(&keks.predecessors);
    let context = layout::root_context(&born.cluster_id.to_string());
    let kek = match keks.current.as_str() {
        "" => ring.keys().iter().find(|kek| {
            kek.open(Purpose::RootKey, &context, &born.root_key_sealed)
                .is_ok()
        }),
        id => ring.get(id),
    };
    let (Some(kek), Ok(key)) = (kek, ring.open(Purpose::RootKey, &context, &born.root_key_sealed)) else {
        return Err(Failure::new(
            Code::Auth,
            "the cluster's current KEK is missing; put it into kek.next in the data directory",
        ));
    };
    let key = KeyPair::from_pkcs8(&key).map_err(anyhow::Error::from)?;
    let root = Root::open(born.root_cert_der.to_vec(), key).map_err(anyhow::Error::from)?;
    Ok(Keys {
        kek: kek.clone(),
        root,
    })
}

pub(super) fn contents_of(view: &View) -> Contents {
    let (trusted, registry, jobs) = (ca::ca(view).devices, nodes::totals(view), dispatch::totals(view));
    let (operators, blobs) = (
        access::operators(view).into_iter(),
        palyra_state::blobs::totals(view),
    );
    Contents {
        devices: trusted,
        revoked_devices: (registry.devices + registry.bans).saturating_sub(trusted),
        operators: operators
            .filter(|one| one.status() == OperatorStatus::Active)
            .count() as u64,
        secrets: vault::secrets(view).len() as u64,
        jobs: jobs.open + jobs.finished,
        journal_rows: palyra_state::meta(view).journal_rows,
        blob_records: blobs.blobs,
        blob_bytes: blobs.stored_bytes,
    }
}

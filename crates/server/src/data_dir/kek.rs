//! [`KekStore`] loads this replica's key encryption keys (KEKs) from files or a command, and encrypts key files.
//!
//! After a crash at any point, the next start can decrypt every file: a KEK is stored before any file uses it, and is
//! removed only when no file uses it. With `kek.command`, no KEK is written to disk.

mod command;
pub(crate) mod first_start;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use palyra_pki::{Kek, Keyring, Purpose, layout};

use crate::base::config::Config;
use crate::data_dir::files::{self, FilesError, lasting, unusable};

/// Holds the KEKs. While the replica runs, all encrypted key files are written through this type. Clones
/// share the keys.
#[derive(Clone)]
pub(crate) struct KekStore {
    dir: PathBuf,
    command: Vec<String>,
    /// The encryption context of this replica's intermediate CA keys.
    context: Vec<u8>,
    held: Arc<Mutex<Keys>>,
}

struct Keys {
    /// The KEK that currently encrypts files.
    own: Kek,
    /// All KEKs found at startup or used since.
    ring: Keyring,
}

impl KekStore {
    pub(crate) fn load(config: &Config) -> Result<KekStore, FilesError> {
        let replica = &config.replica;
        let context = layout::authority_context(&replica.cluster_id, replica.id);
        KekStore::open(&replica.data_dir, &config.kek.command, context)
    }

    /// Like [`KekStore::load`], but takes this store's keys instead of running `kek.command`.
    pub(crate) fn load_without_command(&self, config: &Config) -> Result<KekStore, FilesError> {
        let replica = &config.replica;
        let context = layout::authority_context(&replica.cluster_id, replica.id);
        let source = "the keys in this replica's memory";
        KekStore::with_ring(
            &replica.data_dir,
            &config.kek.command,
            context,
            self.ring(),
            source,
        )
    }

    fn open(dir: &Path, command: &[String], context: Vec<u8>) -> Result<KekStore, FilesError> {
        let file = dir.join(layout::KEK);
        let (ring, source) = if command.is_empty() {
            (stored(dir)?, file.display().to_string())
        } else {
            if file.exists() {
                tracing::warn!(file = %file.display(), "kek.command is set, so this key file is not read; remove it");
            }
            (
                command::run(command, dir, command::TIMEOUT)?,
                "the output of kek.command".to_owned(),
            )
        };
        KekStore::with_ring(dir, command, context, ring, &source)
    }

    /// Finds the key in `ring` that decrypts this replica's CA key. `source` names the ring's origin in the error.
    fn with_ring(
        dir: &Path,
        command: &[String],
        context: Vec<u8>,
        ring: Keyring,
        source: &str,
    ) -> Result<KekStore, FilesError> {
        let path = dir.join(layout::AUTHORITY_KEY);
        let sealed = files::read(&path)?;
        let opens = |kek: &&Kek| kek.open(Purpose::ReplicaKey, &context, &sealed).is_ok();
        let Some(own) = ring.keys().iter().find(opens).cloned() else {
            return Err(lasting(format!(
                "cannot decrypt {} with {source}: the key encryption key is wrong or the file was changed; restore \
                 this data directory's key file, and the original replica.id and replica.cluster_id",
                path.display()
            )));
        };
        Ok(KekStore {
            dir: dir.to_owned(),
            command: command.to_vec(),
            context,
            held: Arc::new(Mutex::new(Keys { own, ring })),
        })
    }

    pub(crate) fn own(&self) -> Kek {
        self.lock().own.clone()
    }

    pub(crate) fn ring(&self) -> Keyring {
        self.lock().ring.clone()
    }

    /// Checks that the keys of all intermediate CAs can be decrypted. One that cannot stops all signing after a start.
    pub(crate) fn check_sealed_keys(&self) -> Result<(), FilesError> {
        let ring = self.ring();
        for path in files::key_paths(&self.dir)? {
            if ring
                .open(Purpose::ReplicaKey, &self.context, &files::read(&path)?)
                .is_err()
            {
                return Err(lasting(format!(
                    "{} is damaged, or encrypted with another key; move it out of the data directory",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Ensures that this KEK is available at the next start.
    pub(crate) fn store(&self, kek: &Kek) -> Result<(), FilesError> {
        let id = kek.id();
        if !self.command.is_empty() {
            let prints = || command::run(&self.command, &self.dir, command::TIMEOUT);
            if self.own().id() == id || prints()?.get(&id).is_some() {
                return Ok(());
            }
            return Err(lasting(format!(
                "kek.command does not print the key {id}; export it, and make the command print it as well as the old \
                 key"
            )));
        }
        let _writing = self.lock();
        if stored(&self.dir)?.get(&id).is_some() {
            return Ok(());
        }
        // Keep the existing keys: an interrupted switch may have encrypted files with one of them.
        let mut next = next_keys(&self.dir)?;
        next.add(kek);
        files::replace(&self.dir.join(layout::KEK_NEXT), next.to_text().as_bytes(), 0o600)
    }

    /// Re-encrypts all key files with `kek`, which must already be stored, and removes the other KEKs from disk.
    pub(crate) fn switch(&self, kek: &Kek) -> Result<(), FilesError> {
        let mut held = self.lock();
        held.ring.add(kek);
        held.own = kek.clone();
        let mut paths = files::key_paths(&self.dir)?;
        paths.push(self.dir.join(layout::AUTHORITY_KEY));
        for path in paths {
            let sealed = files::read(&path)?;
            if kek.open(Purpose::ReplicaKey, &self.context, &sealed).is_err() {
                self.write_with(&held, &path, &sealed)?;
            }
        }
        if !self.command.is_empty() {
            return Ok(());
        }
        let (path, text) = (self.dir.join(layout::KEK), kek.to_text());
        if read(&path)?.to_text() != text {
            files::replace(&path, text.as_bytes(), 0o600)?;
        }
        files::remove(&self.dir.join(layout::KEK_NEXT))
    }

    /// Writes an intermediate CA key. Re-encrypts it with the current KEK, in case it was encrypted with an older one.
    pub(crate) fn write_sealed(&self, path: &Path, sealed: &[u8]) -> Result<(), FilesError> {
        self.write_with(&self.lock(), path, sealed)
    }

    fn write_with(&self, held: &Keys, path: &Path, sealed: &[u8]) -> Result<(), FilesError> {
        let (purpose, rng) = (Purpose::ReplicaKey, &mut palyra_platform::fill_random);
        let key = held.ring.open(purpose, &self.context, sealed);
        let sealed = key.and_then(|key| held.own.seal(purpose, &self.context, &key, rng));
        files::replace(path, &sealed.map_err(|error| unusable(path, &error))?, 0o600)
    }

    fn lock(&self) -> MutexGuard<'_, Keys> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stored(dir: &Path) -> Result<Keyring, FilesError> {
    let path = dir.join(layout::KEK);
    if matches!(path.try_exists(), Ok(false)) && dir.join(layout::AUTHORITY_KEY).exists() {
        let path = path.display();
        return Err(lasting(format!(
            "{path} is missing; put your copy of the key there, or get it from a running replica (`palyra vault kek \
             export --out {path}`), and give the file to the replica's user"
        )));
    }
    let mut ring = read(&path)?;
    next_keys(dir)?.keys().iter().for_each(|kek| ring.add(kek));
    Ok(ring)
}

fn next_keys(dir: &Path) -> Result<Keyring, FilesError> {
    let path = dir.join(layout::KEK_NEXT);
    match path.try_exists() {
        Ok(false) => Ok(Keyring::default()),
        _ => read(&path),
    }
}

fn read(path: &Path) -> Result<Keyring, FilesError> {
    Keyring::from_text(&files::secret_text(path)?).map_err(|error| unusable(path, &error))
}

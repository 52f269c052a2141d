//! The [`Store`] that all replicas share for backups and log segments. It is slow and fails at random, but it never
//! loses a file.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use palyra_control::{ArchiveStore, OpenArchive, Versions};
use palyra_storage::Disk;

use crate::chance;
use crate::papers::Papers;
use crate::world::World;

/// The version of every file, because none is ever damaged.
const VERSION: &str = "1";

/// The content of a file.
#[derive(Clone)]
pub(super) enum File {
    /// A copy of a replica's disk, which stands for a backup file.
    Backup(Arc<Disk>),
    Segment(Vec<u8>),
}

/// A store's files by name.
pub(super) type Files = BTreeMap<String, File>;

/// A handle to the simulated directory or bucket.
#[derive(Clone)]
pub(crate) struct Store {
    world: &'static World,
    files: Arc<Mutex<Files>>,
    failure_percent: Arc<AtomicU64>,
}

impl Store {
    /// Creates an empty store that does not fail yet.
    pub(crate) fn new(world: &'static World) -> Store {
        Store {
            world,
            files: Arc::default(),
            failure_percent: Arc::default(),
        }
    }

    /// Returns the function with which a replica opens this store.
    pub(crate) fn opener(self) -> OpenArchive {
        Box::new(move |_, _| Ok(Arc::new(self.clone())))
    }

    /// Sets the share of the writes that fail. Other requests fail a quarter as often.
    pub(super) fn set_failure_percent(&self, percent: u64) {
        self.failure_percent.store(percent, Ordering::Relaxed);
    }

    /// Returns the present files, without a delay or a failure.
    pub(super) fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores a file. After an error, the file may or may not be there.
    pub(super) async fn put(self, name: String, file: File) -> Result<(), String> {
        self.delay().await;
        let fails = chance::percent(self.failure_percent.load(Ordering::Relaxed));
        if fails && chance::percent(70) {
            self.world.note(format_args!("the store refuses {name}"));
            self.world.reach("store-write-refused");
            return Err("the store has refused the file".to_owned());
        }
        self.world.note(format_args!("the store has {name}"));
        self.files().insert(name, file);
        self.delay().await;
        if fails {
            self.world.reach("store-response-lost");
            return Err("the store's response was lost".to_owned());
        }
        Ok(())
    }

    /// Serves a request that changes nothing. The result may be out of date when it arrives.
    async fn query<T>(&self, read: impl FnOnce(&Files) -> T) -> Result<T, String> {
        self.delay().await;
        if chance::percent(self.failure_percent.load(Ordering::Relaxed) / 4) {
            self.world.reach("store-read-failed");
            return Err("the store is unavailable".to_owned());
        }
        let result = read(&self.files());
        self.delay().await;
        Ok(result)
    }

    /// Delays a request or a response, sometimes for longer than an election takes.
    async fn delay(&self) {
        let longest_ms = if chance::percent(3) { 2_500 } else { 40 };
        tokio::time::sleep(Duration::from_millis(chance::between(1, longest_ms))).await;
    }
}

impl ArchiveStore for Store {
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxFuture<'a, Result<Versions, String>> {
        Box::pin(self.query(move |files| {
            let names = files
                .keys()
                .filter(|name| name.starts_with(prefix) && name.as_str() > after);
            names.map(|name| (name.clone(), VERSION.to_owned())).collect()
        }))
    }

    fn write<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<String, String>> {
        Box::pin(async move {
            // The task belongs to no replica, so a dead leader's file can arrive after the next leader's listing.
            let request = tokio::spawn(self.clone().put(name.to_owned(), File::Segment(bytes)));
            request.await.map_err(|error| error.to_string())??;
            Ok(VERSION.to_owned())
        })
    }

    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        Box::pin(async move {
            match self.query(|files| files.get(name).cloned()).await? {
                Some(File::Segment(bytes)) => Ok(bytes),
                _ => Err(format!("the store has no segment {name}")),
            }
        })
    }

    fn verify_backup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<String>, String>> {
        Box::pin(self.query(|files| files.contains_key(name).then(|| Papers::default().kek().id())))
    }

    fn has<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move { self.query(|files| files.contains_key(name)).await == Ok(true) })
    }

    fn is_on_own_disk(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }
}

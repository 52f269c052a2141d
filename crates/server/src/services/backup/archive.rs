//! Gives the control plane's archiver access to a [`Store`].

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use futures::future::BoxFuture;
use palyra_backup::archive::SEGMENT_FILE_MAX;
use palyra_control::{ArchiveStore, OpenArchive};

use super::store::Store;

struct Archive {
    store: Arc<Store>,
    /// Held while a file is looked for. A mount that hangs then costs one thread, and not one for each question.
    probing: Arc<tokio::sync::Mutex<()>>,
    data_dir: PathBuf,
}

/// Returns the function that opens a schedule's store for the replica in `data_dir`.
pub(super) fn opener(data_dir: PathBuf) -> OpenArchive {
    let probes = Mutex::new(BTreeMap::<String, Arc<tokio::sync::Mutex<()>>>::new());
    Box::new(move |schedule, keys| {
        let mut store = Store::new(schedule, keys).map_err(message)?;
        if let Store::Bucket(bucket, _) = &mut store {
            // The archiver retries by itself, and a caller may be waiting.
            bucket.hurry();
        }
        let mut probes = probes.lock().unwrap_or_else(PoisonError::into_inner);
        probes.retain(|_, probing| Arc::strong_count(probing) > 1);
        Ok(Arc::new(Archive {
            store: Arc::new(store),
            probing: Arc::clone(probes.entry(schedule.target.clone()).or_default()),
            data_dir: data_dir.clone(),
        }))
    })
}

/// The error and its causes on one line.
pub(super) fn message(error: anyhow::Error) -> String {
    format!("{error:#}").replace(char::is_control, " ")
}

impl ArchiveStore for Archive {
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>> {
        Box::pin(async move { self.store.list(prefix, after).await.map_err(message) })
    }

    fn write<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move { self.store.write(name, bytes).await.map_err(message) })
    }

    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        Box::pin(async move { self.store.read(name, SEGMENT_FILE_MAX).await.map_err(message) })
    }

    fn has<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let turn = Arc::clone(&self.probing).lock_owned().await;
            let store = Arc::clone(&self.store);
            let name = name.to_owned();
            let probe = tokio::spawn(async move {
                let _turn = turn;
                store.read(&name, 1).await.is_ok()
            });
            probe.await.unwrap_or(false)
        })
    }

    fn is_on_own_disk(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Store::Directory(dir) = &*self.store else {
                return false;
            };
            match tokio::join!(tokio::fs::metadata(dir), tokio::fs::metadata(&self.data_dir)) {
                (Ok(store), Ok(data)) => store.dev() == data.dev(),
                _ => false,
            }
        })
    }
}

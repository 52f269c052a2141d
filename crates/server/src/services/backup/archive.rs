//! Gives the control plane's archiver access to a [`Store`].

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use futures::future::BoxFuture;
use palyra_backup::archive::SEGMENT_FILE_MAX;
use palyra_backup::{Error, Reader};
use palyra_control::{ArchiveStore, OpenArchive, Versions};

use super::copy::Scratch;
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

/// Passes a stored file of about `size` bytes to `read`, which may block. Returns `None` if the file is damaged, and
/// an error if it cannot be read.
pub(super) async fn read_back<T: Send + 'static>(
    store: &Store,
    name: &str,
    size: u64,
    data_dir: &Path,
    read: impl FnOnce(Reader<'_>) -> Result<T, Error> + Send + 'static,
) -> anyhow::Result<Option<T>> {
    let scratch = Scratch::within(&data_dir.join(super::SCRATCH))?;
    let path = store.get(name, size, &scratch.0).await?;
    let reading = tokio::task::spawn_blocking(move || read(Reader::new(File::open(path)?)?));
    match reading.await? {
        Err(Error::Io(error)) => Err(anyhow::Error::from(error).context(format!("cannot read {name}"))),
        outcome => Ok(outcome.ok()),
    }
}

impl ArchiveStore for Archive {
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxFuture<'a, Result<Versions, String>> {
        Box::pin(async move { self.store.versions(prefix, after).await.map_err(message) })
    }

    fn write<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<String, String>> {
        Box::pin(async move {
            self.store.write(name, bytes).await.map_err(message)?;
            self.store.version(name).await.map_err(message)
        })
    }

    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        Box::pin(async move { self.store.read(name, SEGMENT_FILE_MAX).await.map_err(message) })
    }

    fn verify_backup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<String>, String>> {
        Box::pin(async move {
            let verify = |reader: Reader<'_>| {
                let kek_id = reader.manifest().kek_id.clone();
                reader.verify(&mut |_| {}).map(|_| kek_id)
            };
            read_back(&self.store, name, 0, &self.data_dir, verify)
                .await
                .map_err(message)
        })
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

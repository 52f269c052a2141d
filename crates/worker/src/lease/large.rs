//! Downloads and uploads a run's files that are too large for the cluster's log, as blobs.
//!
//! Invariants: these files never exceed the run's disk limit, not even sparse ones; a transfer ends with its lease.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use palyra_client::blob::{self, FileRef, Holder, Progress, Source, Transfers};
use palyra_proto::run::v1::{Manifest, ManifestEntry};
use palyra_types::limits::exceed_the_log;

use super::outcome::{Failure, stopped};
use super::{Task, blocking, inputs};
use crate::sandbox::directory;
use crate::warden::spec::Bounds;

/// Whether the stored files exceed the limits of the log. All inputs of such a manifest are blobs.
pub(super) fn is_large(manifest: &Manifest) -> bool {
    let stored = manifest.entries.iter().filter(|entry| entry.stored);
    exceed_the_log(stored.map(|entry| (&entry.digest, entry.size)))
}

/// Refuses inputs that alone would exceed the run's disk limit, before they are downloaded.
pub(super) fn check_room(inputs: &Manifest, bounds: &Bounds) -> Result<(), Failure> {
    let stored = inputs.entries.iter().filter(|entry| entry.stored);
    let sum = stored.fold(0u64, |sum, entry| sum.saturating_add(entry.size));
    if sum <= bounds.disk_bytes {
        return Ok(());
    }
    let message = format!(
        "the inputs have {sum} bytes, and the run's disk limit is {}: raise --limit disk, or the worker's disk_mib",
        bounds.disk_bytes
    );
    Err(Failure::refused("limits", message))
}

impl Task {
    /// Downloads one input into the working directory.
    pub(super) async fn fetch_blob(&self, work: &Path, entry: &ManifestEntry) -> Result<(), Failure> {
        let bad = |why: String| Failure::refused("inputs", format!("the input {}: {why}", entry.path));
        let path = work.join(inputs::input_path(&entry.path).map_err(bad)?);
        // Creating the file first makes its directories, and refuses two inputs with one path.
        let empty = path.clone();
        let created = blocking(move || directory::create(&empty, 0o600).map_err(|error| error.to_string()));
        drop(created.await.map_err(bad)?);
        let file = FileRef {
            name: entry.path.clone(),
            digest: hex::encode(&entry.digest),
            size: entry.size,
        };
        let (holder, progress) = (self.holder(), self.reporter("downloading", entry));
        let fetched = self.until_stopped(Transfers::of_node().download(&file, &holder, &path, &progress));
        let fetched = fetched.await;
        let fetched =
            fetched.map_err(|why| stopped(&why, "it was stopped before the program was started"))?;
        fetched.map_err(|error| bad(error.to_string()))?;
        let mode = Permissions::from_mode(if entry.executable { 0o500 } else { 0o400 });
        fs::set_permissions(&path, mode).map_err(|error| bad(error.to_string()))
    }

    /// Uploads the outputs that the log has not taken, and marks them as stored. The run's log says why one is not.
    pub(super) async fn send_blobs(&self, out: &Path, manifest: &mut Manifest, bounds: &Bounds) {
        let (before, mut room) = (manifest.clone(), bounds.disk_bytes);
        let mut all = manifest.clone();
        all.entries.iter_mut().for_each(|entry| entry.stored = true);
        if !is_large(&all) {
            return;
        }
        for entry in manifest
            .entries
            .iter_mut()
            .filter(|entry| !entry.stored && entry.size > 0)
        {
            let sent = match room.checked_sub(entry.size) {
                Some(left) => self.send_blob(out, entry).await.map(|()| room = left),
                None => Err("it exceeds the run's disk limit".to_owned()),
            };
            entry.stored = sent.is_ok();
            if let Err(why) = sent {
                let text = format!("palyra: {} is not kept: {why}\n", entry.path);
                self.output.write(text.as_bytes());
            }
        }
        // The cluster accepts blobs only in a large manifest, and failures may have left a small one.
        if !is_large(manifest) {
            *manifest = before;
        }
    }

    async fn send_blob(&self, out: &Path, entry: &ManifestEntry) -> Result<(), String> {
        let (out, path) = (out.to_owned(), entry.path.clone());
        let source = blocking(move || {
            let file =
                directory::open_left(&out).and_then(|dir| directory::open_below(&dir, Path::new(&path)));
            file.and_then(|file| Source::file(&path, file))
                .map_err(|error| error.to_string())
        });
        let digest = blob::Digest::try_from(&entry.digest[..]).map_err(|error| error.to_string())?;
        let source = source.await?.range(0, entry.size).with_digest(digest);
        let (holder, progress) = (self.holder(), self.reporter("uploading", entry));
        let sent = self.until_stopped(Transfers::of_node().upload_from(&source, &holder, &progress));
        let sent = sent.await.map_err(|why| format!("the lease has ended ({why})"))?;
        sent.map(drop).map_err(|error| error.to_string())
    }

    fn holder(&self) -> Holder {
        Holder {
            kind: "run".to_owned(),
            id: self.offer.run_id.clone(),
        }
    }

    fn reporter(&self, verb: &str, entry: &ManifestEntry) -> impl Fn(Progress) + Send + Sync + use<> {
        let (output, message) = (self.output.clone(), format!("{verb} {}", entry.path));
        move |progress| output.progress(progress.percent(), &message)
    }

    /// Awaits `work`, or returns the reason why the lease must stop.
    async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, String> {
        let mut stop = self.signals.stop.clone();
        let stopping = async {
            let why = stop
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|why| why.clone());
            why.unwrap_or_else(|| "lost".to_owned())
        };
        tokio::select! {
            biased;
            why = stopping => Err(why),
            done = work => Ok(done),
        }
    }
}

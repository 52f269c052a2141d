//! `palyra backup save`, `inspect` and `verify`.
//!
//! A backup is renamed into place and recorded in the cluster only after it is complete and synced to disk, or fully
//! written to a stream.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::time::Duration;

use palyra_backup::offline::{Refusal, Sources, Target};
use palyra_backup::{Contents, Error, Manifest, Progress, Reader, size_text};
use palyra_client::{Class, Client, wall_ms};
use palyra_host::files::{Folder, Mode, Replacement};
use palyra_proto::backup::v1::{BackupInfo, RecordBackupRequest};
use palyra_types::Feature;
use serde_json::{Value, json};

use super::offline;
use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::time::Moment;
use crate::shared::output::{clock, note, table};
use crate::shared::signals::interruptible;

/// The timeout for recording a backup in the cluster. It is short because the cluster may no longer exist.
const RECORDING: Duration = Duration::from_secs(10);
/// The number of 256 KiB chunks between two syncs.
const PIECES_PER_SYNC: usize = 64;
/// The placeholder shown as the location of a backup that was read from or written to a pipe.
const STREAM: &str = "(stream)";

fn refused(path: &Path, error: &Error) -> Failure {
    let (code, exit) = match error {
        Error::Io(error) => return Failure::file("read", path, error),
        Error::Future(_) => ("E9104", 5),
        _ => ("E9124", PROBLEMS),
    };
    let message = format!("{} {error}; {}", path.display(), error.next());
    offline::failure(Refusal {
        code: code.to_owned(),
        message,
        exit,
    })
}

/// Whether `path` is a pipe or a file descriptor rather than the place where the backup is stored.
fn is_stream(path: &Path) -> bool {
    let descriptors = ["-", "/dev/stdin", "/dev/stdout", "/dev/fd", "/proc/self/fd"];
    let is_pipe = path.metadata().is_ok_and(|found| found.file_type().is_fifo());
    is_pipe || descriptors.iter().any(|name| path.starts_with(name))
}

/// A backup's location as printed and as recorded in the cluster: its absolute path, or `(stream)`.
pub(super) fn location_of(path: &Path) -> String {
    if is_stream(path) {
        return STREAM.to_owned();
    }
    std::path::absolute(path)
        .as_deref()
        .unwrap_or(path)
        .display()
        .to_string()
}

pub(super) fn is_stdin(path: &Path) -> bool {
    path == "-" || path == "/dev/stdin"
}

/// Reads the header of a backup in a file or stream. Fails if both `path` and the key file `kek` are standard input.
pub(super) fn open(path: &Path, kek: Option<&Path>) -> Result<Reader<'static>> {
    if path.starts_with("s3:") {
        return Err(Failure::usage(
            "this command reads only local files",
            "download it first, for example with aws s3 cp or rclone copy",
        ));
    }
    if is_stdin(path) && (kek.is_some_and(is_stdin) || io::stdin().is_terminal()) {
        let next = "pipe the backup in, and give the key as a file";
        return Err(Failure::usage(
            "standard input must be a pipe with the backup and nothing else",
            next,
        ));
    }
    if path.is_dir() {
        return Err(Failure::usage(
            format!("{} is a directory", path.display()),
            "give the path of a backup file in it",
        ));
    }
    let opened = || {
        if is_stdin(path) {
            return Reader::new(io::stdin());
        }
        let file = File::open(path)?;
        let found = file.metadata()?;
        let reader = Reader::new(file)?;
        if found.is_file() && found.len() < reader.size() {
            return Err(Error::Damaged("it is cut off"));
        }
        Ok(reader)
    };
    let reader = opened().map_err(|error| refused(path, &error))?;
    if !reader.manifest().kind.is_state() {
        return Err(Failure::usage(
            format!("{} is a segment of the log or a copy of a blob", path.display()),
            "name a file that ends in .backup, or check all: palyra backup restore DIR --log DIR --kek FILE --dry-run",
        ));
    }
    Ok(reader)
}

pub(super) async fn save(global: &Global, path: &Path) -> Result {
    if path.starts_with("s3:") {
        return Err(Failure::usage(
            "this command writes only local files",
            "for a bucket: palyra backup schedule --help",
        ));
    }
    let is_backup = || File::open(path).is_ok_and(|file| Reader::new(file).is_ok());
    let streams = is_stream(path);
    let is_other = |found: std::fs::Metadata| !found.is_file() || (found.len() > 0 && !is_backup());
    if !streams && path.metadata().is_ok_and(is_other) {
        return Err(Failure::local(
            Class::Conflict,
            format!("{} exists and is not a backup", path.display()),
            "choose another file",
        ));
    }
    let session = global.open()?;
    let (found, rate) = match streams {
        true => save_to_stream(&session.client, path).await?,
        false => interruptible(Box::pin(save_to_file(&session.client, path))).await?,
    };
    found.record(&session.client, false).await;
    let next = match Feature::KekExport.is_in(found.manifest.feature_level) {
        true => "a restore needs the key too: palyra vault kek export --out kek.key",
        false => "a restore needs the key too: copy kek.key from a replica's data directory",
    };
    if streams {
        let place = place_text(found.manifest.index, found.manifest.taken_at_ms);
        note(&format!(
            "wrote {} at {rate}, taken {place}; {next}",
            size_text(found.size)
        ));
        if found.manifest.contents.blob_records > 0 {
            note(&format!(
                "the backup lacks {}",
                lacks_text(found.manifest.contents)
            ));
        }
    } else {
        found.show(global, json!({}), &[("rate", rate), ("next", next.to_owned())])?;
    }
    session.close().await;
    Ok(())
}

/// Streams a new backup to `write`, and returns its description and the transfer rate.
async fn receive(
    client: &Client,
    path: &Path,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(LocalBackup, String)> {
    let mut begun = None;
    let saving = client.save_backup(|piece| {
        if begun.is_none() {
            // The first chunk is the header.
            let reader = Reader::new(&piece.chunk[..]).map_err(|error| refused(path, &error))?;
            begun = Some((LocalBackup::at(path, &reader), Progress::new(piece.size)));
        }
        if let Some((_, progress)) = &mut begun {
            progress.add(piece.chunk.len());
        }
        write(&piece.chunk).map_err(|error| Failure::file("write", path, &error))
    });
    saving.await?;
    let (found, progress) = begun.ok_or_else(|| refused(path, &Error::Foreign))?;
    Ok((found, progress.rate()))
}

async fn save_to_stream(client: &Client, path: &Path) -> Result<(LocalBackup, String)> {
    let unwritten = |error| Failure::file("write", path, &error);
    let stream = match path == "-" || path == "/dev/stdout" {
        true => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        false => File::options().append(true).open(path),
    };
    let mut stream = stream.map_err(unwritten)?;
    if stream.is_terminal() {
        return Err(Failure::usage(
            "a backup cannot be written to a terminal",
            "redirect the output, or give a file name",
        ));
    }
    let saved = receive(client, path, |bytes| stream.write_all(bytes)).await?;
    if stream.metadata().is_ok_and(|found| found.is_file()) {
        stream.sync_all().map_err(unwritten)?;
    }
    Ok(saved)
}

async fn save_to_file(client: &Client, path: &Path) -> Result<(LocalBackup, String)> {
    let unwritten = |error| Failure::file("write", path, &error);
    let new = Replacement::begin(path, Mode::Secret, Folder::Any).map_err(unwritten)?;
    // Sync in the background during the download, so that the final sync is short.
    let (written, unsynced) = std::sync::mpsc::sync_channel(1);
    let file = new.file().try_clone().map_err(unwritten)?;
    let syncing = std::thread::spawn(move || {
        unsynced
            .iter()
            .step_by(PIECES_PER_SYNC)
            .try_for_each(|()| file.sync_data())
    });
    let saved = receive(client, path, |bytes| {
        let _ = written.try_send(());
        new.file().write_all(bytes)
    })
    .await?;
    drop(written);
    syncing
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        .map_err(unwritten)?;
    new.commit().map_err(unwritten)?;
    Ok(saved)
}

pub(super) fn inspect(global: &Global, path: &Path) -> Result {
    let reader = open(path, None)?;
    let found = LocalBackup::at(path, &reader);
    if is_stream(path) {
        // A stream's length is known only after reading all of it.
        let length = io::copy(&mut reader.into_bytes().take(found.size), &mut io::sink());
        if length.map_err(|error| Failure::file("read", path, &error))? < found.size {
            return Err(refused(path, &Error::Damaged("it is cut off")));
        }
    }
    found.show(global, json!({}), &[])
}

pub(super) async fn verify(global: &Global, path: &Path, kek: Option<&Path>) -> Result {
    let reader = open(path, kek)?;
    let found = LocalBackup::at(path, &reader);
    let session = global.open().ok();
    let trust = session
        .as_ref()
        .and_then(|session| session.stored().ok()?.credential.trust().ok());
    let root =
        palyra_pki::layout::certificates_from_pem(&found.manifest.root).and_then(|mut roots| roots.pop());
    let is_trusted = trust
        .zip(root)
        .is_some_and(|(trust, root)| trust.roots().iter().any(|known| **known == root));
    if let Some(kek) = kek {
        offline::restore(
            path,
            Some(reader),
            offline::read_kek(kek)?,
            Target::for_trial(),
            Sources::default(),
        )?;
        if let Some(session) = &session {
            found.record(&session.client, true).await;
        }
    } else {
        let mut progress = Progress::new(found.size);
        reader
            .verify(&mut |bytes| progress.add(bytes))
            .map_err(|error| refused(path, &error))?;
    }
    let signature = match is_trusted {
        true => "valid, signed under a root of this context",
        false => "valid, but signed under a root CA that this context does not know",
    };
    let trial = if kek.is_some() {
        "passed"
    } else {
        "skipped: it needs --kek FILE"
    };
    let verdict = json!({ "intact": true, "trusted_root": is_trusted, "tried": kek.is_some() });
    found.show(
        global,
        verdict,
        &[
            ("signature", signature.to_owned()),
            ("trial restore", trial.to_owned()),
        ],
    )
}

/// A backup on this machine.
struct LocalBackup {
    location: String,
    manifest: Manifest,
    size: u64,
}

impl LocalBackup {
    fn at(path: &Path, reader: &Reader<'_>) -> LocalBackup {
        LocalBackup {
            location: location_of(path),
            manifest: reader.manifest().clone(),
            size: reader.size(),
        }
    }

    /// Records the backup in the cluster. A failure is only a warning, because the file is valid anyway.
    async fn record(&self, client: &Client, tried: bool) {
        let backup = BackupInfo {
            index: self.manifest.index,
            taken_at_ms: self.manifest.taken_at_ms,
            location: self.location.clone(),
            size: self.size,
        };
        let request = RecordBackupRequest {
            request_id: String::new(),
            cluster_id: self.manifest.cluster_id.clone(),
            backup: Some(backup),
            tried,
        };
        match tokio::time::timeout(RECORDING, client.record_backup(request)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => note(&format!(
                "could not record this in the cluster: {}",
                error.message
            )),
            Err(_) => note("could not record this in the cluster: it does not respond"),
        }
    }

    fn show(&self, global: &Global, mut item: Value, more: &[(&str, String)]) -> Result {
        let (it, format) = (&self.manifest, palyra_backup::FORMAT);
        let known = json!({
            "file": self.location, "size": self.size, "format": format, "cluster_id": it.cluster_id,
            "index": it.index, "taken_at": Moment(it.taken_at_ms), "state_hash": it.state_hash,
            "feature_level": it.feature_level, "version": it.version, "kek_id": it.kek_id, "contents": it.contents,
        });
        if let (Value::Object(item), Value::Object(known)) = (&mut item, known) {
            item.extend(known);
        }
        let facts = [
            ("file", format!("{} ({})", self.location, size_text(self.size))),
            ("cluster", it.cluster_id.clone()),
            ("taken", place_text(it.index, it.taken_at_ms)),
            ("state hash", it.state_hash.clone()),
            (
                "format",
                format!(
                    "{format}, feature level {}, by palyrad {}",
                    it.feature_level, it.version
                ),
            ),
            ("key", it.kek_id.clone()),
            ("holds", contents_text(it.contents)),
            ("lacks", lacks_text(it.contents)),
        ];
        global.out().plain(&item, &table::facts(&[&facts, more].concat()))
    }
}

pub(super) fn place_text(index: u64, at_ms: u64) -> String {
    let at = Moment(at_ms);
    format!(
        "{} ({}), index {index}",
        clock::rfc3339(at).unwrap_or_default(),
        at.to_text(wall_ms())
    )
}

/// Says that a backup has no bytes of blobs. Empty if the state has no blobs.
fn lacks_text(contents: Contents) -> String {
    match contents.blob_records {
        0 => String::new(),
        count => format!(
            "the bytes of {}: also copy a replica's blob directory (DATA_DIR/blobs)",
            blobs_text(count, contents.blob_bytes)
        ),
    }
}

pub(super) fn blobs_text(count: u64, bytes: u64) -> String {
    let noun = if count == 1 { "blob" } else { "blobs" };
    format!("{count} {noun} ({})", palyra_state::blobs::size_text(bytes))
}

pub(super) fn contents_text(contents: Contents) -> String {
    let Contents {
        devices,
        revoked_devices,
        operators,
        secrets,
        jobs,
        journal_rows,
        ..
    } = contents;
    format!(
        "devices {devices}, revoked {revoked_devices}, operators {operators}, secrets {secrets}, jobs {jobs}, \
         journal rows {journal_rows}"
    )
}

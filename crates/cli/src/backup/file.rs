//! `palyra backup save`, `inspect` and `verify`.
//!
//! Invariant: a backup gets its name, and the cluster hears of it, only when it is whole and synced.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use palyra_backup::offline::{Refusal, Request, Restored, Target};
use palyra_backup::{Contents, Error, Manifest, Progress, Reader, size_text};
use palyra_client::{Class, Client, wall_ms};
use palyra_host::files::{Folder, Mode, Replacement};
use palyra_proto::backup::v1::{BackupInfo, RecordBackupRequest};
use serde_json::{Value, json};

use super::offline;
use crate::failure::{Failure, PROBLEMS, Result};
use crate::output::time::Moment;
use crate::output::{clock, note, table};
use crate::session::Global;

/// How long the cluster gets to record a backup. It may be the cluster that was lost.
const RECORDING: Duration = Duration::from_secs(10);
/// Pieces of 256 KiB between two syncs.
const PIECES_PER_SYNC: usize = 64;

fn refused(path: &Path, error: &Error) -> Failure {
    let (code, exit) = match error {
        Error::Io(error) => return Failure::file("read", path, error),
        Error::Future(_) => ("E9104", 5),
        _ => ("E9124", PROBLEMS),
    };
    let message = format!("{} {error}; {}", path.display(), error.next());
    Refusal {
        code: code.to_owned(),
        message,
        exit,
    }
    .into()
}

pub(super) fn open(path: &Path) -> Result<Reader<'static>> {
    if path.starts_with("s3:") {
        return Err(Failure::usage(
            "this command reads a file",
            "fetch it first, as with aws s3 cp or rclone copy",
        ));
    }
    let opened = || {
        let file = File::open(path)?;
        let found = file.metadata()?;
        if !found.is_file() {
            return Err(Error::Foreign);
        }
        let reader = Reader::new(file)?;
        if found.len() < reader.size() {
            return Err(Error::Damaged("it is cut off"));
        }
        Ok(reader)
    };
    opened().map_err(|error| refused(path, &error))
}

pub(super) async fn save(global: &Global, path: &Path) -> Result {
    if path.starts_with("s3:") || path == Path::new("-") {
        return Err(Failure::usage(
            "this command writes a file",
            "for a bucket: palyra backup schedule --help",
        ));
    }
    let is_backup = || File::open(path).is_ok_and(|file| Reader::new(file).is_ok());
    if path
        .metadata()
        .is_ok_and(|found| !found.is_file() || (found.len() > 0 && !is_backup()))
    {
        return Err(Failure::local(
            Class::Conflict,
            format!("{} exists, and is no backup", path.display()),
            "name another file",
        ));
    }
    let session = global.open()?;
    let unwritten = |error| Failure::file("write", path, &error);
    let new = Replacement::begin(path, Mode::Secret, Folder::Any).map_err(unwritten)?;
    let mut progress = None;
    // The disk writes while the network reads, so that the last sync has little left.
    let (written, unsynced) = std::sync::mpsc::sync_channel(1);
    let file = new.file().try_clone().map_err(unwritten)?;
    let syncing = std::thread::spawn(move || {
        unsynced
            .iter()
            .step_by(PIECES_PER_SYNC)
            .try_for_each(|()| file.sync_data())
    });
    let saving = session.client.save_backup(|piece| {
        progress
            .get_or_insert_with(|| Progress::new(piece.size))
            .add(piece.chunk.len());
        let _ = written.try_send(());
        new.file().write_all(&piece.chunk).map_err(unwritten)
    });
    tokio::select! {
        saved = saving => saved?,
        // The temporary file goes with the return.
        _ = tokio::signal::ctrl_c() => return Err(Failure::Silent(130)),
    }
    drop(written);
    syncing
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        .map_err(unwritten)?;
    new.commit().map_err(unwritten)?;
    let rate = progress.map(|progress| progress.rate()).unwrap_or_default();
    let found = Found::at(path, &open(path)?);
    found.record(&session.client, false).await;
    let next = "a restore needs the key too: palyra vault kek export --out kek.key";
    found.show(global, json!({}), &[("rate", rate), ("next", next.to_owned())])?;
    session.close().await;
    Ok(())
}

pub(super) fn inspect(global: &Global, path: &Path) -> Result {
    Found::at(path, &open(path)?).show(global, json!({}), &[])
}

pub(super) async fn verify(global: &Global, path: &Path, kek: Option<&Path>) -> Result {
    let reader = open(path)?;
    let found = Found::at(path, &reader);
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
        offline::ask::<Restored>(&Request::Restore {
            file: path.to_owned(),
            kek: offline::read_kek(kek)?,
            target: Target::default(),
        })?;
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
        true => "holds, by a root of this context",
        false => "holds, by a root that this context does not know",
    };
    let trial = if kek.is_some() {
        "passed"
    } else {
        "not made: it needs --kek FILE"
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
struct Found {
    location: String,
    manifest: Manifest,
    size: u64,
}

impl Found {
    fn at(path: &Path, reader: &Reader<'_>) -> Found {
        let location = std::path::absolute(path)
            .unwrap_or_else(|_| path.to_owned())
            .display()
            .to_string();
        Found {
            location,
            manifest: reader.manifest().clone(),
            size: reader.size(),
        }
    }

    /// Tells the cluster. The file is as good without that.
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
            Ok(Err(error)) => note(&format!("the cluster has not recorded this: {}", error.message)),
            Err(_) => note("the cluster has not recorded this: it does not answer"),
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
        ];
        global.out().plain(&item, &table::facts(&[&facts, more].concat()))
    }
}

pub(super) fn place_text(index: u64, at_ms: u64) -> String {
    let at = Moment(at_ms);
    format!(
        "{} ({}), index {index}",
        clock::rfc3339(at).unwrap_or_default(),
        at.told(wall_ms())
    )
}

pub(super) fn contents_text(contents: Contents) -> String {
    let Contents {
        devices,
        revoked_devices,
        operators,
        secrets,
        jobs,
        journal_rows,
    } = contents;
    format!(
        "devices {devices}, revoked {revoked_devices}, operators {operators}, secrets {secrets}, jobs {jobs}, \
         journal rows {journal_rows}"
    )
}

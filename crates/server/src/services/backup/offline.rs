//! `palyrad offline`: the part of `palyra backup restore` and `palyra cluster recover` that needs the database. It
//! also runs `--kek-command` for `palyra`, so that the command behaves as it will at a start.

use std::io::{self, BufRead as _};
use std::path::{Path, PathBuf};

use nix::sys::signal::{SigSet, Signal};
use palyra_backup::offline::{KekOutput, Replay, Request, Restored, Sources, StoredBackup, Target};
use palyra_backup::{Progress, Reader};
use palyra_pki::{Keyring, layout};
use serde_json::{Value, json};

use super::copy::{self, Database, Scratch};
use super::found::{Founded, NewDataDir};
use super::source::Source;
use super::{blobs, recovery, replay};
use crate::base::exit::{Code, Failure};
use crate::data_dir::kek::first_start;

/// Reads a request from standard input, and prints the response or error as JSON.
pub(crate) fn answer() -> Result<(), Failure> {
    let mut line = zeroize::Zeroizing::new(String::new());
    let _ = io::stdin().lock().read_line(&mut line);
    let request = serde_json::from_str(&line).map_err(|_| {
        Failure::new(
            Code::Usage,
            "palyra and palyrad are from different releases; install both from the same release",
        )
    });
    let answer = request.and_then(carry_out).map_err(Failure::into_refusal);
    Ok(serde_json::to_writer(io::stdout(), &answer).map_err(anyhow::Error::from)?)
}

fn carry_out(request: Request) -> Result<Value, Failure> {
    if matches!(request, Request::Restore { .. }) {
        // On a signal, `palyra` dies and our standard input closes. Block the signals before any thread starts, so that
        // this process sees a truncated backup or a new parent, fails, and removes the files that it unpacked.
        let _ = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]).thread_block();
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)?;
    let _entered = runtime.enter();
    Ok(match request {
        Request::Survey(folders) => json!(recovery::survey(&folders)?),
        Request::Recover(survey, target, kek, sources) => {
            let given = kek.as_deref().map(ring_of).transpose()?.unwrap_or_default();
            json!(recovery::recover(&survey, &target, given, &sources)?)
        }
        Request::KekCommand { line, dir } => {
            let fetched = first_start::fetch(&line, &dir)?;
            json!(KekOutput {
                command: fetched.command,
                keys: fetched.ring.to_text().to_string(),
            })
        }
        Request::Restore {
            file,
            kek,
            target,
            sources,
        } => json!(restore(file, &ring_of(&kek)?, target, &sources)?),
    })
}

fn ring_of(text: &str) -> Result<Keyring, Failure> {
    Keyring::from_text(text).map_err(|error| Failure::new(Code::Usage, error))
}

fn source(file: &Path) -> String {
    format!("backup {}", file.file_name().unwrap_or_default().display())
}

/// Restores a backup. A dry run does the same in a temporary directory, and also verifies the journal.
fn restore(file: PathBuf, ring: &Keyring, target: Target, sources: &Sources) -> Result<Restored, Failure> {
    if let Some(dir) = target.data_dir.clone() {
        let data_dir = NewDataDir::make(&dir)?;
        return data_dir.complete(restore_in(&dir, file, ring, target, sources)?);
    }
    let scratch = Scratch::within(&std::env::temp_dir())?;
    Ok(Restored {
        cluster_id: String::new(),
        credential: String::new(),
        ..restore_in(&scratch.0, file, ring, target, sources)?.report
    })
}

fn restore_in(
    dir: &Path,
    file: PathBuf,
    ring: &Keyring,
    mut target: Target,
    sources: &Sources,
) -> Result<Founded, Failure> {
    let is_dry_run = target.data_dir.is_none();
    let (file, reader) = open_backup(file, sources, dir)?;
    if sources
        .until_ms
        .is_some_and(|until| until < reader.manifest().taken_at_ms)
    {
        let message = format!(
            "{} was taken after the time of --until; name an older backup, or the directory or bucket of all",
            file.display()
        );
        return Err(Failure::new(Code::Precondition, message));
    }
    let size = reader.size();
    let mut progress = Progress::new(size);
    let db = dir.join(layout::DB);
    let (database, manifest) = Database::unpack(&file, reader, ring, &db, &mut |bytes| progress.add(bytes))?;
    drop(progress);
    let replay = replay_log(&database, ring, sources, dir, is_dry_run)?;
    target.hold |=
        sources.until_ms.is_some() || replay.as_ref().is_some_and(|replay| replay.problem.is_some());
    if is_dry_run {
        database.verify_journal()?;
    }
    let mut found = blobs::Found::default();
    if let Some(location) = &sources.blobs {
        let source = Source::at(location, &sources.s3)?;
        found.take_from_store(&database.view()?, &source, ring, dir, !is_dry_run)?;
    }
    let ignored_archive = replay::log_schedule(&database)?.filter(|_| replay.is_none());
    let restored = palyra_state::backup::Backup {
        index: manifest.index,
        taken_at: manifest.taken_at_ms,
        location: file.display().to_string().replace(char::is_control, " "),
        size,
    };
    let mut founded = Founded::on(database, ring, &target, None, source(&file), Some(restored))?;
    let report = &mut founded.report;
    if report.last_index == manifest.index {
        report.last_at_ms = manifest.taken_at_ms;
    }
    report.replay = replay;
    if let Some(schedule) = ignored_archive {
        report.notes.push(format!(
            "this cluster archived its log: to keep the later changes, restore with --log {}",
            schedule.target
        ));
    }
    found.add_to(report);
    Ok(founded)
}

/// Opens the backup in a store or on standard input, and returns its location too.
fn open_backup(
    file: PathBuf,
    sources: &Sources,
    scratch: &Path,
) -> Result<(PathBuf, Reader<'static>), Failure> {
    let Some(StoredBackup { store, name }) = &sources.backup else {
        let reader = Reader::new(io::stdin().lock()).map_err(|error| copy::refused(&file, &error))?;
        return Ok((file, reader));
    };
    let source = Source::at(store, &sources.s3)?;
    let name = match name {
        Some(name) => name.clone(),
        None => source.newest_backup(sources.until_ms)?,
    };
    Ok((source.location_of(&name), source.open(&name, scratch)?))
}

fn replay_log(
    database: &Database,
    ring: &Keyring,
    sources: &Sources,
    dir: &Path,
    is_dry_run: bool,
) -> Result<Option<Replay>, Failure> {
    let Some(location) = &sources.log else {
        return Ok(None);
    };
    let source = Source::at(location, &sources.s3)?;
    let mut replay = match sources.until_ms {
        Some(until_ms) => replay::replay_until(database, &source, ring, until_ms, dir)?,
        None => replay::replay(database, &source, ring, None)?,
    };
    if replay.store_index < replay.from_index {
        replay.problem.get_or_insert(replay::outdated(replay.store_index));
    }
    if replay.stopped_early {
        replay.audit_export = (!is_dry_run).then(|| dir.join(replay::LATER_AUDIT));
    }
    Ok(Some(replay))
}

/// Tests a backup: restores it under `scratch`, verifies all its data, and removes the copy.
pub(super) fn trial(file: &Path, reader: Reader<'_>, ring: &Keyring, scratch: &Path) -> Result<(), Failure> {
    let scratch = Scratch::within(scratch)?;
    let (database, _) = Database::unpack(file, reader, ring, &scratch.0, &mut |_| {})?;
    database.verify_journal()?;
    Founded::on(database, ring, &Target::for_trial(), None, source(file), None).map(drop)
}

//! `palyrad offline`: the part of `palyra backup restore` and `palyra cluster recover` that needs the database. It
//! also runs `--kek-command` for `palyra`, so that the command behaves as it will at a start.

use std::io::{self, BufRead as _};
use std::path::Path;

use nix::sys::signal::{SigSet, Signal};
use palyra_backup::offline::{KekOutput, Request, Restored, Target};
use palyra_backup::{Progress, Reader};
use palyra_pki::{Keyring, layout};
use serde_json::{Value, json};

use super::copy::{self, Database, Scratch};
use super::found::{Founded, NewDataDir};
use super::recovery;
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
    Ok(match request {
        Request::Survey(folders) => json!(recovery::survey(&folders)?),
        Request::Recover(survey, target, kek) => {
            let given = kek.as_deref().map(ring_of).transpose()?.unwrap_or_default();
            json!(recovery::recover(&survey, &target, given)?)
        }
        Request::KekCommand { line, dir } => {
            let fetched = first_start::fetch(&line, &dir)?;
            json!(KekOutput {
                command: fetched.command,
                keys: fetched.ring.to_text().to_string(),
            })
        }
        Request::Restore { file, kek, target } => {
            let ring = ring_of(&kek)?;
            // On a signal, `palyra` dies and our standard input closes. Block the signals here, so that this process
            // sees a truncated backup, fails, and removes the files that it unpacked.
            let _ = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]).thread_block();
            let reader = Reader::new(io::stdin().lock()).map_err(|error| copy::refused(&file, &error))?;
            let mut progress = Progress::new(reader.size());
            let read = &mut |bytes| progress.add(bytes);
            json!(match &target.data_dir {
                Some(dir) => restore(&file, reader, &ring, &target, dir, read)?,
                None => trial(&file, reader, &ring, &target, &std::env::temp_dir(), read)?,
            })
        }
    })
}

fn ring_of(text: &str) -> Result<Keyring, Failure> {
    Keyring::from_text(text).map_err(|error| Failure::new(Code::Usage, error))
}

fn source(file: &Path) -> String {
    format!("backup {}", file.file_name().unwrap_or_default().display())
}

fn restore(
    file: &Path,
    reader: Reader<'_>,
    ring: &Keyring,
    target: &Target,
    dir: &Path,
    read: &mut dyn FnMut(usize),
) -> Result<Restored, Failure> {
    let (folder, size) = (NewDataDir::make(dir)?, reader.size());
    let (database, manifest) = Database::unpack(file, reader, ring, &dir.join(layout::DB), read)?;
    let restored = palyra_state::backup::Backup {
        index: manifest.index,
        taken_at: manifest.taken_at_ms,
        location: file.display().to_string().replace(char::is_control, " "),
        size,
    };
    let founded = Founded::on(database, ring, target, None, source(file), Some(restored))?;
    Ok(Restored {
        last_at_ms: manifest.taken_at_ms,
        ..folder.complete(founded)?
    })
}

/// Tests a backup: restores it under `scratch`, verifies all its data, and removes the copy.
pub(super) fn trial(
    file: &Path,
    reader: Reader<'_>,
    ring: &Keyring,
    target: &Target,
    scratch: &Path,
    read: &mut dyn FnMut(usize),
) -> Result<Restored, Failure> {
    let scratch = Scratch::within(scratch)?;
    let (database, manifest) = Database::unpack(file, reader, ring, &scratch.0, read)?;
    database.verify_journal()?;
    Ok(Restored {
        cluster_id: String::new(),
        last_at_ms: manifest.taken_at_ms,
        credential: String::new(),
        ..Founded::on(database, ring, target, None, source(file), None)?.report
    })
}

//! Runs `palyrad offline` for operations that need the database library, which is not linked into the CLI.

use std::io::{self, BufReader, Read, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use palyra_backup::Reader;
use palyra_backup::offline::{KekOutput, Refusal, Request, Restored, Sources, Target};
use palyra_client::Class;
use palyra_pki::Keyring;
use serde::de::DeserializeOwned;

use crate::shared::failure::{Failure, Result};

/// The most bytes read from a key file. One key is 79 bytes.
const KEY_FILE_MAX: u64 = 16 * 1024;

/// The size of each write to the pipe, equal to the pipe's capacity.
const PIPE: usize = 64 * 1024;

/// Restores the backup that `reader` has opened at `path`, either for real or as a trial. `kek` is the text of a key
/// file. Without a reader, `sources` names the backup.
pub(super) fn restore(
    path: &Path,
    reader: Option<Reader<'_>>,
    kek: String,
    target: Target,
    sources: Sources,
) -> Result<Restored> {
    let request = Request::Restore {
        file: super::file::location_of(path).into(),
        kek,
        target,
        sources,
    };
    match reader {
        Some(reader) => ask_with(&request, path, reader.into_bytes()),
        None => ask(&request),
    }
}

/// Has `palyrad` run the value of `--kek-command` in the future data directory `dir`.
pub(crate) fn run_kek_command(line: &str, dir: &Path) -> Result<KekOutput> {
    ask(&Request::KekCommand {
        line: line.to_owned(),
        dir: dir.to_owned(),
    })
}

pub(super) fn ask<T: DeserializeOwned>(request: &Request) -> Result<T> {
    ask_with(request, Path::new(""), io::empty())
}

/// Runs `palyrad` (from this program's directory, or else from `PATH`) and sends it the request followed by `backup`.
/// Keys are passed only through pipes.
fn ask_with<T: DeserializeOwned>(request: &Request, path: &Path, backup: impl Read) -> Result<T> {
    crate::shared::preflight::forbid_core_dumps();
    let beside = std::env::current_exe()
        .ok()
        .map(|own| own.with_file_name("palyrad"));
    let program = beside
        .filter(|path| path.exists())
        .unwrap_or_else(|| "palyrad".into());
    let failed = |cause: &dyn std::fmt::Display| {
        let message = format!("this command needs {}, which failed: {cause}", program.display());
        Failure::local(
            Class::Precondition,
            message,
            "run it on a machine that has palyrad of the same release",
        )
    };
    let request =
        serde_json::to_vec(request).map_err(|error| Failure::usage(error, "rename the file or directory"))?;
    let mut command = Command::new(&program);
    // Remove `PALYRAD_*` variables: they are meant for one replica, but would apply to every data directory here.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PALYRAD_"))
    {
        command.env_remove(name);
    }
    let mut child = command
        .arg("offline")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| failed(&error))?;
    let sent = child.stdin.take().map(|mut stdin| {
        stdin.write_all(&request)?;
        stdin.write_all(b"\n")?;
        io::copy(&mut BufReader::with_capacity(PIPE, backup), &mut stdin)
    });
    let ended = child.wait_with_output().map_err(|error| failed(&error))?;
    // Ignore a broken pipe: `palyrad` exited early, and its response explains why. Report other errors here, because
    // `palyrad` would wrongly describe an intact backup as truncated.
    if let Some(Err(error)) = sent
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        return Err(Failure::file("read", path, &error));
    }
    let answer: std::result::Result<T, Refusal> =
        serde_json::from_slice(&ended.stdout).map_err(|_| failed(&ended.status))?;
    answer.map_err(failure)
}

/// Converts a refusal, whose message ends with the next step.
pub(super) fn failure(refusal: Refusal) -> Failure {
    let (message, next) = refusal
        .message
        .rsplit_once("; ")
        .unwrap_or((&refusal.message, ""));
    // Exit code 75 is reserved for service supervisors.
    let exit = if refusal.exit == 75 { 7 } else { refusal.exit };
    Failure::coded(refusal.code, message.to_owned(), next.to_owned(), exit)
}

/// The text of several key files, as one.
pub(super) fn read_keks(paths: &[std::path::PathBuf]) -> Result<String> {
    let texts: Result<Vec<String>> = paths.iter().map(|path| read_kek(path)).collect();
    Ok(texts?.join("\n"))
}

/// The text of a key file.
pub(super) fn read_kek(path: &Path) -> Result<String> {
    crate::shared::preflight::forbid_core_dumps();
    let text = palyra_host::text::read_argument(path, KEY_FILE_MAX)
        .map_err(|error| Failure::file("read", path, &error))?;
    let next = "give a replica's kek.key, or the file from palyra vault kek export --out FILE";
    Keyring::from_text(&text)
        .map_err(|error| Failure::usage(format!("{} is {error}", path.display()), next))?;
    Ok(text)
}

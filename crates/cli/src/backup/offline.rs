//! Asks `palyrad` for what needs the database, which this program is built without.

use std::io::{self, BufReader, Read, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use palyra_backup::Reader;
use palyra_backup::offline::{Refusal, Request, Restored, Target};
use palyra_client::Class;
use palyra_pki::Keyring;
use serde::de::DeserializeOwned;

use crate::failure::{Failure, Result};

/// Bytes of a key file that are read; a key takes 79.
const KEY_FILE_MAX: u64 = 16 * 1024;

/// Bytes of a backup in one write to the pipe, which holds as many.
const PIPE: usize = 64 * 1024;

/// Restores the backup that `reader` has opened at `path`, for good or on trial.
pub(super) fn restore(path: &Path, reader: Reader<'_>, kek: &Path, target: Target) -> Result<Restored> {
    let request = Request::Restore {
        file: super::file::location_of(path).into(),
        kek: read_kek(kek)?,
        target,
    };
    ask_with(&request, path, reader.into_bytes())
}

pub(super) fn ask<T: DeserializeOwned>(request: &Request) -> Result<T> {
    ask_with(request, Path::new(""), io::empty())
}

/// Runs the `palyrad` beside this program, or else the one in `PATH`, and sends it `backup` after the request. Keys
/// travel in pipes only.
fn ask_with<T: DeserializeOwned>(request: &Request, path: &Path, backup: impl Read) -> Result<T> {
    crate::secret::forbid_core_dumps();
    let beside = std::env::current_exe()
        .ok()
        .map(|own| own.with_file_name("palyrad"));
    let program = beside
        .filter(|path| path.exists())
        .unwrap_or_else(|| "palyrad".into());
    let failed = |cause: &dyn std::fmt::Display| {
        let message = format!(
            "this command needs {}, which gave no answer: {cause}",
            program.display()
        );
        Failure::local(
            Class::Precondition,
            message,
            "run it on a machine that has palyrad of the same release",
        )
    };
    let request =
        serde_json::to_vec(request).map_err(|error| Failure::usage(error, "rename the file or folder"))?;
    let mut command = Command::new(&program);
    // The environment overrides the keys of one replica, and would hold for every folder here.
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
    // A broken pipe means that the program has ended early, and its answer says why. After any other error it would
    // call a sound backup cut off.
    if let Some(Err(error)) = sent
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        return Err(Failure::file("read", path, &error));
    }
    let answer: std::result::Result<T, Refusal> =
        serde_json::from_slice(&ended.stdout).map_err(|_| failed(&ended.status))?;
    Ok(answer?)
}

/// The text of a key file.
pub(super) fn read_kek(path: &Path) -> Result<String> {
    crate::secret::forbid_core_dumps();
    let text = palyra_host::text::read_argument(path, KEY_FILE_MAX)
        .map_err(|error| Failure::file("read", path, &error))?;
    let next = "give kek.key of a replica, or the file of palyra vault kek export --out FILE";
    Keyring::from_text(&text)
        .map_err(|error| Failure::usage(format!("{} is {error}", path.display()), next))?;
    Ok(text)
}

//! Asks `palyrad` for what needs the database, which this program is built without.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use palyra_backup::offline::{Refusal, Request};
use palyra_client::Class;
use palyra_pki::Keyring;
use serde::de::DeserializeOwned;

use crate::failure::{Failure, Result};

/// Bytes of a key file that are read; a key takes 79.
const KEY_FILE_MAX: u64 = 16 * 1024;

/// Runs the `palyrad` beside this program, or else the one in `PATH`. Keys travel in pipes only.
pub(super) fn ask<T: DeserializeOwned>(request: &Request) -> Result<T> {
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
    // A program that takes no request gives no answer, which is told below.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(&request));
    let ended = child.wait_with_output().map_err(|error| failed(&error))?;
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

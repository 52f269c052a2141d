//! The option `--kek-command` of `cluster init`, `join` and `backup restore`.
//!
//! [`fetch`] runs the command as a start will, so that a mistake shows before anything is created. It leaves no
//! directory behind, and the keys stay in memory.

use std::fs;
use std::path::Path;

use palyra_pki::Keyring;

use super::command;
use crate::base::exit::{Code, Failure};
use crate::data_dir::files;

/// A command that has printed keys.
pub(crate) struct Fetched {
    /// The value for `kek.command`.
    pub(crate) command: Vec<String>,
    /// The keys that it printed.
    pub(crate) ring: Keyring,
}

/// Runs the command that the user typed as `line`, in the future data directory `dir`.
pub(crate) fn fetch(line: &str, dir: &Path) -> Result<Fetched, Failure> {
    let command = words(line)?;
    let dir = std::path::absolute(dir)
        .map_err(|error| Failure::new(Code::Usage, format!("--data-dir: {error}")))?;
    // A relative path in the command, such as `../fetch-key`, resolves only while the directory exists.
    let missing: Vec<&Path> = dir.ancestors().take_while(|path| !path.exists()).collect();
    let made = match missing.is_empty() {
        true => Ok(()),
        false => files::make_private_dir(&dir),
    };
    let printed = made.map(|()| command::run(&command, &dir, command::TIMEOUT));
    for path in missing {
        // This fails on a directory that is not empty, and so cannot destroy what another process has put there.
        let _ = fs::remove_dir(path);
    }
    let ring = printed?.map_err(|error| {
        let failure = Failure::from(error);
        let message = format!(
            "{}; nothing was changed; make --kek-command print a key file when it runs in {}, and repeat this \
             command (docs/guides/vault.md#the-kek-from-a-command shows how to generate a key)",
            failure.cause(),
            dir.display()
        );
        Failure::new(failure.code(), message)
    })?;
    Ok(Fetched { command, ring })
}

/// Converts a typed command to a program and its arguments. A TOML list is taken as it is, plain words are split at
/// spaces, and anything else is left to a shell, so that quotes, pipes and variables mean what the user expects.
fn words(line: &str) -> Result<Vec<String>, Failure> {
    let line = line.trim();
    let refuse = |cause: &str| {
        let next = "give a command line in quotes, such as --kek-command 'fetch-key palyra'";
        Failure::new(Code::Usage, format!("--kek-command {cause}; {next}"))
    };
    let words: Vec<String> = if line.starts_with('[') && line.ends_with(']') {
        let list = line.parse::<toml::Value>().and_then(toml::Value::try_into);
        list.map_err(|_| refuse("is not a list of quoted words"))?
    } else if needs_shell(line) {
        ["sh", "-c", line].map(str::to_owned).into()
    } else {
        line.split_whitespace().map(str::to_owned).collect()
    };
    if words.first().is_none_or(String::is_empty) {
        return Err(refuse("is empty"));
    }
    Ok(words)
}

fn needs_shell(line: &str) -> bool {
    let is_plain = |character: char| character.is_alphanumeric() || " -_./:,@%+=".contains(character);
    let sets_variable = line.split(' ').next().is_some_and(|first| first.contains('='));
    sets_variable || !line.chars().all(is_plain)
}

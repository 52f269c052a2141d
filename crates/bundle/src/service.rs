//! [`Service`]: a program of a bundle that systemd keeps running.
//!
//! Invariant: no text of a valid service has a control character. Root writes this text into a unit file, although its
//! signer may not act as root.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::names::is_word;
use crate::{Archive, FileEntry, Mode};

/// The most services in one bundle.
const SERVICES_MAX: usize = 8;
/// The most bytes of text in one service.
const TEXT_MAX: usize = 16 << 10;

/// A `[[service]]` entry, in `bundle.toml` and in the manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// The name, which is unique in the bundle.
    pub name: String,
    /// A file of the bundle such as `./serve`, an absolute path, or a name to look up in the usual `PATH`.
    pub program: String,
    /// The arguments.
    #[serde(default)]
    pub args: Vec<String>,
    /// The environment variables.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The groups of the machine that the service's user gets. They need signers who may act as root.
    #[serde(default)]
    pub groups: Vec<String>,
    /// The paths that the program never executes, so that `file.put` may write them.
    #[serde(default)]
    pub data_paths: Vec<String>,
    /// The names of the files that the service finds in `$CREDENTIALS_DIRECTORY`. The vault has their values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

impl Service {
    /// The program's path in the bundle; `None` if it is a program of the machine.
    #[must_use]
    pub fn own_program(&self) -> Option<&str> {
        let is_own = self.program.contains('/') && !self.program.starts_with('/');
        is_own.then(|| self.program.trim_start_matches("./"))
    }

    fn validate(&self, archives: &[Archive]) -> Result<(), String> {
        let is_variable = |name: &String| {
            name.starts_with(|it: char| !it.is_ascii_digit())
                && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
                && !name.starts_with("PALYRA_")
        };
        let texts = || {
            let lists = self.args.iter().chain(&self.groups).chain(&self.data_paths);
            lists
                .chain(self.env.keys())
                .chain(self.env.values())
                .chain([&self.program])
        };
        let lacks = |path: &str| {
            let is_plain = |it: &FileEntry| it.path == path && it.mode == Mode::Plain;
            archives
                .iter()
                .find(|it| it.paths().all(|other| other != path) || it.files.iter().any(is_plain))
        };
        if !is_word(&self.name) || !self.groups.iter().all(|it| is_word(it)) {
            Err("its name and groups must have only a-z 0-9 _ -, and start with a letter".to_owned())
        } else if texts().any(|it| it.contains(char::is_control)) {
            Err("it has a line break or another control character; put a script into a file".to_owned())
        } else if texts().map(|it| it.len() + 1).sum::<usize>() > TEXT_MAX {
            Err(format!("it has more than {TEXT_MAX} bytes"))
        } else if let Some(name) = self.env.keys().find(|it| !is_variable(it)) {
            Err(format!(
                "{name:?} in `env` is not the name of a variable, or starts with PALYRA_"
            ))
        } else if self.program.is_empty() || self.program.contains(['$', '\'', '"', '\\']) {
            Err("`program` must be a path without quotes, $ or a backslash".to_owned())
        } else if let Some(archive) = self.own_program().and_then(lacks) {
            Err(format!(
                "the files for {} lack the executable file {}",
                archive.platform, self.program
            ))
        } else {
            Ok(())
        }
    }
}

/// Checks the services of a bundle that has these archives.
pub(crate) fn validate(all: &[Service], archives: &[Archive]) -> Result<(), String> {
    if all.len() > SERVICES_MAX || BTreeSet::from_iter(all.iter().map(|it| &it.name)).len() < all.len() {
        return Err(format!(
            "a bundle can have {SERVICES_MAX} services, with different names"
        ));
    }
    all.iter().try_for_each(|it| {
        it.validate(archives)
            .map_err(|why| format!("the service {:?}: {why}", it.name))
    })
}

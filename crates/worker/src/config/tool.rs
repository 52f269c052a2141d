//! [`Tool`]: one `[[tools]]` entry of a worker's configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::bad;
use crate::Result;
use crate::sandbox::directory::relative;

/// The maximum number of files in one tool.
const FILES_MAX: usize = 1024;
/// The longest grace period that a tool may configure, in seconds. Stopping the agent can take this long.
pub const GRACE_MAX_S: u64 = 60;
/// The default `PATH` of a tool.
const PATH: &str = "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin";

/// A tool that is part of the `palyra` program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Builtin {
    /// Fetches one URL through the egress proxy.
    #[serde(rename = "http.fetch")]
    Fetch,
    /// Runs Chromium, with its debugging port as the tool's port.
    #[serde(rename = "browser")]
    Browser,
}

/// A tool that the worker offers.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tool {
    /// The tool's name, as used in grants.
    #[serde(default)]
    pub name: String,
    /// The name of the organisation or team that vouches for the tool. The worker policy must list it.
    #[serde(default)]
    pub authority: String,
    /// The program and its arguments. An element that starts with `./` is the path of one of the tool's own files.
    #[serde(default)]
    pub command: Vec<String>,
    /// A tool that ships with Palyra. It replaces `command`, and has a default `name` and `authority`.
    pub builtin: Option<Builtin>,
    /// The TCP port on which the tool listens inside its sandbox, for `palyra run connect`.
    pub port: Option<u16>,
    /// Additional files of the tool, relative to `dir`.
    #[serde(default)]
    pub files: Vec<String>,
    /// The directory of the tool's files. Default: the configuration file's directory.
    #[serde(default)]
    pub dir: PathBuf,
    /// Environment variables for the tool.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The tool's time limit, in seconds.
    #[serde(default = "ten_minutes")]
    pub timeout_s: u64,
    /// The time between SIGTERM and SIGKILL, in seconds.
    #[serde(default = "two")]
    pub grace_s: u64,
}

fn ten_minutes() -> u64 {
    600
}

fn two() -> u64 {
    2
}

impl Tool {
    pub(super) fn check(&mut self, dir: &Path) -> Result<()> {
        let name = &self.name;
        let word = |text: &str| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            (1..=64).contains(&text.len()) && text.chars().all(plain)
        };
        if !word(name) || !word(&self.authority) {
            return Err(bad(format!(
                "the tool {name:?}: name and authority are letters, digits, dots and dashes"
            )));
        }
        match self.command.first() {
            Some(first) if first.starts_with("./") || first.starts_with('/') => {}
            _ => {
                return Err(bad(format!(
                    "the command of the tool {name} must begin with ./file, a file of the tool, or an absolute path"
                )));
            }
        }
        self.dir = dir.join(&self.dir);
        if self.own_files().len() > FILES_MAX {
            return Err(bad(format!("the tool {name} has more than {FILES_MAX} files")));
        }
        for path in self.own_files() {
            relative(&path).map_err(|why| bad(format!("the tool {name}: {why}")))?;
        }
        let reserved = |name: &String| name.starts_with("PALYRA_") || name.is_empty() || name.contains('=');
        if let Some(variable) = self.env.keys().find(|name| reserved(name)) {
            return Err(bad(format!(
                "the tool {name} sets {variable:?}, which a tool may not set"
            )));
        }
        if self.timeout_s == 0 || self.timeout_s > 7 * 86_400 || self.grace_s > GRACE_MAX_S {
            return Err(bad(format!(
                "the tool {name}: timeout_s is 1 to 604800, grace_s at most {GRACE_MAX_S}"
            )));
        }
        Ok(())
    }

    /// The tool's files relative to its directory, sorted and without duplicates.
    #[must_use]
    pub fn own_files(&self) -> Vec<String> {
        let named = self.command.iter().filter_map(|word| word.strip_prefix("./"));
        let more = self
            .files
            .iter()
            .map(|path| path.strip_prefix("./").unwrap_or(path));
        let all: std::collections::BTreeSet<String> = named.chain(more).map(str::to_owned).collect();
        all.into_iter().collect()
    }

    /// The tool's time limit.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_s)
    }

    /// The time between SIGTERM and SIGKILL.
    #[must_use]
    pub fn grace(&self) -> Duration {
        Duration::from_secs(self.grace_s)
    }

    /// The tool's environment, without the variables that a lease adds.
    #[must_use]
    pub fn environment(&self) -> Vec<(String, String)> {
        let base = [
            ("PATH", PATH),
            ("LANG", "C.UTF-8"),
            ("USER", "worker"),
            ("SHELL", "/bin/sh"),
        ];
        let mut all: BTreeMap<String, String> = base
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        all.extend(self.env.clone());
        all.into_iter().collect()
    }
}

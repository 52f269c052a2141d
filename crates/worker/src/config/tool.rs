//! [`Tool`]: one `[[tools]]` entry of a worker's configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_host::schema::InputSchema;
use serde::Deserialize;

use super::{Overrides, bad};
use crate::Result;
use crate::sandbox::directory::relative;

/// The maximum number of files in one tool.
const FILES_MAX: usize = 1024;
/// The longest grace period that a tool may configure, in seconds. Stopping the agent can take this long.
pub const GRACE_MAX_S: u64 = 60;
/// The default `PATH` of a tool.
const PATH: &str = "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin";

/// The value of `timeout_s` until [`Tool::check`] has chosen the default, which depends on the tool.
const UNSET: u64 = u64::MAX;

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

impl Builtin {
    /// Every built-in tool.
    pub const ALL: [Builtin; 2] = [Builtin::Fetch, Builtin::Browser];

    /// The value of `builtin` in the configuration, which is also the tool's default name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Builtin::Fetch => "http.fetch",
            Builtin::Browser => "browser",
        }
    }

    /// The JSON Schema of the tool's parameters.
    fn input_schema(self) -> &'static str {
        match self {
            Builtin::Fetch => include_str!("../builtin/fetch/input_schema.json"),
            Builtin::Browser => include_str!("../builtin/browser/input_schema.json"),
        }
    }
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
    /// A component that `palyra-wasm compile` made, relative to `dir`. It replaces `command`.
    pub wasm: Option<String>,
    /// The JSON Schema of the tool's parameters; compact JSON text once the configuration is checked. A path is
    /// relative to `dir`. It is copied into the worker policy, and is not attested.
    #[serde(default)]
    pub input_schema: InputSchema,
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
    /// Resource limits that replace the worker's for this tool.
    #[serde(default)]
    pub limits: Overrides,
    /// Whether the seccomp filter applies. Switching it off is attested, and the tool then claims no isolation.
    #[serde(default = "yes")]
    pub seccomp: bool,
    /// The tool's time limit, in seconds. Default: 10 minutes. The browser's default is the longest timeout of a run,
    /// so that a session lasts as long as was approved.
    #[serde(default = "unset")]
    pub timeout_s: u64,
    /// The time between SIGTERM and SIGKILL, in seconds.
    #[serde(default = "two")]
    pub grace_s: u64,
}

fn unset() -> u64 {
    UNSET
}

fn yes() -> bool {
    true
}

fn two() -> u64 {
    2
}

impl Tool {
    /// Fills in the defaults of a built-in tool, and refuses the settings that cannot apply to one.
    fn complete(&mut self, builtin: Builtin) -> Result<()> {
        let port = (builtin == Builtin::Browser).then_some(crate::builtin::browser::PORT);
        let unusable = [
            ("command", !self.command.is_empty()),
            ("port", self.port.is_some() && self.port != port),
        ];
        if let Some((key, _)) = unusable.iter().find(|(_, is_set)| *is_set) {
            let builtin = builtin.name();
            return Err(bad(format!(
                "the tool with builtin = \"{builtin}\" cannot set {key}: remove one of the two"
            )));
        }
        self.port = port;
        if self.input_schema.is_none() {
            self.input_schema = InputSchema::from_text(builtin.input_schema());
        }
        for (value, default) in [(&mut self.name, builtin.name()), (&mut self.authority, "palyra")] {
            if value.is_empty() {
                default.clone_into(value);
            }
        }
        Ok(())
    }

    pub(super) fn check(&mut self, dir: &Path) -> Result<()> {
        if let Some(builtin) = self.builtin {
            self.complete(builtin)?;
        }
        if self.timeout_s == UNSET {
            let is_browser = self.builtin == Some(Builtin::Browser);
            self.timeout_s = if is_browser { 7 * 86_400 } else { 600 };
        }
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
        if let Some(file) = &self.wasm {
            crate::wasm::check(self, file)?;
        }
        match self.command.first() {
            None if self.wasm.is_some() => {}
            Some(first) if first.starts_with("./") || first.starts_with('/') => {}
            None if self.builtin.is_some() => {}
            _ => {
                return Err(bad(format!(
                    "the command of the tool {name} must begin with ./file, a file of the tool, or an absolute path"
                )));
            }
        }
        self.dir = dir.join(&self.dir);
        let schema = self.input_schema.load(&self.dir);
        let schema = schema.map_err(|why| bad(format!("the tool {name}: {why}")))?;
        self.input_schema = InputSchema::from_text(&schema);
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
        if let Some(port @ (0..1024 | crate::egress::listener::PORT)) = self.port {
            return Err(bad(format!(
                "the tool {} has port = {port}: choose 1024 to 65535, except 3128, which the egress proxy uses",
                self.name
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

//! `[[check]]` entries. A check is loaded as a capability named `check:NAME`, so the rules for programs, users and
//! bundles apply to it unchanged. The cluster cannot invoke it; the agent runs it.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::{Effect, Entry, MAX_TIMEOUT, parse_duration, standard};

/// The start of the name of a check's capability.
pub const PREFIX: &str = "check:";
const EVERY_MIN: Duration = Duration::from_secs(5);
/// A threshold that no value reaches.
const NEVER: u32 = 1_000_000;
/// The checks that ship with the agent, with the defaults of `every`, `warning` and `critical`.
const SHIPPED: [(&str, &str, u32, u32); 5] = [
    ("disk", "1m", 85, 95),
    ("memory", "1m", 90, 97),
    ("units", "1m", 1, 1),
    ("updates", "1h", 1, NEVER),
    ("reboot", "1m", 1, NEVER),
];

#[derive(PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckEntry {
    name: Option<String>,
    builtin: Option<String>,
    program: Option<PathBuf>,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    description: String,
    every: Option<String>,
    timeout: Option<String>,
    user: Option<String>,
    working_dir: Option<PathBuf>,
    #[serde(default)]
    env: Vec<String>,
    #[serde(default)]
    data_paths: Vec<PathBuf>,
    warning: Option<u32>,
    critical: Option<u32>,
    #[serde(default)]
    ignore: Vec<String>,
}

impl From<CheckEntry> for Entry {
    fn from(check: CheckEntry) -> Entry {
        let name = check
            .name
            .as_deref()
            .or(check.builtin.as_deref())
            .unwrap_or_default();
        Entry {
            name: Some(format!("{PREFIX}{name}")),
            check: Some(Box::new(check)),
            ..Entry::default()
        }
    }
}

impl CheckEntry {
    /// Returns the entry of the check's program, and its interval.
    pub(super) fn expand(self) -> Result<(Entry, Duration), String> {
        let mut every = self.every.as_deref();
        let mut entry = Entry {
            name: self.name.or(self.builtin.clone()),
            program: self.program,
            args: self.args,
            description: self.description,
            effect: Some(Effect::Idempotent),
            timeout: self.timeout,
            user: self.user,
            working_dir: self.working_dir,
            env: self.env,
            data_paths: self.data_paths,
            ..Entry::default()
        };
        if let Some(builtin) = &self.builtin {
            let names = SHIPPED.map(|it| it.0).join(", ");
            let found = SHIPPED.into_iter().find(|it| it.0 == builtin);
            let (name, usual, warning, critical) =
                found.ok_or(format!("a check's `builtin` must be one of: {names}"))?;
            let warning = self
                .warning
                .unwrap_or(warning.min(self.critical.unwrap_or(NEVER)));
            let critical = self.critical.unwrap_or(critical.max(warning));
            if entry.program.is_some() || !entry.args.is_empty() {
                return Err("a check with `builtin` has no `program` or `args`".to_owned());
            } else if warning > critical {
                return Err(
                    "`warning` must not be above `critical`: both count what is used or wrong".to_owned(),
                );
            } else if !self.ignore.is_empty() && ["memory", "reboot"].contains(&name) {
                return Err(format!("the check {name} has nothing to `ignore`"));
            }
            entry.args = [vec![warning.to_string(), critical.to_string()], self.ignore].concat();
            standard::call(&mut entry, &format!("check_{name}"));
            every.get_or_insert(usual);
        } else if self.warning.or(self.critical).is_some() || !self.ignore.is_empty() {
            return Err(
                "`warning`, `critical` and `ignore` need `builtin`; give a program `args`".to_owned(),
            );
        }
        let every = parse_duration(every.ok_or("missing field `every`, such as every = \"1m\"")?)?;
        if !(EVERY_MIN..=MAX_TIMEOUT).contains(&every) {
            return Err("`every` must be between 5s and 24h".to_owned());
        }
        entry
            .timeout
            .get_or_insert(format!("{}s", every.as_secs().min(120)));
        Ok((entry, every))
    }
}

/// The text of a capability file that enables each shipped check whose name is not `taken`.
#[cfg(target_os = "linux")]
pub fn file(taken: &[String]) -> String {
    let mut text = "# The health checks of this machine. After a change: palyra-agent reload\n".to_owned();
    for (name, every, warning, critical) in SHIPPED {
        if taken.contains(&format!("{PREFIX}{name}")) {
            continue;
        }
        text += &format!("\n[[check]]\nbuiltin = {name:?}\nevery = {every:?}\nwarning = {warning}\n");
        text.extend((critical != NEVER).then(|| format!("critical = {critical}\n")));
        // The agent's user may not see every file system, or the package manager's cache.
        text.extend(["disk", "updates"].contains(&name).then_some("user = \"root\"\n"));
    }
    text
}

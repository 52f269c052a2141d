//! `[[check]]` entries. A check is loaded as a capability named `check:NAME`, so the rules for programs, users and
//! bundles apply to it unchanged. The cluster cannot invoke it; the agent runs it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::probe::Probe;
use super::{
    Action, Builtin, Capability, Effect, Entry, MAX_TIMEOUT, builtin, check_name, check_program, check_texts,
    check_timeout, parse_duration, standard,
};

/// The start of the name of a check's capability.
pub const PREFIX: &str = "check:";
const EVERY_MIN: Duration = Duration::from_secs(5);
/// The default interval of a probe.
const PROBE_EVERY: &str = "30s";
/// The default timeout of a probe. No interval is shorter.
const PROBE_TIMEOUT: Duration = EVERY_MIN;
/// The shortest default timeout of a program. Monitoring plugins wait ten seconds before they report a hung service.
const TIMEOUT_MIN_SECONDS: u64 = 15;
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
    http: Option<String>,
    /// Text, or a number.
    tcp: Option<toml::Value>,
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

fn parse_every(text: &str) -> Result<Duration, String> {
    let every = parse_duration(text)?;
    if !(EVERY_MIN..=MAX_TIMEOUT).contains(&every) {
        return Err("`every` must be between 5s and 24h".to_owned());
    }
    Ok(every)
}

impl CheckEntry {
    /// Builds the capability for this entry of `file`.
    pub(super) fn check(mut self, file: &Path) -> Result<Capability, String> {
        if let Some(probe) = self.probe()? {
            return self.check_probe(probe, file);
        }
        // Only root sees the libraries of other users' processes, and release 0.4 wrote this entry without a user.
        if self.builtin.as_deref() == Some("reboot") && file.starts_with(super::DEFINITIONS) {
            self.user.get_or_insert("root".to_owned());
        }
        let (entry, every) = self.expand()?;
        let program = check_program(entry, file)?;
        Ok(Capability {
            name: [PREFIX, &program.name].concat(),
            every: Some(every),
            ..program
        })
    }

    fn probe(&self) -> Result<Option<Probe>, String> {
        match (&self.http, &self.tcp) {
            (None, None) => Ok(None),
            (Some(_), Some(_)) => Err("a check has `http` or `tcp`, not both; write two checks".to_owned()),
            (Some(url), None) => Probe::http(url).map(Some),
            (None, Some(toml::Value::String(address))) => Probe::tcp(address).map(Some),
            (None, Some(toml::Value::Integer(port))) => Probe::tcp(&port.to_string()).map(Some),
            (None, Some(_)) => {
                Err("`tcp` must be one port or address, such as \"127.0.0.1:6379\"".to_owned())
            }
        }
    }

    fn check_probe(self, probe: Probe, file: &Path) -> Result<Capability, String> {
        let other_keys = [
            ("program", self.program.is_some()),
            ("builtin", self.builtin.is_some()),
            ("args", !self.args.is_empty()),
            ("user", self.user.is_some()),
            ("working_dir", self.working_dir.is_some()),
            ("env", !self.env.is_empty()),
            ("data_paths", !self.data_paths.is_empty()),
            ("warning", self.warning.is_some()),
            ("critical", self.critical.is_some()),
            ("ignore", !self.ignore.is_empty()),
        ];
        if let Some((key, _)) = other_keys.into_iter().find(|(_, is_set)| *is_set) {
            return Err(format!(
                "a check with `http` or `tcp` runs no program: remove `{key}`"
            ));
        }
        if probe.port_setting().is_some() && !file.ends_with(palyra_bundle::CAPABILITIES_FILE) {
            return Err("only a bundle has settings: write the port's number".to_owned());
        }
        let name = self.name.ok_or("missing field `name`")?;
        check_name(&name)?;
        let entry = Entry {
            description: self.description,
            ..Entry::default()
        };
        check_texts(&entry)?;
        Ok(Capability {
            action: Action::Probe(probe),
            every: Some(parse_every(self.every.as_deref().unwrap_or(PROBE_EVERY))?),
            timeout: check_timeout(self.timeout.as_deref(), PROBE_TIMEOUT)?,
            ..builtin::make(&format!("{PREFIX}{name}"), &entry.description, Builtin::Echo)
        })
    }

    /// Returns the entry of the check's program, and its interval.
    fn expand(self) -> Result<(Entry, Duration), String> {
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
            let names = SHIPPED.map(|(name, ..)| name).join(", ");
            let found = SHIPPED.into_iter().find(|(name, ..)| *name == builtin);
            let (name, default_interval, warning, critical) =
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
            every.get_or_insert(default_interval);
        } else if self.warning.or(self.critical).is_some() || !self.ignore.is_empty() {
            return Err(
                "`warning`, `critical` and `ignore` need `builtin`; give a program `args`".to_owned(),
            );
        }
        if entry.program.is_none() {
            return Err("missing field `program`; a check needs that, `http`, `tcp` or `builtin`".to_owned());
        }
        let every = parse_every(every.ok_or("missing field `every`, such as every = \"1m\"")?)?;
        entry
            .timeout
            .get_or_insert(format!("{}s", every.as_secs().clamp(TIMEOUT_MIN_SECONDS, 120)));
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
        // The agent's user may not see every file system and process, or the package manager's cache.
        text.extend(
            ["disk", "updates", "reboot"]
                .contains(&name)
                .then_some("user = \"root\"\n"),
        );
    }
    text
}

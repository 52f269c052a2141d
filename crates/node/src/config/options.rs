//! [`Options`]: the agent's command-line options, which are saved in the data directory for the next start.
//!
//! Invariant: they are saved as a list of `palyra node run` arguments, so any release can read another release's file
//! and skip the arguments that it does not know.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use palyra_host::error::Result;

use crate::data_dir::DataDir;

const REMEMBERED: &str = "run/started.json";

/// Command-line options that extend or override `node.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// Capability files in addition to those that `node.toml` names; absolute paths.
    pub capabilities: Vec<PathBuf>,
    /// Additional labels. They override labels of the same name in `node.toml`.
    pub labels: BTreeMap<String, String>,
    /// How long the node may be offline before it counts as gone, such as `24h`. Overrides `node.toml`.
    pub lost_after: Option<String>,
    /// The transport: `auto`, `quic`, `grpc` or `websocket`. Overrides `node.toml`.
    pub transport: Option<String>,
    /// The kind of link: `standard` or `metered`. Overrides `node.toml`.
    pub link: Option<String>,
    /// The limit on the sum of all file transfers, such as `2MB/s`. Overrides `node.toml`.
    pub transfer_rate: Option<String>,
    /// The address of the port `ssh`, unless a capability file lists that port.
    pub ssh: Option<String>,
    /// The list of the keys that may sign bundles; an absolute path. Overrides `node.toml`.
    pub trusted_keys: Option<PathBuf>,
    /// Whether to accept a list that the agent's user can change.
    pub allow_writable_keys: Option<bool>,
    /// The worker's configuration file. Default: `[worker]` in `node.toml`, if present.
    pub worker: Option<PathBuf>,
}

impl Options {
    /// Fills unset options from `before`. Labels are merged by name; capability files are replaced as a list.
    #[must_use]
    pub fn over(self, before: Options) -> Options {
        let mut labels = before.labels;
        labels.extend(self.labels);
        Options {
            capabilities: if self.capabilities.is_empty() {
                before.capabilities
            } else {
                self.capabilities
            },
            labels,
            lost_after: self.lost_after.or(before.lost_after),
            transport: self.transport.or(before.transport),
            link: self.link.or(before.link),
            transfer_rate: self.transfer_rate.or(before.transfer_rate),
            ssh: self.ssh.or(before.ssh),
            trusted_keys: self.trusted_keys.or(before.trusted_keys),
            allow_writable_keys: self.allow_writable_keys.or(before.allow_writable_keys),
            worker: self.worker.or(before.worker),
        }
    }

    /// The subcommand that starts an agent with these options: `node` or `worker`.
    pub(crate) fn noun(&self) -> &'static str {
        if self.worker.is_some() { "worker" } else { "node" }
    }

    /// Formats the options as command-line arguments.
    #[must_use]
    pub fn arguments(&self) -> Vec<OsString> {
        let pair = |name: &str, value: OsString| [OsString::from(name), value];
        let files = self
            .capabilities
            .iter()
            .map(|file| pair("--capabilities", file.into()));
        let labels = self.labels.iter();
        let labels = labels.map(|(key, value)| pair("--label", format!("{key}={value}").into()));
        let lost_after = self
            .lost_after
            .iter()
            .map(|text| pair("--lost-after", text.into()));
        let transport = self.transport.iter().map(|text| pair("--transport", text.into()));
        let worker = self.worker.iter().map(|file| pair("--config", file.into()));
        let keys = self.trusted_keys.iter();
        let keys = keys.map(|file| pair("--trusted-keys", file.into()));
        // The flag has a value, because every release reads the saved arguments in pairs.
        let writable = self.allow_writable_keys.iter();
        let writable = writable.map(|allows| pair("--allow-writable-keys", allows.to_string().into()));
        let rate = self.transfer_rate.iter();
        let all = files
            .chain(labels)
            .chain(lost_after)
            .chain(transport)
            .chain(self.link.iter().map(|text| pair("--link", text.into())))
            .chain(rate.map(|text| pair("--transfer-rate", text.into())))
            .chain(self.ssh.iter().map(|text| pair("--ssh", text.into())))
            .chain(keys)
            .chain(writable)
            .chain(worker);
        all.flatten().collect()
    }

    pub(crate) fn parse(arguments: &[String]) -> Options {
        let mut options = Options::default();
        let (pairs, _) = arguments.as_chunks();
        for [flag, value] in pairs {
            match flag.as_str() {
                "--capabilities" => options.capabilities.push(value.into()),
                "--label" => {
                    let (key, value) = value.split_once('=').unwrap_or((value, ""));
                    options.labels.insert(key.to_owned(), value.to_owned());
                }
                "--lost-after" => options.lost_after = Some(value.clone()),
                "--transport" => options.transport = Some(value.clone()),
                "--link" => options.link = Some(value.clone()),
                "--trusted-keys" => options.trusted_keys = Some(value.into()),
                "--allow-writable-keys" => options.allow_writable_keys = value.parse().ok(),
                "--transfer-rate" => options.transfer_rate = Some(value.clone()),
                "--ssh" => options.ssh = Some(value.clone()),
                "--config" => options.worker = Some(value.into()),
                _ => {}
            }
        }
        options
    }
}

/// Returns the options that the last agent in this data directory was started with.
///
/// Errors: the directory does not exist.
pub fn remembered(data_dir: &Path) -> Result<Options> {
    let data = DataDir::open(data_dir)?;
    #[cfg(target_os = "linux")]
    if let Some(unit) = crate::config::systemd::Unit::unprivileged(&data) {
        return Ok(unit.options());
    }
    let arguments: Option<Vec<String>> = data.read_json(REMEMBERED)?;
    Ok(Options::parse(&arguments.unwrap_or_default()))
}

/// Adds `options` to the saved ones, for the next start.
///
/// Errors: the directory does not exist, or cannot be written.
pub fn remember_too(data_dir: &Path, options: Options) -> Result<()> {
    if options == Options::default() {
        return Ok(());
    }
    remember(&DataDir::open(data_dir)?, &options.over(remembered(data_dir)?))
}

/// Saves the options for the next start or restart.
pub(crate) fn remember(data: &DataDir, options: &Options) -> Result<()> {
    let arguments = options.arguments();
    let arguments: Vec<_> = arguments.iter().map(|text| text.to_string_lossy()).collect();
    // An agent must be able to start on a full disk.
    if data
        .read_json::<Vec<String>>(REMEMBERED)
        .is_ok_and(|old| old.is_some_and(|old| old == arguments))
    {
        return Ok(());
    }
    data.write_essential_json(REMEMBERED, &arguments, 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full() -> Options {
        Options {
            capabilities: vec!["/a.toml".into(), "/b.toml".into()],
            labels: [("site", "brno"), ("role", "a=b")]
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .into(),
            lost_after: Some("never".to_owned()),
            transport: Some("grpc".to_owned()),
            link: Some("metered".to_owned()),
            transfer_rate: Some("2MB/s".to_owned()),
            trusted_keys: Some("/k.toml".into()),
            allow_writable_keys: Some(true),
            ssh: Some("127.0.0.1:22".to_owned()),
            worker: Some("/w.toml".into()),
        }
    }

    #[test]
    fn saved_agent_options_are_read_back_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        assert_eq!(remembered(data.dir()).unwrap(), Options::default());
        remember(&data, &full()).unwrap();
        assert_eq!(remembered(data.dir()).unwrap(), full());
        // A file from release 0.1, plus an argument that only a later release knows.
        let text =
            r#"["--capabilities", "/c.toml", "--later", "x", "--label", "a=b", "--transport", "quic"]"#;
        std::fs::write(data.dir().join(REMEMBERED), text).unwrap();
        let expected = [
            "--capabilities",
            "/c.toml",
            "--label",
            "a=b",
            "--transport",
            "quic",
        ];
        assert_eq!(remembered(data.dir()).unwrap().arguments(), expected);
    }

    #[test]
    fn omitted_agent_options_keep_their_previous_values() {
        assert_eq!(Options::default().over(full()), full());
        let named = Options {
            labels: [("role".to_owned(), "db".to_owned())].into(),
            ..Options::default()
        };
        let mut expected = full();
        expected.labels.insert("role".to_owned(), "db".to_owned());
        assert_eq!(named.over(full()), expected);
        let named = Options {
            capabilities: vec!["/c.toml".into()],
            transport: Some("auto".to_owned()),
            ..Options::default()
        };
        let both = named.clone().over(full());
        assert_eq!(
            (&both.capabilities, &both.transport),
            (&named.capabilities, &named.transport)
        );
        assert_eq!((both.labels, both.lost_after), (full().labels, full().lost_after));
    }
}

//! What an agent is started with beside its `node.toml`, and what the folder remembers of it.
//!
//! What never lives here: what the options mean (see `setup`).
//!
//! Invariant: what is remembered are arguments of `palyra node run`, as a list of texts: any release reads what another
//! wrote, and passes over what it does not know.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::{Home, Result};

const REMEMBERED: &str = "run/started.json";

/// What an agent offers, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// Capability files in addition to those that `node.toml` names; absolute paths.
    pub capabilities: Vec<PathBuf>,
    /// Labels in addition to those of `node.toml`; these win.
    pub labels: BTreeMap<String, String>,
    /// How long the node may be away before it counts as gone, as text; wins over `node.toml`.
    pub lost_after: Option<String>,
    /// What carries the sessions: `auto`, `quic` or `grpc`; what `node.toml` says when absent.
    pub transport: Option<String>,
    /// The file that describes the worker; absent: `[worker]` of `node.toml`, if there is one.
    pub worker: Option<PathBuf>,
}

impl Options {
    /// These options, and of those before what is not named here. Labels are named one by one, capability files
    /// together.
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
            worker: self.worker.or(before.worker),
        }
    }

    /// The command that runs an agent with them: `node`, or `worker`.
    pub(crate) fn noun(&self) -> &'static str {
        if self.worker.is_some() { "worker" } else { "node" }
    }

    /// The same options for a command line.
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
        let all = files
            .chain(labels)
            .chain(lost_after)
            .chain(transport)
            .chain(worker);
        all.flatten().collect()
    }

    pub(crate) fn parse(arguments: &[String]) -> Options {
        let mut options = Options::default();
        for pair in arguments.chunks_exact(2) {
            let value = &pair[1];
            match pair[0].as_str() {
                "--capabilities" => options.capabilities.push(value.into()),
                "--label" => {
                    let (key, value) = value.split_once('=').unwrap_or((value, ""));
                    options.labels.insert(key.to_owned(), value.to_owned());
                }
                "--lost-after" => options.lost_after = Some(value.clone()),
                "--transport" => options.transport = Some(value.clone()),
                "--config" => options.worker = Some(value.into()),
                _ => {}
            }
        }
        options
    }
}

/// What the last agent of this folder was started with.
///
/// Errors: no such folder.
pub fn remembered(data_dir: &Path) -> Result<Options> {
    let arguments: Option<Vec<String>> = Home::open(data_dir)?.read_json(REMEMBERED)?;
    Ok(Options::parse(&arguments.unwrap_or_default()))
}

/// Has the next start, and a restart, begin with these.
pub(crate) fn remember(home: &Home, options: &Options) -> Result<()> {
    let arguments = options.arguments();
    let arguments: Vec<_> = arguments.iter().map(|text| text.to_string_lossy()).collect();
    home.write_json(REMEMBERED, &arguments, 0o600)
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
            worker: Some("/w.toml".into()),
        }
    }

    #[test]
    fn what_is_remembered_is_what_was_said() {
        let dir = tempfile::tempdir().unwrap();
        let home = Home::create(dir.path()).unwrap();
        assert_eq!(remembered(home.dir()).unwrap(), Options::default());
        remember(&home, &full()).unwrap();
        assert_eq!(remembered(home.dir()).unwrap(), full());
        // As release 0.1 wrote it, and something that only a later one knows.
        let text =
            r#"["--capabilities", "/c.toml", "--later", "x", "--label", "a=b", "--transport", "quic"]"#;
        std::fs::write(home.dir().join(REMEMBERED), text).unwrap();
        let expected = [
            "--capabilities",
            "/c.toml",
            "--label",
            "a=b",
            "--transport",
            "quic",
        ];
        assert_eq!(remembered(home.dir()).unwrap().arguments(), expected);
    }

    #[test]
    fn what_is_not_named_stays() {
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

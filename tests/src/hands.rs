//! [`Hands`] runs commands and agents with the `palyra` binary of any build. The functions inspect its JSON output.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use palyra_testkit::Process;
use serde_json::Value;

use crate::cluster::{Answer, Cluster, block, output};
pub use crate::node::Agent;

/// Timeout for any condition that a test waits for.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Interval between two checks of a condition.
pub const LOOK: Duration = Duration::from_millis(50);

/// A `palyra` binary, an operator context, and a directory for agents.
#[derive(Clone, Debug)]
pub struct Hands {
    /// The `palyra` binary, or `palyra-agent` if only agents are started.
    pub program: PathBuf,
    /// The `PALYRA_HOME` of the commands.
    pub home: PathBuf,
    /// The parent of the agents' data directories.
    pub dir: PathBuf,
    pub(crate) pids: PathBuf,
    pub(crate) environment: Vec<(&'static str, PathBuf)>,
}

impl Hands {
    /// Runs `program` as the first operator of `cluster`, with the agents' data directories in `dir`.
    #[must_use]
    pub fn of(cluster: &Cluster, program: PathBuf, dir: PathBuf) -> Self {
        Self {
            program,
            home: cluster.operator_home(),
            dir,
            pids: cluster.path().to_path_buf(),
            environment: Vec::new(),
        }
    }

    /// Returns a copy whose commands use `token` in place of the context's certificate.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        let mut hands = self.clone();
        hands.environment.push(("PALYRA_TOKEN", token.into()));
        hands
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env("PALYRA_HOME", &self.home);
        command.envs(self.environment.iter().cloned());
        command
    }

    /// Runs a command to completion.
    #[must_use]
    pub fn say(&self, arguments: &[&str]) -> Answer {
        output(self.command().args(arguments))
    }

    /// Runs a command with `-o json`, asserts success, and returns the parsed output.
    pub fn ask(&self, arguments: &[&str]) -> Value {
        let answer = self.say(&[arguments, &["-o", "json"]].concat());
        assert_eq!(
            answer.code,
            0,
            "palyra {}:\n{}{}",
            arguments.join(" "),
            answer.out,
            answer.err
        );
        serde_json::from_str(&answer.out).unwrap()
    }

    /// Repeats a command until it succeeds and its JSON output satisfies `wanted`.
    pub fn until(&self, arguments: &[&str], wanted: impl Fn(&Value) -> bool) -> Value {
        let began = Instant::now();
        loop {
            let answer = self.say(&[arguments, &["-o", "json"]].concat());
            let value = serde_json::from_str(&answer.out).unwrap_or_default();
            if answer.code == 0 && wanted(&value) {
                return value;
            }
            let asked = arguments.join(" ");
            assert!(
                began.elapsed() < PATIENCE,
                "palyra {asked} never said so:\n{}{}",
                answer.out,
                answer.err
            );
            std::thread::sleep(LOOK);
        }
    }

    /// Starts an agent on the data directory `name`. `kind` is `node` or `worker`.
    #[must_use]
    pub fn agent(&self, kind: &str, name: &str, more: &[&str]) -> Agent {
        let mut command = tokio::process::Command::from(self.command());
        if !self.program.ends_with("palyra-agent") {
            command.arg(kind);
        }
        command.args(["run", "--data-dir"]).arg(self.dir.join(name));
        command.args(more).env("TMPDIR", &self.dir);
        let log = self.dir.join(format!("{name}.log"));
        let process = block(async { Process::spawn(&mut command, &log) }).unwrap();
        let group = self.dir.file_name().unwrap().to_string_lossy();
        process.write_pid(&self.pids, &format!("{group}-{name}")).unwrap();
        Agent::of(process)
    }

    /// Waits until a node of that name is online.
    pub fn online(&self, name: &str) {
        self.until(&["node", "ls"], |nodes| {
            item(nodes, "name", name)["status"] == "online"
        });
    }
}

/// Returns the first entry of `list["items"]` whose `field` equals `value`, or null.
#[must_use]
pub fn item<'a>(list: &'a Value, field: &str, value: &str) -> &'a Value {
    let items = list["items"].as_array().into_iter().flatten();
    items
        .into_iter()
        .find(|item| item[field] == value)
        .unwrap_or(&Value::Null)
}

/// Lists the fields of `old` that are missing or different in `new`. Added fields are ignored.
#[must_use]
pub fn lost(old: &Value, new: &Value) -> Vec<String> {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => old
            .iter()
            .flat_map(|(name, value)| {
                let inner = new
                    .get(name)
                    .map_or_else(|| vec![" is gone".to_owned()], |now| lost(value, now));
                inner.into_iter().map(move |what| format!(".{name}{what}"))
            })
            .collect(),
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => old
            .iter()
            .zip(new)
            .flat_map(|(old, new)| lost(old, new))
            .collect(),
        _ if old == new => Vec::new(),
        _ => vec![format!(": {old} is {new}")],
    }
}

/// Converts a path to a command-line argument.
#[must_use]
pub fn text(path: &Path) -> String {
    path.display().to_string()
}

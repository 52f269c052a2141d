//! [`Lab`]: a cluster that belongs to one test, and a shell in its directory for commands as an operator types them.
//!
//! In that shell, `palyra` and `palyrad` are the programs under test, and `$REPO` is the root of the repository.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use palyra_testkit::{Process, Programs, process};
use serde_json::Value;

use crate::cluster::{Answer, Cluster, block, output};

/// Timeout for a command, and for a condition. The programs may be unoptimised, and the machine busy.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The pause before a command is repeated grows from the first of these to the second.
const MIN_PAUSE: Duration = Duration::from_millis(150);
const MAX_PAUSE: Duration = Duration::from_millis(600);

/// A cluster with its background processes. Dropping it kills them all. A failed test keeps the directory.
pub struct Lab {
    cluster: Cluster,
    processes: BTreeMap<String, Process>,
}

impl Lab {
    /// Bootstraps a cluster of `replicas` voters, and waits until its feature level has risen.
    #[must_use]
    pub fn new(replicas: u64) -> Lab {
        Lab::with_settings(replicas, "")
    }

    /// Like [`Lab::new`], with settings in TOML for each replica, such as `timers.suspect_for = "1s"`.
    #[must_use]
    pub fn with_settings(replicas: u64, settings: &str) -> Lab {
        Lab {
            cluster: Cluster::bootstrap_with(replicas, settings.parse().unwrap()),
            processes: BTreeMap::new(),
        }
    }

    /// Waits for feature level 4, which backups, schedules, tasks and tokens need.
    pub fn await_feature_level(&self) {
        self.until("cluster status", |now| now["feature_level"].as_u64() >= Some(4));
    }

    /// Takes `palyra` and `palyrad` from `dir` or from the current build. Running processes are unaffected.
    pub fn use_programs(&mut self, dir: Option<&Path>) {
        self.cluster.0.programs = Programs::find(dir).unwrap();
    }

    fn shell(&self, mut bash: Command, line: &str) -> Command {
        let programs = self.cluster.0.programs.palyra.parent().unwrap().display();
        bash.args(["-e", "-o", "pipefail", "-c", line]);
        bash.current_dir(self.path()).stdin(Stdio::null());
        bash.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
        bash.env("PALYRA_HOME", self.operator_home());
        bash.env("REPO", concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        for name in ["TOKEN", "CACERT", "CONTEXT", "ENDPOINTS", "OUTPUT"] {
            bash.env_remove(format!("PALYRA_{name}"));
        }
        bash
    }

    /// Runs a shell command line to completion.
    pub fn sh(&self, line: impl AsRef<str>) -> Outcome {
        let mut bash = Command::new("timeout");
        bash.args([&TIMEOUT.as_secs().to_string(), "bash"]);
        let Answer { code, out, err } = output(&mut self.shell(bash, line.as_ref()));
        let line = line.as_ref().to_owned();
        Outcome { line, code, out, err }
    }

    /// Runs `palyra ARGUMENTS` to completion.
    pub fn run(&self, arguments: impl AsRef<str>) -> Outcome {
        self.sh(format!("palyra {}", arguments.as_ref()))
    }

    /// Runs `palyra ARGUMENTS`, asserts success, and returns the trimmed standard output.
    #[track_caller]
    pub fn ok(&self, arguments: impl AsRef<str>) -> String {
        self.run(arguments).ok()
    }

    /// Runs `palyra ARGUMENTS -o json`, asserts success, and returns the parsed output.
    #[track_caller]
    pub fn json(&self, arguments: impl AsRef<str>) -> Value {
        serde_json::from_str(&self.ok(format!("{} -o json", arguments.as_ref()))).unwrap()
    }

    /// Returns the string field `name` of [`Lab::json`].
    #[track_caller]
    pub fn field(&self, arguments: impl AsRef<str>, name: &str) -> String {
        self.json(arguments)[name].as_str().expect(name).to_owned()
    }

    /// Repeats `palyra ARGUMENTS` until the outcome satisfies `wanted`.
    #[track_caller]
    pub fn repeat(&self, arguments: impl AsRef<str>, wanted: impl Fn(&Outcome) -> bool) -> Outcome {
        self.repeat_line(format!("palyra {}", arguments.as_ref()), wanted)
    }

    /// Repeats a shell command line until the outcome satisfies `wanted`.
    #[track_caller]
    pub fn repeat_line(&self, line: impl AsRef<str>, wanted: impl Fn(&Outcome) -> bool) -> Outcome {
        let began = Instant::now();
        loop {
            let outcome = self.sh(&line);
            if wanted(&outcome) {
                return outcome;
            }
            assert!(began.elapsed() < TIMEOUT, "timed out: {outcome}");
            // Each attempt starts a process, which takes processor time from the other tests.
            std::thread::sleep((began.elapsed() / 8).clamp(MIN_PAUSE, MAX_PAUSE));
        }
    }

    /// Repeats `palyra ARGUMENTS` until it succeeds.
    #[track_caller]
    pub fn retry(&self, arguments: impl AsRef<str>) {
        self.repeat(arguments, |outcome| outcome.code == 0).ok();
    }

    /// Repeats `palyra ARGUMENTS -o json` until it succeeds and its output satisfies `wanted`.
    #[track_caller]
    pub fn until(&self, arguments: impl AsRef<str>, wanted: impl Fn(&Value) -> bool) -> Value {
        let done = |outcome: &Outcome| outcome.code == 0 && wanted(&outcome.json());
        self.repeat(format!("{} -o json", arguments.as_ref()), done)
            .json()
    }

    /// Starts a command in the background. Its output goes to [`Lab::output_of`]. Returns its process id.
    pub fn spawn(&mut self, name: &str, line: impl AsRef<str>) -> u32 {
        let bash = self.shell(Command::new("bash"), &format!("exec {}", line.as_ref()));
        let process = block(async { self.cluster.0.spawn(name, &mut bash.into()) }).unwrap();
        let pid = process.pid;
        self.processes.insert(name.to_owned(), process);
        pid
    }

    /// Starts a `palyrad run` command line in the background, and waits until the replica is ready.
    pub fn serve(&mut self, name: &str, line: impl AsRef<str>) {
        self.spawn(name, line);
        wait_for(name, || self.output_of(name).contains("palyrad ready"));
    }

    /// Returns what a background command has printed so far.
    #[must_use]
    pub fn output_of(&self, name: &str) -> String {
        process::read_log(&self.processes[name].log)
    }

    /// Returns the exit code of a background command that has exited. As in a shell, a fatal signal N gives 128 + N.
    pub fn exit_code(&mut self, name: &str) -> Option<i32> {
        use std::os::unix::process::ExitStatusExt;
        let status = self.processes.get_mut(name).unwrap().exited().unwrap()?;
        status.code().or(status.signal().map(|signal| 128 + signal))
    }

    /// Kills a background command with SIGKILL.
    pub fn stop(&mut self, name: &str) {
        block(self.processes.remove(name).unwrap().kill()).unwrap();
    }

    /// Kills replicas with SIGKILL, in the given order.
    pub fn lose(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.kill(*id));
    }

    /// Saves a backup of a cluster with one replica, loses that replica, and restores the backup in its place.
    pub fn restore_from_backup(&mut self) {
        self.ok("backup save one.backup");
        self.ok("vault kek export --out kek.key");
        self.lose(&[1]);
        let place = format!("--data-dir new --name r1 --base-port {}", self.port(1, 0));
        self.ok(format!("backup restore one.backup --kek kek.key {place}"));
        self.sh("rm -rf r1; mv new r1").ok();
        self.start_replica(1);
    }

    /// Starts `palyra AGENT`, such as `palyra node run`, with a new ticket, and approves the pairing.
    pub fn pair(&mut self, name: &str, agent: &str) {
        self.ok(format!("pairing ticket --name {name} --file {name}.ticket"));
        let line = format!("palyra {agent} --data-dir {name} --ticket-file {name}.ticket");
        self.spawn(name, line);
        self.ok(format!("pairing approve {name} --wait --yes"));
    }

    /// Pairs and starts a node, and waits until it has run a job.
    pub fn add_node(&mut self, name: &str) {
        self.pair(name, "node run");
        self.await_job_on(name);
    }

    /// Pairs and starts the example worker, with a policy that admits it. Its tool is `csv-sum`.
    pub fn add_worker(&mut self) {
        let agent = r#"worker run --config "$REPO/cluster/example/worker.toml""#;
        let admit = format!("{agent} --digests -o toml | palyra worker policy set -f - --yes");
        self.ok(admit);
        self.pair("worker", agent);
    }

    /// Waits until a job succeeds on the node `name`.
    #[track_caller]
    pub fn await_job_on(&self, name: &str) {
        self.retry(format!("node invoke {name} echo --wait --timeout 5s"));
    }

    /// Adds a viewer, and a context of the same name with its credential.
    pub fn add_viewer(&self, name: &str) {
        self.ok(format!("operator add {name} --role viewer --out {name}.json"));
        self.ok(format!("context add {name} --credential {name}.json"));
    }

    /// Sets an access policy whose only rule has the effect `permit` or `forbid`.
    pub fn set_access_policy(&self, effect: &str) {
        let rule = format!("{effect} (principal, action, resource);");
        self.ok(format!("policy set -f - --yes <<<'{rule}'"));
    }
}

impl Deref for Lab {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Lab {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for process in self.processes.values_mut() {
            let _ = block(process.kill());
        }
    }
}

/// The result of a command line. In a pattern, `*` stands for any text within one line.
pub struct Outcome {
    line: String,
    /// The exit code.
    pub code: i32,
    out: String,
    err: String,
}

impl Outcome {
    /// Asserts that the exit code is 0, and returns the trimmed standard output.
    #[track_caller]
    pub fn ok(&self) -> String {
        assert_eq!(self.code, 0, "{self}");
        self.out.trim().to_owned()
    }

    /// Asserts the exit code, and that the output matches `pattern`.
    #[track_caller]
    pub fn exits(&self, code: i32, pattern: &str) {
        let is_expected = self.code == code && self.has(pattern);
        assert!(is_expected, "expected code {code} and {pattern:?}: {self}");
    }

    /// Returns whether a line of standard output or standard error contains `pattern`.
    #[must_use]
    pub fn has(&self, pattern: &str) -> bool {
        self.out.lines().chain(self.err.lines()).any(|line| {
            let mut parts = pattern.split('*');
            let rest = parts.try_fold(line, |rest, part| Some(rest.split_once(part)?.1));
            rest.is_some()
        })
    }

    /// Returns the command that standard error ends with, after the last `marker`.
    #[track_caller]
    #[must_use]
    pub fn command_after(&self, marker: &str) -> String {
        let (_, command) = self.err.rsplit_once(marker).unwrap_or_else(|| panic!("{self}"));
        command.trim().to_owned()
    }

    /// Parses standard output as JSON, whatever the exit code.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self}"))
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Outcome { line, code, out, err } = self;
        write!(formatter, "`{line}` exited with {code}:\n{out}{err}")
    }
}

/// Polls `condition` until it is true. `what` describes it for the panic message.
#[track_caller]
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

//! Runs clusters from the data directories in `tests/released`, with the current programs or those of a [`Release`].
//!
//! The stored replicas have fixed addresses, and their certificates expire. So each test runs in its own network
//! namespace, where those ports are free, and each cluster has a fake wall clock that starts at the time when it was
//! stopped.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use palyra_testkit::Process;
use palyra_testkit::process::Watchdog;
use serde_json::Value;
use tempfile::TempDir;

use crate::clock::Clock;
use crate::cluster::{Answer, binary, block, output};
use crate::hands::Hands;
use crate::skip;

/// An earlier release, with its data in `tests/released`.
#[derive(Debug)]
pub struct Release {
    /// The release's commit, which is also the name of its directory.
    pub commit: &'static str,
    /// The release's feature level.
    pub level: u32,
    /// The data directory of a revoked node.
    pub revoked: &'static str,
    /// The time at which the release's cluster was stopped, in seconds since the Unix epoch.
    stopped: u64,
}

/// Release 0.1.
pub const V0_1: Release = Release {
    commit: "9dfe7bb",
    level: 3,
    revoked: "second",
    stopped: 1_798_127_100,
};
/// Release 0.2.
pub const V0_2: Release = Release {
    commit: "6d513a2",
    level: 4,
    revoked: "second",
    stopped: 1_798_226_000,
};
/// Release 0.3.
pub const V0_3: Release = Release {
    commit: "f36e38c",
    level: 5,
    revoked: "till-3",
    stopped: 1_798_379_910,
};
/// Release 0.4.0.
pub const V0_4: Release = Release {
    commit: "ddfb04c",
    level: 6,
    revoked: "till-3",
    stopped: 1_798_687_290,
};

/// Selects which build's programs to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Build {
    /// The programs of this checkout.
    Current,
    /// The programs of the release.
    Released,
}

/// Timeout for a replica to become ready, or to stop.
const READY: Duration = Duration::from_secs(30);
/// The environment variable that is set once a test runs in its own network namespace.
const INSIDE: &str = "PALYRA_TESTS_INSIDE";

/// Runs the calling test again in a process with a new network namespace that has only loopback, and calls `test`
/// there. If namespaces are unavailable but the ports are free, calls it in this process, while no other such test
/// runs.
pub fn in_own_network(test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        return test();
    }
    let unshare = || {
        let (user, group) = (nix::unistd::geteuid(), nix::unistd::getegid());
        let mut command = Command::new("unshare");
        command.arg("--net");
        if !user.is_root() {
            command.arg("--map-root-user");
        }
        command.args(["--", "sh", "-c", "ip link set lo up && exec \"$0\" \"$@\""]);
        if !user.is_root() {
            // Map back to the real user: a worker that is root in a single-user namespace has no user for its tools.
            command.args([
                "unshare",
                &format!("--map-user={user}"),
                &format!("--map-group={group}"),
                "--",
            ]);
        }
        command
    };
    if !unshare()
        .arg("true")
        .output()
        .is_ok_and(|tried| tried.status.success())
    {
        let turn = File::create(binary("palyrad").with_file_name("released-ports.lock")).unwrap();
        turn.lock().unwrap();
        return match taken_port() {
            Some(port) => skip(&format!(
                "port {port} is taken, and this user cannot make namespaces"
            )),
            None => test(),
        };
    }
    let thread = std::thread::current();
    let mut again = unshare();
    again.arg(std::env::current_exe().unwrap()).env(INSIDE, "1");
    let Answer { code, out, err } =
        output(again.args(["--exact", thread.name().unwrap(), "--include-ignored"]));
    // Leave out the inner harness's summary, which would be counted twice.
    let lines: Vec<&str> = out
        .lines()
        .filter(|line| !line.starts_with("test result: "))
        .collect();
    assert!(
        code == 0 && out.contains("ok. 1 passed"),
        "{}\n{err}",
        lines.join("\n")
    );
    for (_, reason) in lines
        .iter()
        .filter_map(|line| line.split_once("skipped: ")?.1.split_once(": "))
    {
        skip(reason);
    }
}

/// Returns the first port of the stored replicas that is already in use.
fn taken_port() -> Option<u16> {
    let mut ports = (0..4).flat_map(|replica| (7441..7446).map(move |port| port + 10 * replica));
    ports.find(|port| {
        let address = ("127.0.0.1", *port);
        TcpListener::bind(address).is_err() || UdpSocket::bind(address).is_err()
    })
}

impl Release {
    /// Returns the path of `name` in the release's directory.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        root.join("released").join(self.commit).join(name)
    }

    /// Reads and parses a JSON file of the release.
    #[must_use]
    pub fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&std::fs::read(self.file(name)).unwrap()).unwrap()
    }

    /// Unpacks the release's data directories into the new directory `into`.
    ///
    /// # Errors
    /// `tar` or `xz` is missing, or fails.
    pub fn unpack(&self, into: &Path) -> Result<(), String> {
        std::fs::create_dir_all(into).unwrap();
        let (archive, mut tar) = (self.file("folders.tar.xz"), Command::new("tar"));
        let tar = tar.arg("--xz").arg("-xf").arg(&archive).arg("-C").arg(into);
        let output = tar.output().map_err(|error| format!("tar: {error}"))?;
        if output.status.success() {
            return Ok(());
        }
        let (archive, error) = (archive.display(), String::from_utf8_lossy(&output.stderr));
        Err(format!("{archive}: {}; is xz installed?", error.trim()))
    }

    /// Returns the directory with the release's `palyra` and `palyrad`, as `tests/released/programs` finds it.
    ///
    /// # Errors
    /// The programs are missing, or do not run on this machine.
    pub fn programs(&self) -> Result<PathBuf, String> {
        let commit = self.commit;
        let runs = |dir: &PathBuf| {
            let version = Command::new(dir.join("palyrad")).arg("version").output();
            dir.join("palyra").is_file() && version.is_ok_and(|output| output.status.success())
        };
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("released/programs");
        let dir = Path::new(output(&mut Command::new(script)).out.trim()).join(commit);
        Some(dir).filter(runs).ok_or_else(|| {
            format!("the programs of {commit} are missing; run tests/released/programs --build {commit}")
        })
    }
}

/// An unpacked copy of a release's data directories: replicas `r1` to `r3`, agents, and an operator.
pub struct StoredCluster {
    /// The directory that holds the copy.
    pub dir: PathBuf,
    release: &'static Release,
    programs: Result<PathBuf, String>,
    clock: Clock,
    /// The feature level at which replicas are pinned when they start.
    pin: Option<u32>,
    replicas: BTreeMap<u64, Process>,
    _watchdog: Watchdog,
    temporary: TempDir,
}

impl StoredCluster {
    /// Unpacks the data into a temporary directory. A failed test keeps it.
    ///
    /// # Errors
    /// The archive cannot be unpacked, or the clock library is missing.
    pub fn unpack(release: &'static Release) -> Result<Self, String> {
        let temporary = TempDir::with_prefix("palyra-test-").unwrap();
        let dir = temporary.path().to_owned();
        release.unpack(&dir)?;
        Ok(Self {
            clock: Clock::at(&dir, release.stopped)?,
            programs: release.programs(),
            release,
            pin: None,
            replicas: BTreeMap::new(),
            _watchdog: block(async { Watchdog::start(&dir, true) }).unwrap(),
            dir,
            temporary,
        })
    }

    /// Returns the reason why the release's programs are unavailable, or `None` if they are available.
    #[must_use]
    pub fn missing_programs(&self) -> Option<&String> {
        self.programs.as_ref().err()
    }

    /// Returns the path of the program `name` in the given build.
    #[must_use]
    pub fn program(&self, build: Build, name: &'static str) -> PathBuf {
        match build {
            Build::Current => binary(name),
            Build::Released => self.programs.as_ref().unwrap().join(name),
        }
    }

    /// Returns a runner for `palyra` of the given build, as this cluster's operator.
    #[must_use]
    pub fn hands(&self, build: Build) -> Hands {
        Hands {
            program: self.program(build, "palyra"),
            home: self.dir.join("operator"),
            dir: self.dir.clone(),
            pids: self.dir.clone(),
            environment: self.clock.environment(),
        }
    }

    /// Runs the current `palyrad journal-verify` on a stopped replica, and returns its JSON output.
    #[must_use]
    pub fn journal(&self, id: u64) -> Value {
        let mut command = Command::new(binary("palyrad"));
        command
            .arg("journal-verify")
            .arg("--data-dir")
            .arg(self.dir.join(format!("r{id}")));
        let output = command.args(["-o", "json"]).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("r{id}: {error}: {said}"))
    }

    /// Sets the wall clock of all processes in this cluster forward or back.
    pub fn shift_days(&mut self, days: i64) {
        self.clock.shift(days * 24 * 3_600);
    }

    /// Sets or removes the variable that pins the feature level, for replicas that start from now on.
    pub fn pin(&mut self, level: Option<u32>) {
        self.pin = level;
    }

    /// Starts a replica and waits until it is ready.
    pub fn start(&mut self, id: u64, build: Build) {
        let mut palyrad = tokio::process::Command::new(self.program(build, "palyrad"));
        palyrad.envs(self.clock.environment());
        palyrad.envs(
            self.pin
                .map(|level| ("PALYRAD_UPGRADE_PIN_FEATURE_LEVEL", level.to_string())),
        );
        let dir = self.dir.join(format!("r{id}"));
        let (log, stdout) = (dir.with_extension("log"), dir.with_extension("out"));
        let spawned = block(async { Process::spawn_replica(&mut palyrad, &dir, &log, Some(&stdout)) });
        let (process, ready) = spawned.unwrap();
        process.write_pid(&self.dir, &format!("r{id}")).unwrap();
        self.replicas.insert(id, process);
        block(ready.wait(READY)).expect(self.release.commit);
    }

    /// Starts all replicas.
    pub fn start_all(&mut self, build: Build) {
        (1..=3).for_each(|id| self.start(id, build));
    }

    /// Stops a replica with SIGTERM and waits until it has exited.
    pub fn stop(&mut self, id: u64) {
        block(self.replicas.remove(&id).unwrap().terminate(READY)).unwrap();
    }

    /// Kills all replicas with SIGKILL.
    pub fn power_off(&mut self) {
        for mut process in std::mem::take(&mut self.replicas).into_values() {
            let _ = block(process.kill());
        }
    }
}

impl Drop for StoredCluster {
    fn drop(&mut self) {
        self.power_off();
        if std::thread::panicking() {
            self.temporary.disable_cleanup(true);
            println!("the test's directory is kept: {}", self.dir.display());
        }
    }
}

//! Runs clusters from the data directories in `tests/released`, with the current programs or those of a [`Release`].
//!
//! The stored replicas have fixed addresses, and their certificates expire. So the tests run in their own network
//! namespace, where those ports are free, and each cluster has a fake wall clock that starts at the time when it was
//! stopped. All processes exit together with the runner's cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use palyra_testkit::Process;
use serde_json::Value;

use crate::cluster::{Cluster, binary, block};
use crate::hands::Hands;

/// The layout of the shared clock page. Included as source, because linking the library would shift our own clock.
#[allow(dead_code, unreachable_pub)]
#[path = "../../jepsen/skew/src/page.rs"]
mod page;

use page::{SETTING_AT, Setting, VARIABLE};

/// An earlier release, with its data in `tests/released`.
#[derive(Debug)]
pub struct Release {
    /// The release's commit, which is also the name of its directory.
    pub commit: &'static str,
    /// The release's feature level.
    pub level: u32,
    /// The time at which the release's cluster was stopped, in seconds since the Unix epoch.
    stopped: u64,
}

/// All releases, oldest first.
pub const RELEASES: &[Release] = &[
    Release {
        commit: "9dfe7bb",
        level: 3,
        stopped: 1_798_127_100,
    },
    Release {
        commit: "6d513a2",
        level: 4,
        stopped: 1_798_226_000,
    },
];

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
/// The environment variable that names the directory with `COMMIT/palyra` and `COMMIT/palyrad`.
const PROGRAMS: &str = "PALYRA_RELEASED_PROGRAMS";
/// The environment variable that is set once this program runs in its own network namespace.
const INSIDE: &str = "PALYRA_TESTS_INSIDE";

/// Re-executes this program in a new network namespace that has only loopback, and returns in the new process. If
/// namespaces are unavailable but the ports are free, it returns in the current process.
///
/// # Errors
/// The reason why the tests have no usable network. Nothing has changed in that case.
pub fn enter_network() -> Result<(), String> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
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
    let tried = unshare()
        .arg("true")
        .output()
        .map_err(|error| format!("unshare: {error}"))?;
    if !tried.status.success() {
        let said = String::from_utf8_lossy(&tried.stderr);
        return match taken_port() {
            Some(port) => Err(format!("port {port} is taken, and {}", said.trim())),
            None => Ok(()),
        };
    }
    let this = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut again = unshare();
    again.arg(this).args(std::env::args().skip(1)).env(INSIDE, "1");
    Err(again.exec().to_string())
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

    /// Returns `$PALYRA_RELEASED_PROGRAMS/COMMIT`, the directory with the release's `palyra` and `palyrad`.
    ///
    /// # Errors
    /// The programs are missing, or do not run on this machine.
    pub fn programs(&self) -> Result<PathBuf, String> {
        let commit = self.commit;
        let runs = |dir: &PathBuf| {
            let version = Command::new(dir.join("palyrad")).arg("version").output();
            dir.join("palyra").is_file() && version.is_ok_and(|output| output.status.success())
        };
        let dir = std::env::var_os(PROGRAMS).map(|dir| Path::new(&dir).join(commit));
        dir.filter(runs).ok_or_else(|| {
            format!(
                "${PROGRAMS}/{commit} has no working programs; run tests/released/programs --build {commit}"
            )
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
    logs: PathBuf,
    replicas: BTreeMap<u64, Process>,
}

impl StoredCluster {
    /// Unpacks the data into the directory of the runner's cluster, whose watchdog also covers these processes.
    ///
    /// # Errors
    /// The archive cannot be unpacked, or the clock library is missing.
    pub fn unpack(cluster: &Cluster, release: &'static Release, name: &str) -> Result<Self, String> {
        let dir = cluster.path().join(name);
        release.unpack(&dir)?;
        Ok(Self {
            clock: Clock::at(&dir, release.stopped)?,
            programs: release.programs(),
            release,
            dir,
            logs: cluster.path().to_path_buf(),
            replicas: BTreeMap::new(),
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
            pids: self.logs.clone(),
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

    /// Advances the wall clock of all processes in this cluster by `days`.
    pub fn advance_days(&mut self, days: u64) {
        self.clock.advance(Duration::from_secs(days * 24 * 3_600));
    }

    /// Starts a replica and waits until it is ready.
    pub fn start(&mut self, id: u64, build: Build) {
        let mut palyrad = tokio::process::Command::new(self.program(build, "palyrad"));
        palyrad.envs(self.clock.environment());
        let dir = self.dir.join(format!("r{id}"));
        let (log, stdout) = (dir.with_extension("log"), dir.with_extension("out"));
        let spawned = block(async { Process::spawn_replica(&mut palyrad, &dir, &log, Some(&stdout)) });
        let (process, ready) = spawned.unwrap();
        let group = self.dir.file_name().unwrap().to_string_lossy();
        process.write_pid(&self.logs, &format!("{group}-r{id}")).unwrap();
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
    }
}

/// A fake wall clock that a preloaded library shows to child processes.
struct Clock {
    page: PathBuf,
    shim: PathBuf,
    offset: i64,
}

impl Clock {
    /// Creates a clock that starts at `now`, in seconds since the Unix epoch.
    fn at(dir: &Path, now: u64) -> Result<Self, String> {
        let here = std::env::current_exe().unwrap();
        let mut folders = here.ancestors().skip(1).take(2);
        let shim = folders.find_map(|folder| {
            let shim = folder.join("libjepsen_skew.so");
            shim.is_file().then_some(shim)
        });
        let page = dir.join("clock");
        std::fs::write(&page, page::blank()).unwrap();
        let real = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let offset = i128::from(now) * 1_000_000_000 - i128::try_from(real.as_nanos()).unwrap();
        let mut clock = Self {
            shim: shim.ok_or("libjepsen_skew.so is missing: cargo build --workspace --bins")?,
            page,
            offset: i64::try_from(offset).unwrap(),
        };
        clock.advance(Duration::ZERO);
        Ok(clock)
    }

    fn advance(&mut self, by: Duration) {
        self.offset += i64::try_from(by.as_nanos()).unwrap();
        let setting = Setting {
            offset: self.offset,
            ..Setting::default()
        };
        let file = File::options().write(true).open(&self.page).unwrap();
        file.write_all_at(&setting.encode(), SETTING_AT as u64).unwrap();
    }

    fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        vec![("LD_PRELOAD", self.shim.clone()), (VARIABLE, self.page.clone())]
    }
}

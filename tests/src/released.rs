//! Clusters and programs of earlier releases, from `tests/released`.
//!
//! Replicas that were stopped find each other by the addresses in their state, and what they were issued ends some day.
//! So these tests run in a network of their own, where the ports of the folders are free, and each cluster has a wall
//! clock that begins where it was stopped. Invariant: what is started here ends with the runner's cluster.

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

/// The layout of a clock's page: the source of the library that is preloaded, for linking it would move our own clock.
#[allow(dead_code, unreachable_pub)]
#[path = "../../jepsen/skew/src/page.rs"]
mod page;

use page::{SETTING_AT, Setting, VARIABLE};

/// A folder of `tests/released`.
#[derive(Debug)]
pub struct Release {
    /// Its name.
    pub commit: &'static str,
    /// The feature level that it brought.
    pub level: u32,
    /// When its cluster was stopped, in seconds since the Unix epoch.
    stopped: u64,
}

/// All of them, the newest last.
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

/// Whose programs run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Build {
    /// Those of this checkout.
    Today,
    /// Those of the release.
    Released,
}

/// For a replica to say that it serves.
const READY: Duration = Duration::from_secs(30);
/// Names a directory that has `COMMIT/palyra` and `COMMIT/palyrad` for releases whose programs are not in the tree.
const PROGRAMS: &str = "PALYRA_RELEASED_PROGRAMS";
/// Set inside of the network.
const INSIDE: &str = "PALYRA_TESTS_INSIDE";

/// Goes on in a network of its own, which has loopback and nothing else, and returns there. A machine that has none to
/// give will do as it is, when the ports are free.
///
/// # Errors
/// Why there is no network for these tests; then nothing has changed.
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
            // Programs see who they are: as a root that can be nobody else, a worker has no user for its tools.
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

/// A port of the folders' replicas that somebody else has.
fn taken_port() -> Option<u16> {
    let mut ports = (0..4).flat_map(|replica| (7441..7446).map(move |port| port + 10 * replica));
    ports.find(|port| {
        let address = ("127.0.0.1", *port);
        TcpListener::bind(address).is_err() || UdpSocket::bind(address).is_err()
    })
}

impl Release {
    /// The file or folder of that name in the folder of this release.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        root.join("released").join(self.commit).join(name)
    }

    /// What a JSON file of this release holds.
    #[must_use]
    pub fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&std::fs::read(self.file(name)).unwrap()).unwrap()
    }

    /// Unpacks its folders into a new one.
    ///
    /// # Errors
    /// Why that does not work here.
    pub fn unpack(&self, into: &Path) -> Result<(), String> {
        unpack(&self.file("folders.tar.xz"), into)
    }

    /// Its `palyra` or `palyrad`: from the directory in `PALYRA_RELEASED_PROGRAMS`, or unpacked at the first call.
    ///
    /// # Errors
    /// Why it cannot run here.
    pub fn program(&self, cluster: &Cluster, name: &str) -> Result<PathBuf, String> {
        if !cfg!(all(target_os = "linux", target_arch = "x86_64")) {
            return Err("the programs of releases are for Linux on x86-64".to_owned());
        }
        let given = std::env::var_os(PROGRAMS).map(|dir| Path::new(&dir).join(self.commit).join(name));
        if let Some(program) = given.filter(|program| program.is_file()) {
            return Ok(program);
        }
        if !self.file("programs.tar.xz").exists() {
            return Err(format!(
                "{PROGRAMS} names no directory with {}/{name}",
                self.commit
            ));
        }
        let dir = cluster.path().join(format!("programs-{}", self.commit));
        if !dir.exists() {
            unpack(&self.file("programs.tar.xz"), &dir)?;
        }
        Ok(dir.join(name))
    }
}

/// Unpacks an archive into a new folder.
fn unpack(archive: &Path, into: &Path) -> Result<(), String> {
    std::fs::create_dir_all(into).unwrap();
    let mut tar = Command::new("tar");
    let tar = tar.arg("--xz").arg("-xf").arg(archive).arg("-C").arg(into);
    let output = tar.output().map_err(|error| format!("tar: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    std::fs::remove_dir_all(into).unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("{}: {}; is xz there?", archive.display(), said.trim()))
}

/// A copy of the folders of a release: replicas `r1` to `r3`, agents `node`, `worker` and `second`, an operator.
pub struct Relics {
    /// Where they are.
    pub dir: PathBuf,
    release: &'static Release,
    programs: Result<BTreeMap<&'static str, PathBuf>, String>,
    clock: Clock,
    logs: PathBuf,
    replicas: BTreeMap<u64, Process>,
}

impl Relics {
    /// Unpacks them below the runner's cluster, which looks after processes.
    ///
    /// # Errors
    /// Why they cannot be used here.
    pub fn unpack(cluster: &Cluster, release: &'static Release, name: &str) -> Result<Self, String> {
        let dir = cluster.path().join(name);
        release.unpack(&dir)?;
        let programs = ["palyra", "palyrad"].map(|name| Ok((name, release.program(cluster, name)?)));
        Ok(Self {
            clock: Clock::at(&dir, release.stopped)?,
            programs: programs.into_iter().collect(),
            release,
            dir,
            logs: cluster.path().to_path_buf(),
            replicas: BTreeMap::new(),
        })
    }

    /// Why the release's own programs cannot be run, if they cannot.
    #[must_use]
    pub fn missing_programs(&self) -> Option<&String> {
        self.programs.as_ref().err()
    }

    /// A program of one of the builds.
    #[must_use]
    pub fn program(&self, build: Build, name: &'static str) -> PathBuf {
        match build {
            Build::Today => binary(name),
            Build::Released => self.programs.as_ref().unwrap()[name].clone(),
        }
    }

    /// `palyra` of one of the builds in the hands of this cluster's operator.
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

    /// What today's `palyrad` says of the journal in the folder of a replica that does not run.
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

    /// Has all clocks of this cluster be ahead by so many days more.
    pub fn days_pass(&mut self, days: u64) {
        self.clock.advance(Duration::from_secs(days * 24 * 3_600));
    }

    /// Starts a replica and waits until it serves.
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

    /// Tells a replica to stop, and waits until it has.
    pub fn stop(&mut self, id: u64) {
        block(self.replicas.remove(&id).unwrap().terminate(READY)).unwrap();
    }

    /// Ends all replicas at once, as a power cut does.
    pub fn power_off(&mut self) {
        for mut process in std::mem::take(&mut self.replicas).into_values() {
            let _ = block(process.kill());
        }
    }
}

impl Drop for Relics {
    fn drop(&mut self) {
        self.power_off();
    }
}

/// A wall clock that processes are shown in place of the machine's.
struct Clock {
    page: PathBuf,
    shim: PathBuf,
    offset: i64,
}

impl Clock {
    /// One that shows `now`, in seconds since the Unix epoch, and goes on from there.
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

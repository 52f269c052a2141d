//! [`Cluster`]: a blocking wrapper around [`palyra_testkit::Cluster`] for end-to-end tests. It panics on errors.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::{LazyLock, mpsc};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use palyra_client::Client;
use palyra_pki::Credential;
use palyra_proto::cluster::v1::StatusResponse;
use palyra_state::limits::FEATURE_LEVEL;
pub use palyra_testkit::Output as Answer;
use palyra_testkit::replica::Ports;
use palyra_testkit::{Network, Settings, process};
use tokio::runtime::Runtime;

/// Runs a future of the test kit to completion. It uses a separate thread and runtime, so that both synchronous and
/// asynchronous tests can call it.
pub fn block<T: Send>(work: impl Future<Output = T> + Send) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    std::thread::scope(|scope| scope.spawn(|| RUNTIME.block_on(work)).join().unwrap())
}

/// Returns the path of the binary `name` from the same build as the tests.
#[must_use]
pub fn binary(name: &str) -> PathBuf {
    let here = std::env::current_exe().unwrap();
    let path = palyra_testkit::built::programs_directory(&here).join(name);
    let shown = path.display();
    assert!(
        path.exists(),
        "{shown} is missing: cargo build --workspace --bins"
    );
    path
}

/// Real `palyrad` processes on loopback, in a temporary directory. A failed test keeps the directory.
pub struct Cluster(
    pub(crate) palyra_testkit::Cluster,
    #[expect(dead_code, reason = "held until the drop")] (Ports, Deadline),
);

/// The longest that a test may keep a cluster.
const TEST_TIMEOUT: Duration = Duration::from_secs(900);

/// Exits the process unless it is dropped within [`TEST_TIMEOUT`], because the test harness would wait for ever.
struct Deadline {
    _cancel: mpsc::Sender<()>,
}

impl Deadline {
    fn start() -> Deadline {
        let (_cancel, cancelled) = mpsc::channel();
        let test = std::thread::current();
        std::thread::spawn(move || {
            if cancelled.recv_timeout(TEST_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                let _ = writeln!(
                    std::io::stderr(),
                    "{} has timed out",
                    test.name().unwrap_or("a test")
                );
                std::process::exit(101);
            }
        });
        Deadline { _cancel }
    }
}

impl Cluster {
    /// Bootstraps a cluster of `count` voters, and waits until it has settled at this build's feature level.
    #[must_use]
    pub fn bootstrap(count: u64) -> Self {
        Self::bootstrap_with(count, Settings::new())
    }

    /// Like [`Cluster::bootstrap`], with `settings` in each replica's `palyrad.toml`.
    pub(crate) fn bootstrap_with(count: u64, settings: Settings) -> Self {
        let pin = settings
            .get("upgrade")
            .and_then(|upgrade| upgrade.get("pin_feature_level")?.as_integer());
        let level = pin.unwrap_or(FEATURE_LEVEL.into());
        let ports = Ports::for_cluster().unwrap();
        let started = palyra_testkit::Cluster::start(None, Network::Loopback(ports.base), count, settings);
        let cluster = Self(block(started).unwrap(), (ports, Deadline::start()));
        block(async {
            for id in 1..=count {
                let client = cluster.client_at(id);
                while !client
                    .status()
                    .await
                    .is_ok_and(|now| i64::from(now.feature_level) == level)
                {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        });
        cluster
    }

    /// Runs `palyrad join` with `token`, under the name `name` and with the directory and ports of replica `id`.
    #[must_use]
    pub fn join(&self, token: &str, name: &str, id: u64) -> Answer {
        let mut replica = self.0.replica(id);
        name.clone_into(&mut replica.name);
        block(replica.join(self.0.palyrad(id), token)).unwrap()
    }

    /// Runs a `palyrad` command to completion.
    #[must_use]
    pub fn palyrad(&self, arguments: &[&str]) -> Answer {
        output(self.0.palyrad(1).as_std_mut().args(arguments))
    }

    /// Runs a `palyra` command to completion, as the first operator.
    #[must_use]
    pub fn palyra(&self, arguments: &[&str]) -> Answer {
        output(self.0.palyra().as_std_mut().args(arguments))
    }

    /// Starts a replica and waits until it is ready.
    pub fn start_replica(&mut self, id: u64) {
        block(self.0.start_replica(id)).unwrap();
    }

    /// Kills a replica with SIGKILL.
    pub fn kill(&mut self, id: u64) {
        block(self.0.kill(id)).unwrap();
    }

    /// Stops a replica with SIGTERM and asserts that it exits with code 0.
    pub fn terminate(&mut self, id: u64) {
        block(self.0.terminate(id)).unwrap_or_else(|error| panic!("{error}\n{}", self.log(id)));
    }

    /// Returns the exit status of a replica that has exited on its own, and removes it from the running ones.
    pub fn ended(&mut self, id: u64) -> Option<ExitStatus> {
        let status = self.0.running.get_mut(&id)?.exited().unwrap()?;
        self.0.running.remove(&id);
        Some(status)
    }

    /// Returns a replica's log.
    #[must_use]
    pub fn log(&self, id: u64) -> String {
        process::read_log(&self.0.log_file(id))
    }

    /// Suspends a replica with SIGSTOP. Its connections stay open.
    pub fn freeze(&self, id: u64) {
        self.0.running[&id].freeze().unwrap();
    }

    /// Resumes a frozen replica.
    pub fn thaw(&self, id: u64) {
        self.0.running[&id].signal(Signal::SIGCONT).unwrap();
    }

    /// Returns the ids of the running replicas.
    #[must_use]
    pub fn running(&self) -> Vec<u64> {
        self.0.running.keys().copied().collect()
    }

    /// Returns the directory that holds all files of this cluster.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.dir()
    }

    /// Returns a replica's data directory.
    #[must_use]
    pub fn folder(&self, id: u64) -> String {
        self.0.replica(id).dir.display().to_string()
    }

    /// Returns a replica's base port plus `offset`.
    #[must_use]
    pub fn port(&self, id: u64, offset: u16) -> u16 {
        self.0.replica(id).base_port + offset
    }

    /// Returns a replica's gRPC address for nodes and operators.
    #[must_use]
    pub fn node_addr(&self, id: u64) -> String {
        self.0.node_address(id)
    }

    /// Returns a replica's enrolment address.
    #[must_use]
    pub fn enrol_addr(&self, id: u64) -> String {
        self.0.enrol_address(id)
    }

    /// Loads the first operator's credential.
    #[must_use]
    pub fn operator(&self) -> Credential {
        self.0.operator().unwrap()
    }

    /// Returns the first operator's `PALYRA_HOME`.
    #[must_use]
    pub fn operator_home(&self) -> PathBuf {
        self.0.operator_home()
    }

    /// Creates a client of replicas 1 to 3, authenticated as the first operator.
    #[must_use]
    pub fn client(&self) -> Client {
        self.0.client_of(&[1, 2, 3]).unwrap()
    }

    /// Creates a client of one replica, authenticated as the first operator.
    #[must_use]
    pub fn client_at(&self, id: u64) -> Client {
        self.0.client_of(&[id]).unwrap()
    }

    /// Waits until the cluster's status satisfies `wanted`. `what` describes the condition for the panic message.
    pub async fn becomes(
        &self,
        what: &str,
        mut wanted: impl FnMut(&StatusResponse) -> bool,
    ) -> StatusResponse {
        let client = self.client();
        eventually(what, async || {
            client.status().await.ok().filter(|status| wanted(status))
        })
        .await
    }
}

impl Drop for Cluster {
    /// Waits for the replicas to exit, so that none writes to the directory while it is being deleted.
    fn drop(&mut self) {
        for process in self.0.running.values_mut() {
            let _ = block(process.kill());
        }
        if std::thread::panicking() {
            println!("the test's directory is kept: {}", self.0.keep().display());
        }
    }
}

/// Polls `ask` until it returns a value. Panics after 60 seconds, which is longer than an idle node may be silent.
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(Instant::now() < until, "gave up waiting for {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Runs a command to completion, whatever its exit code.
pub fn output(command: &mut Command) -> Answer {
    command.output().unwrap().into()
}

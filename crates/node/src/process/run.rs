//! `palyra node run`: locks the data directory, builds the agent, and serves its socket and signals.
//!
//! Invariants: the directory, identity and configuration are validated before the first connection; programs left by an
//! earlier agent are killed before any job starts.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use palyra_proto::node::v1 as wire;
use palyra_worker::files::open_append;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use crate::agent::{Agent, Shutdown};
use crate::capability::measure::{self, Role};
use crate::config::options::{self, Options};
use crate::config::setup::Setup;
use crate::connection::registrar::Registrar;
use crate::connection::route::Route;
use crate::connection::seeds;
use crate::connection::transport::Transport;
use crate::data_dir::{DataDir, KnownReplica, NodeRecord};
use crate::identity::credentials::{Credentials, TlsCredentials};
use crate::jobs::Jobs;
use crate::jobs::ledger::{Ledger, Started};
use crate::jobs::mediation::Prompts;
use crate::jobs::runner::Runner;
use crate::mcp::Servers;
use crate::process::lock::{DirLock, is_group_left, owner, record_owner};
use crate::process::service::{AgentStatus, rotate};
use crate::process::{restart, socket};
use crate::{Error, Kind, Result};

/// How many times to retry the data directory's lock while a process other than an agent holds it.
const LOCK_TRIES: u32 = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(50);
/// The capacity of the queue of restart requests.
const RESTART_REQUESTS: usize = 16;
/// How often the log's size is checked.
const LOG_LOOK: Duration = Duration::from_secs(30);

/// The parameters of [`run()`].
#[derive(Debug, Clone, Default)]
pub struct RunConfig {
    /// The node's data directory; see [`crate::data_dir::default_dir`].
    pub data_dir: PathBuf,
    /// Options that extend `node.toml`. They are saved for the next start.
    pub options: Options,
    /// Additional replica addresses to try; see [`crate::replicas_at`].
    pub replicas: Vec<KnownReplica>,
    /// If set, the node must run as a worker.
    pub worker: Option<WorkerConfig>,
    /// If set, the node also runs an egress proxy.
    pub proxy: Option<crate::egress::ProxyConfig>,
    /// Set by [`crate::service::start`]. The agent starts a new session (`setsid`) so that it outlives the terminal.
    pub detached: bool,
}

/// Where to find the worker's configuration and its warden program.
#[derive(Debug, Clone, Default)]
pub struct WorkerConfig {
    /// The worker's configuration file. Default: `[worker]` in `node.toml`.
    pub file: Option<PathBuf>,
    /// The command that starts a warden. Default: the running executable.
    pub warden: Option<palyra_worker::warden::supervise::Program>,
}

/// The reason why the agent exited successfully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunEnd {
    /// The agent received SIGTERM, SIGINT or SIGHUP.
    Stopped,
}

/// Runs the agent until SIGTERM, SIGINT or SIGHUP.
///
/// Errors: no identity, another agent in this directory, invalid configuration, a revoked or unrecoverable certificate
/// (exit code 3), or another agent with the same identity (exit code 11).
pub async fn run(config: RunConfig) -> Result<RunEnd> {
    if config.detached {
        // This fails only if the process already leads its group, which is acceptable.
        let _ = nix::unistd::setsid();
    }
    let data = DataDir::open_mounted(&config.data_dir)?;
    let _lock = lock_data_dir(&data).await?;
    record_owner(&data)?;
    let signalled = stop_on_signals()?;
    let (stop_agent, stop) = watch::channel(false);
    let prompts = Arc::new(Prompts::default());
    let (agent, status) = assemble(&data, &config, Arc::clone(&prompts), stop)?;
    let _proxy = match &config.proxy {
        Some(proxy) => Some(crate::egress::start(&data, proxy).await?),
        None => None,
    };
    if !config.detached {
        // For a background agent, `service::start` has already saved the options.
        options::remember(&data, &config.options)?;
    }
    let (restarts, mut requests) = mpsc::channel(RESTART_REQUESTS);
    if config.proxy.is_some() {
        requests.close();
    }
    let restart = restart::due(data.dir().to_path_buf(), requests, status.clone());
    let stopping = tokio::spawn(stop_when(signalled.clone(), restart, stop_agent.clone()));
    let answering = tokio::spawn(socket::serve(socket::bind(&data)?, status, prompts, restarts));
    // Only a background agent writes to the log file, so only it needs to rotate the file.
    let log = config
        .detached
        .then(|| tokio::spawn(keep_log_short(data.log_file())));
    tracing::info!(device = %agent.device_id, folder = %data.dir().display(), "the agent runs");
    let ended = Box::pin(agent.run()).await;
    answering.abort();
    if let Some(log) = log {
        log.abort();
    }
    data.remove("run/agent.sock")?;
    data.remove("run/agent.pid")?;
    if ended.is_err() || !*stop_agent.borrow() {
        stopping.abort();
    }
    ended?;
    match stopping.await {
        Ok(Some(restart)) if !*signalled.borrow() => Err(restart.execute(&data, config.detached)),
        _ => Ok(RunEnd::Stopped),
    }
}

/// Stops the agent on a signal or a restart request. Returns the request if that was the cause.
async fn stop_when(
    mut signalled: watch::Receiver<bool>,
    restart: impl Future<Output = Option<restart::Request>>,
    stop: watch::Sender<bool>,
) -> Option<restart::Request> {
    let restart = tokio::select! {
        _ = signalled.wait_for(|signalled| *signalled) => None,
        Some(restart) = restart => Some(restart),
    };
    stop.send_replace(true);
    restart
}

/// Locks the data directory. It retries because the `status` and `stop` commands also take the lock for a moment.
async fn lock_data_dir(data: &DataDir) -> Result<DirLock> {
    for _ in 0..LOCK_TRIES {
        if let Some(lock) = DirLock::agent(data)? {
            return Ok(lock);
        }
        if owner(data)?.is_some() {
            break;
        }
        tokio::time::sleep(LOCK_PAUSE).await;
    }
    Err(already_running(data))
}

/// Rotates the log when it grows too large, and redirects stdout and stderr to the new file.
async fn keep_log_short(path: PathBuf) {
    loop {
        tokio::time::sleep(LOG_LOOK).await;
        let log = match rotate(&path) {
            Ok(true) => open_append(&path),
            Ok(false) => continue,
            Err(error) => Err(error),
        };
        let redirected = log.and_then(|log| {
            let failed = |error: nix::Error| Error::io("write to", &path, &error.into());
            nix::unistd::dup2_stdout(&log).map_err(failed)?;
            nix::unistd::dup2_stderr(&log).map_err(failed)
        });
        if let Err(error) = redirected {
            tracing::warn!(%error, "the log could not be rotated");
        }
    }
}

fn already_running(data: &DataDir) -> Error {
    let message = format!("an agent runs in {} already", data.dir().display());
    Error::new(
        Kind::Conflict,
        "N0107",
        message,
        "see it with `palyra node status`, stop it with `palyra node stop`",
    )
}

fn assemble(
    data: &DataDir,
    config: &RunConfig,
    prompts: Arc<Prompts>,
    stop: watch::Receiver<bool>,
) -> Result<(Agent, watch::Receiver<AgentStatus>)> {
    let Some(mut record) = data.record()? else {
        let message = format!("{} holds no identity", data.dir().display());
        return Err(Error::new(
            Kind::Precondition,
            "N0101",
            message,
            "pair this machine first: palyra node pair",
        ));
    };
    let setup = read_setup(data, config)?;
    seeds::add(data, &mut record, &config.replicas)?;
    let credentials = TlsCredentials::open(data)?;
    check_owner(&credentials, &record)?;
    let (ledger, left) = Ledger::open(&data.ledger_dir())?;
    end_leftovers(&left);
    let ledger = Arc::new(Mutex::new(ledger));
    let (status, status_receiver) = watch::channel(first_status(&record, &setup, &credentials));
    let (events, event_receiver) = mpsc::unbounded_channel();
    let (dir, device_id) = (data.dir().to_path_buf(), record.device_id.clone());
    let registration = wire::RegisterRequest {
        device_id: device_id.clone(),
        ..setup.registration
    };
    let manager = crate::worker::open(data, &setup.owners, config.worker.as_ref(), &device_id)?;
    let servers = Servers::new(setup.servers, &setup.capabilities, data);
    let runner = Runner::new(
        setup.capabilities,
        Arc::clone(&servers),
        Arc::clone(&ledger),
        prompts,
        dir,
        status_receiver.clone(),
        events,
    );
    let agent = Agent {
        device_id: record.device_id.clone(),
        registration,
        registered: false,
        jobs: Jobs::new(runner, ledger),
        events: event_receiver,
        credentials: Box::new(credentials),
        route: Route::new(record.replicas.clone()),
        supervisors: servers.start(data, status.clone()),
        registrar: Registrar::new(servers),
        status,
        shutdown: Shutdown::new(stop),
        data: data.clone(),
        record,
        superseded_at: None,
        refusals: 0,
        transport: Transport::new(setup.choice),
        fallback: String::new(),
        facts: crate::facts::Reporter::default(),
        schemas: crate::schemas::Reporter::default(),
        manager,
    };
    Ok((agent, status_receiver))
}

/// Checks that the certificate belongs to the device that the data directory names.
fn check_owner(credentials: &TlsCredentials, record: &NodeRecord) -> Result<()> {
    if credentials.device_id() != record.device_id {
        let message = format!(
            "the certificate belongs to device {}, but the data directory to {}",
            credentials.device_id(),
            record.device_id
        );
        return Err(Error::new(
            Kind::Precondition,
            "N0104",
            message,
            "pair again: palyra node pair --replace",
        ));
    }
    Ok(())
}

/// Reads the configuration, and adds the capability with which a worker or proxy reports its software.
fn read_setup(data: &DataDir, config: &RunConfig) -> Result<Setup> {
    let mut setup = Setup::read(data.config()?, &config.options)?;
    let file = config.worker.as_ref().map(|worker| worker.file.as_deref());
    let role = match file {
        _ if config.proxy.is_some() => Role::Proxy,
        Some(Some(file)) => Role::Worker("--config", file),
        _ if setup.owners.worker.is_some() => Role::Worker("--data-dir", data.dir()),
        _ => return Ok(setup),
    };
    if let Some(capability) = measure::capability(role, &setup.capabilities) {
        setup.add(capability);
    }
    Ok(setup)
}

fn first_status(record: &NodeRecord, setup: &Setup, credentials: &TlsCredentials) -> AgentStatus {
    let (fingerprint, not_after_ms) = credentials.describe();
    let obstacles = setup.obstacles();
    for obstacle in &obstacles {
        tracing::warn!("this capability cannot be run: {obstacle}");
    }
    let names = setup
        .capabilities
        .iter()
        .map(|capability| capability.name.clone());
    AgentStatus {
        pid: std::process::id(),
        device_id: record.device_id.clone(),
        name: record.name.clone(),
        state: "connecting".to_owned(),
        capabilities: names.collect(),
        obstacles,
        fingerprint,
        not_after_ms,
        ..AgentStatus::default()
    }
}

/// Kills the process groups left by a crashed agent, so that two runs of one job cannot overlap.
fn end_leftovers(left: &[Started]) {
    for started in left.iter().filter(|started| is_group_left(started)) {
        tracing::warn!(pid = started.pid, "killing a program left by an earlier agent");
        if let Ok(group) = i32::try_from(started.pid) {
            // The group may have exited since the check.
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
    }
}

fn stop_on_signals() -> Result<watch::Receiver<bool>> {
    let failed = |error: std::io::Error| Error::internal(format!("signals cannot be handled: {error}"));
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    // SIGHUP (the terminal closed) triggers a graceful shutdown, unless `nohup` started the agent.
    let ignored = std::fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status));
    let mut hangup = (!ignored)
        .then(|| signal(SignalKind::hangup()).map_err(failed))
        .transpose()?;
    let (stop, stopped) = watch::channel(false);
    tokio::spawn(async move {
        let hung_up = async {
            match hangup.as_mut() {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = hung_up => {}
        }
        tracing::info!("asked to stop");
        stop.send_replace(true);
        // Keep the sender alive, so that receivers do not mistake a closed channel for a stop request.
        stop.closed().await;
    });
    Ok(stopped)
}

/// Whether the process ignores SIGHUP, according to the `SigIgn` mask in `/proc/self/status` (its lowest bit).
#[must_use]
pub fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::lock::identify;
    use crate::testing::Fifo;

    #[test]
    fn ignored_sighup_is_detected_from_the_process_signal_mask() {
        assert!(ignores_hangup(
            "Name:\tx\nSigIgn:\t0000000000001001\nSigCgt:\t0\n"
        ));
        assert!(!ignores_hangup("Name:\tx\nSigIgn:\t0000000000001000\n"));
        assert!(!ignores_hangup(""));
    }

    #[tokio::test]
    async fn orphaned_children_of_exited_program_are_killed() {
        use std::os::unix::process::CommandExt;
        // A process group without the agent's environment variable is unrelated, and must not be killed.
        for (mark, ours) in [("ANOTHER", false), ("PALYRA_DISPATCH_ID", true)] {
            let mut held = Fifo::new();
            let (path, gate) = (held.path(), held.gate());
            let script = format!("exec 3>{path}; echo up >&3; sleep 1000 & read line <{gate}");
            let mut command = std::process::Command::new("/bin/sh");
            command.args(["-c", &script]).env(mark, "x").process_group(0);
            let mut program = command.spawn().unwrap();
            held.opened().await;
            let started = identify(program.id()).unwrap();
            held.open_gate().await;
            program.wait().unwrap();
            assert_eq!(is_group_left(&started), ours);
            if ours {
                end_leftovers(&[started]);
            } else {
                killpg(Pid::from_raw(program.id().cast_signed()), Signal::SIGKILL).unwrap();
            }
            held.released().await;
        }
    }

    #[tokio::test]
    async fn agent_starts_even_if_its_directory_is_briefly_locked() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        let look = DirLock::agent(&data).unwrap().unwrap();
        let (taken, ()) = tokio::join!(lock_data_dir(&data), async {
            tokio::task::yield_now().await;
            drop(look);
        });
        let _lock = taken.unwrap();
        record_owner(&data).unwrap();
        assert_eq!(lock_data_dir(&data).await.err().unwrap().code, "N0107");
    }
}

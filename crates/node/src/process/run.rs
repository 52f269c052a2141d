//! `palyra node run`: locks the data directory, builds the agent, and serves its socket and signals.
//!
//! Invariants: the directory, identity and configuration are validated before the first connection; programs left by an
//! earlier agent are killed before any job starts.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palyra_capability::measure::{self, Role};
use palyra_capability::{Capability, UPGRADE};
use palyra_host::error::{Error, Kind, Result};
use palyra_proto::node::v1 as wire;
use palyra_worker::files::open_append;
use tokio::sync::{mpsc, watch};

use crate::agent::connection::link::Link;
use crate::agent::connection::registrar::Registrar;
use crate::agent::connection::route::Route;
use crate::agent::connection::transport;
use crate::agent::setup::Setup;
use crate::agent::{Agent, Shutdown};
use crate::base::status::AgentStatus;
use crate::base::sys::{self, Signal, Signals, Started};
use crate::config::options::{self};
use crate::data_dir::lock::{DirLock, is_group_left, owner, record_owner};
use crate::data_dir::{DataDir, NodeRecord};
use crate::identity::credentials::{Credentials, TlsCredentials};
use crate::jobs::Jobs;
use crate::jobs::executor::Executor;
use crate::jobs::ledger::Ledger;
use crate::jobs::mediation::Prompts;
use crate::mcp::Servers;
use crate::network::{self, seeds};
use crate::process::reload::{Reloader, Reloads};
use crate::process::service::rotate;
use crate::process::{restart, socket};
use crate::upgrade::{self, launcher, starts};

pub use crate::config::run::{RunConfig, WorkerConfig};

/// How many times to retry the data directory's lock while a process other than an agent holds it.
const LOCK_TRIES: u32 = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(50);
/// The capacity of the queue of restart requests.
const RESTART_REQUESTS: usize = 16;
/// How often the log's size is checked.
const LOG_LOOK: Duration = Duration::from_secs(30);

/// The reason why the agent exited successfully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunEnd {
    /// The agent received SIGTERM or SIGINT, or its terminal closed.
    Stopped,
}

/// Runs the agent until SIGTERM or SIGINT, or until its terminal closes. SIGHUP reloads the capability files.
///
/// Errors: no identity, another agent in this directory, invalid configuration, a revoked or unrecoverable certificate
/// (exit code 3), or another agent with the same identity (exit code 11).
pub async fn run(config: RunConfig) -> Result<RunEnd> {
    sys::become_agent(config.detached)?;
    let data = DataDir::open_mounted(&config.data_dir)?;
    #[cfg(target_os = "linux")]
    if let Some(unit) =
        crate::config::systemd::Unit::managed(&data).filter(|_| nix::unistd::geteuid().is_root())
    {
        let (why, next) = (
            "an agent with a root runner does not run as root",
            format!("systemctl start {}", unit.name),
        );
        return Err(Error::new(Kind::Precondition, "N1320", why, next));
    }
    // During a trial, the launcher holds the lock and is the recorded agent.
    let lock = match upgrade::is_child() {
        true => None,
        false => Some(lock_data_dir(&data).await?),
    };
    // On a full disk the agent must still connect, so that a job can make room.
    if lock.is_some()
        && let Err(error) = record_owner(&data)
    {
        tracing::warn!(%error, "`palyra node stop` will not find this agent");
    }
    let (signalled, hangups) = follow_signals()?;
    if !Box::pin(launcher::launch(&data, &config, lock.as_ref(), signalled.clone())).await? {
        return Ok(RunEnd::Stopped);
    }
    let settling = tokio::spawn(starts::settle(data.clone()));
    let ended = serve(data.clone(), config, signalled, hangups).await;
    settling.abort();
    starts::survived(&data);
    ended
}

/// Runs this program's agent in a locked data directory.
async fn serve(
    data: DataDir,
    config: RunConfig,
    signalled: watch::Receiver<bool>,
    hangups: watch::Receiver<()>,
) -> Result<RunEnd> {
    let (stop_agent, stop) = watch::channel(false);
    let prompts = Arc::new(Prompts::default());
    let (mut agent, reloader) = assemble(&data, &config, Arc::clone(&prompts), stop)?;
    crate::bundles::driver::start(&reloader.executor.machine);
    tokio::spawn(crate::bundles::saved::run(Arc::clone(&reloader.executor.machine)));
    agent.jobs.resume();
    resume_upgrade(&data, &config, &mut agent.jobs);
    let status = agent.status.subscribe();
    let reloads = Reloads::of(&reloader);
    tokio::spawn(reloads.clone().follow(hangups));
    tokio::spawn(reloads.clone().await_directories());
    let _proxy = match &config.proxy {
        Some(proxy) => Some(crate::roles::egress::start(&data, proxy).await?),
        None => None,
    };
    if !config.detached && !upgrade::is_child() {
        // Otherwise `service::start` or the launcher has already saved the options.
        options::remember(&data, &config.options)?;
        network::keep_proxy(data.dir())?;
    }
    let (restarts, mut requests) = mpsc::channel(RESTART_REQUESTS);
    if config.proxy.is_some() || upgrade::is_child() {
        requests.close();
    }
    let restart = restart::due(data.dir().to_path_buf(), requests, status.clone());
    let stopping = tokio::spawn(stop_when(
        signalled.clone(),
        restart,
        Arc::clone(&reloader.executor),
        stop_agent.clone(),
    ));
    let listener = socket::bind(&data)?;
    let answering = tokio::spawn(socket::serve(listener, status, prompts, restarts, reloads));
    let refilling = tokio::spawn(data.clone().keep_reserve());
    // Only a background agent writes to the log file, so only it needs to rotate the file.
    let log = config
        .detached
        .then(|| tokio::spawn(keep_log_short(data.log_file())));
    tracing::info!(device = %agent.device_id, folder = %data.dir().display(), "the agent runs");
    let ended = Box::pin(agent.run()).await;
    answering.abort();
    refilling.abort();
    if let Some(log) = log {
        log.abort();
    }
    data.remove("run/agent.sock")?;
    if !upgrade::is_child() {
        data.remove("run/agent.pid")?;
    }
    if ended.is_err() || !*stop_agent.borrow() {
        stopping.abort();
    }
    ended?;
    // A restart or an upgrade replaces this process, and does not return to `run`.
    starts::survived(&data);
    match stopping.await {
        _ if *signalled.borrow() => Ok(RunEnd::Stopped),
        Ok(Some(Next::Restart(restart))) => Err(restart.execute(&data, config.detached)),
        Ok(Some(Next::Launcher)) => launcher::hand_over(&data, &config).map(|()| RunEnd::Stopped),
        _ => Ok(RunEnd::Stopped),
    }
}

/// The program that follows a stopped agent.
enum Next {
    Restart(restart::Request),
    Launcher,
}

/// Stops the agent on a signal, a restart request or an upgrade. Returns `None` after a signal.
async fn stop_when(
    mut signalled: watch::Receiver<bool>,
    restart: impl Future<Output = Option<restart::Request>>,
    executor: Arc<Executor>,
    stop: watch::Sender<bool>,
) -> Option<Next> {
    let next = tokio::select! {
        _ = signalled.wait_for(|signalled| *signalled) => None,
        Some(restart) = restart => Some(Next::Restart(restart)),
        () = executor.upgrades.handover.notified() => Some(Next::Launcher),
    };
    (executor.machine.bundles.is_stopping).store(true, std::sync::atomic::Ordering::Relaxed);
    stop.send_replace(true);
    next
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
        let redirect = |log| sys::redirect_output(log).map_err(|error| Error::io("write to", &path, &error));
        let redirected = log.and_then(redirect);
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

fn paired_record(data: &DataDir) -> Result<NodeRecord> {
    data.record()?.ok_or_else(|| {
        let message = format!("{} holds no identity", data.dir().display());
        let next = "pair this machine first: palyra node pair";
        Error::new(Kind::Precondition, "N0101", message, next)
    })
}

fn assemble(
    data: &DataDir,
    config: &RunConfig,
    prompts: Arc<Prompts>,
    stop: watch::Receiver<bool>,
) -> Result<(Agent, Arc<Reloader>)> {
    let mut record = paired_record(data)?;
    let tolerance = crate::agent::setup::tolerance_at_start(data, &config.options);
    let setup = Setup::read(data.dir(), data.config()?, &config.options, &tolerance)?;
    let link = Link::open(&setup, config)?;
    seeds::add(data, &mut record, &config.replicas)?;
    let (transport, ways) = transport::before_sessions(data, &setup, &record.replicas)?;
    let credentials = TlsCredentials::open(data)?;
    check_owner(&credentials, &record)?;
    let (ledger, left) = Ledger::open(&data.ledger_dir())?;
    end_leftovers(&left);
    crate::jobs::files::remove_leftovers(data.dir());
    let ledger = Arc::new(Mutex::new(ledger));
    let (status, status_receiver) = watch::channel(first_status(&record, &credentials));
    let (events, event_receiver) = mpsc::unbounded_channel();
    let (dir, device_id) = (data.dir().to_path_buf(), record.device_id.clone());
    let registration = wire::RegisterRequest {
        device_id: device_id.clone(),
        ..setup.registration.clone()
    };
    let manager = crate::roles::worker::open(data, &setup.owners, config, &device_id)?;
    let (servers, kept) = (Arc::<Servers>::default(), Arc::clone(&ledger));
    let executor = Executor::new(
        Vec::new(),
        Arc::clone(&servers),
        kept,
        prompts,
        dir,
        status_receiver,
        events,
    );
    let registrar = Registrar::new(Arc::clone(&servers));
    let reloader = Reloader {
        data: data.clone(),
        options: config.options.clone(),
        measure: measure_of(data, config, &setup),
        connection: setup.connection(),
        entries: Mutex::default(),
        setup: Mutex::new(setup),
        executor: Arc::clone(&executor),
        servers: Arc::clone(&servers),
        accepted: registrar.accepted(),
        status: status.clone(),
    };
    let reloader = reloader.start();
    let agent = Agent {
        device_id: record.device_id.clone(),
        registration,
        registered: false,
        jobs: Jobs::new(executor, ledger),
        events: event_receiver,
        credentials: Box::new(credentials),
        route: Route::new(record.replicas.clone()),
        supervisors: servers.start(data, status.clone()),
        registrar,
        status,
        shutdown: Shutdown::new(stop),
        data: data.clone(),
        record,
        superseded_at: None,
        refusals: 0,
        transport,
        ways,
        why_no_quic: String::new(),
        fallback: String::new(),
        link,
        facts: crate::facts::Reporter::new(Arc::clone(&reloader.executor.machine.facts)),
        manager,
    };
    Ok((agent, reloader))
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

/// The capability with which a worker or proxy reports its software.
fn measure_of(data: &DataDir, config: &RunConfig, setup: &Setup) -> Option<Capability> {
    let file = config.worker.as_ref().map(|worker| worker.file.as_deref());
    let role = match file {
        _ if config.proxy.is_some() => Role::Proxy,
        Some(Some(file)) => Role::Worker(data.dir(), Some(file)),
        _ if setup.owners.worker.is_some() => Role::Worker(data.dir(), None),
        _ => return None,
    };
    measure::capability(role)
}

fn first_status(record: &NodeRecord, credentials: &TlsCredentials) -> AgentStatus {
    let (fingerprint, not_after_ms) = credentials.describe();
    AgentStatus {
        pid: std::process::id(),
        device_id: record.device_id.clone(),
        name: record.name.clone(),
        state: "connecting".to_owned(),
        fingerprint,
        not_after_ms,
        ..AgentStatus::default()
    }
}

/// Kills the process groups left by a crashed agent, so that two runs of one job cannot overlap.
fn end_leftovers(left: &[Started]) {
    for started in left.iter().filter(|started| is_group_left(started)) {
        tracing::warn!(pid = started.pid, "killing a program left by an earlier agent");
        sys::kill_group(started.pid);
    }
}

/// Returns whether a signal asked the agent to stop, and a channel that changes with each SIGHUP.
fn follow_signals() -> Result<(watch::Receiver<bool>, watch::Receiver<()>)> {
    let failed = |error: std::io::Error| Error::internal(format!("signals cannot be handled: {error}"));
    let ignored = std::fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status));
    let mut signals = Signals::new(ignored).map_err(failed)?;
    let (stop, stopped) = watch::channel(false);
    let (hang_up, hangups) = watch::channel(());
    let reloads = match std::env::var("PALYRA_SIGHUP")
        .unwrap_or_default()
        .trim()
        .to_lowercase()
        .as_str()
    {
        "" | "reload" => true,
        "stop" => false,
        other => {
            tracing::warn!("PALYRA_SIGHUP is {other:?}, not stop or reload, so SIGHUP reloads");
            true
        }
    };
    tokio::spawn(async move {
        while signals.next().await == Signal::Hangup && reloads {
            hang_up.send_replace(());
        }
        tracing::info!("asked to stop");
        stop.send_replace(true);
        // Keep the sender alive, so that receivers do not mistake a closed channel for a stop request.
        stop.closed().await;
    });
    Ok((stopped, hangups))
}

/// Whether the process ignores SIGHUP, according to the `SigIgn` mask in `/proc/self/status` (its lowest bit).
#[must_use]
pub fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

/// Takes over the job of an upgrade that an earlier process began.
fn resume_upgrade(data: &DataDir, config: &RunConfig, jobs: &mut Jobs) {
    let offered = jobs.executor.slots.get(UPGRADE).map(|slot| slot.capability);
    if let Some(job) = upgrade::resume(data, config, &jobs.executor.upgrades, offered.as_deref()) {
        jobs.assign(job);
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use crate::base::testing::Fifo;
    use crate::data_dir::lock::identify;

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
                sys::kill_group(program.id());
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

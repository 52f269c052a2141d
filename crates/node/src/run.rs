//! `palyra node run`: the agent as a process: folder, lock, configuration, socket, signals.
//!
//! What never lives here: logging setup (the binary's) and the agent's loop (see `agent`).
//!
//! Invariants: everything that can be wrong with folder, identity and configuration is found before the first
//! connection; programs that an earlier agent left are ended before anything begins.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use palyra_proto::node::v1 as wire;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use crate::agent::{Agent, Shutdown};
use crate::carrier::Carrier;
use crate::home::{Home, KnownReplica, NodeRecord, open_append};
use crate::jobs::Jobs;
use crate::ledger::{Ledger, Started};
use crate::link::{Link, TlsLink};
use crate::lock::{FolderLock, is_group_left, owner, record_owner};
use crate::mediation::Desk;
use crate::options::Options;
use crate::route::Route;
use crate::service::{AgentStatus, rotate};
use crate::setup::Setup;
use crate::work::Worker;
use crate::{Error, Kind, Result, options, restart, seeds, socket, worker};

/// How often, and how far apart, the folder is tried that somebody holds who is no agent.
const LOCK_TRIES: u32 = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(50);
/// Restart requests that may wait while an earlier one waits for its job.
const RESTART_REQUESTS: usize = 16;
/// How often the length of the log is looked at.
const LOG_LOOK: Duration = Duration::from_secs(30);

/// How to run the agent.
#[derive(Debug, Clone, Default)]
pub struct RunConfig {
    /// The node's data folder; see [`crate::home::default_dir`].
    pub data_dir: PathBuf,
    /// What it offers beside what `node.toml` says, and how. Remembered for the next start.
    pub options: Options,
    /// Where to look for the cluster, beside the replicas that the node knows; see [`crate::replicas_at`].
    pub replicas: Vec<KnownReplica>,
    /// Be a worker: with what `[worker]` of `node.toml` says, or this file.
    pub worker: Option<WorkerConfig>,
    /// Be an egress proxy.
    pub proxy: Option<crate::egress::ProxyConfig>,
    /// Started by [`crate::service::start`]: become the leader of a session of its own, so that the
    /// terminal's end is not the agent's.
    pub detached: bool,
}

/// Where the description of a worker is.
#[derive(Debug, Clone, Default)]
pub struct WorkerConfig {
    /// A file of its own; absent: `[worker]` of `node.toml`.
    pub file: Option<PathBuf>,
    /// How wardens are started; absent: this program.
    pub warden: Option<worker::supervise::Program>,
}

/// Why the agent ended without a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunEnd {
    /// SIGTERM, SIGINT or SIGHUP.
    Stopped,
}

/// Runs the agent until SIGTERM, SIGINT or SIGHUP.
///
/// Errors: no identity, an agent that runs already in this folder, a broken configuration, revocation or a
/// dead certificate (exit code 3), another agent with the same identity (exit code 11).
pub async fn run(config: RunConfig) -> Result<RunEnd> {
    if config.detached {
        // Fails only for a process that leads its group already, which is as good.
        let _ = nix::unistd::setsid();
    }
    let home = Home::open_mounted(&config.data_dir)?;
    let _lock = take_folder(&home).await?;
    record_owner(&home)?;
    let signalled = stop_on_signals()?;
    let (stop_agent, stop) = watch::channel(false);
    let desk = Arc::new(Desk::default());
    let (agent, status) = assemble(&home, &config, Arc::clone(&desk), stop)?;
    let _proxy = match &config.proxy {
        Some(proxy) => Some(crate::egress::start(&home, proxy).await?),
        None => None,
    };
    if !config.detached {
        // Who starts it in the background has done so.
        options::remember(&home, &config.options)?;
    }
    let (restarts, mut requests) = mpsc::channel(RESTART_REQUESTS);
    if config.proxy.is_some() {
        requests.close();
    }
    let restart = restart::due(home.dir().to_path_buf(), requests, status.clone());
    let stopping = tokio::spawn(stop_when(signalled.clone(), restart, stop_agent.clone()));
    let answering = tokio::spawn(socket::serve(socket::bind(&home)?, status, desk, restarts));
    // Its output is the log file; in front, or under systemd, it is somebody else's.
    let log = config
        .detached
        .then(|| tokio::spawn(keep_log_short(home.log_file())));
    tracing::info!(device = %agent.device_id, folder = %home.dir().display(), "the agent runs");
    let ended = Box::pin(agent.run()).await;
    answering.abort();
    if let Some(log) = log {
        log.abort();
    }
    home.remove("run/agent.sock")?;
    home.remove("run/agent.pid")?;
    if ended.is_err() || !*stop_agent.borrow() {
        stopping.abort();
    }
    ended?;
    match stopping.await {
        Ok(Some(restart)) if !*signalled.borrow() => Err(restart.execute(&home, config.detached)),
        _ => Ok(RunEnd::Stopped),
    }
}

/// Stops the agent on a signal, or for a restart, which it then returns.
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

/// Takes the folder. `status` and `stop` see whether it is held by holding it for an instant, and an agent that
/// is being started must not give up for that.
async fn take_folder(home: &Home) -> Result<FolderLock> {
    for _ in 0..LOCK_TRIES {
        if let Some(lock) = FolderLock::agent(home)? {
            return Ok(lock);
        }
        if owner(home)?.is_some() {
            break;
        }
        tokio::time::sleep(LOCK_PAUSE).await;
    }
    Err(already_running(home))
}

/// Puts the log aside whenever it has grown long, and goes on in a new one.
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
            tracing::warn!(%error, "the log could not be put aside");
        }
    }
}

fn already_running(home: &Home) -> Error {
    let message = format!("an agent runs in {} already", home.dir().display());
    Error::new(
        Kind::Conflict,
        "N0107",
        message,
        "see it with `palyra node status`, stop it with `palyra node stop`",
    )
}

fn assemble(
    home: &Home,
    config: &RunConfig,
    desk: Arc<Desk>,
    stop: watch::Receiver<bool>,
) -> Result<(Agent, watch::Receiver<AgentStatus>)> {
    let Some(mut record) = home.record()? else {
        let message = format!("{} holds no identity", home.dir().display());
        return Err(Error::new(
            Kind::Precondition,
            "N0101",
            message,
            "pair this machine first: palyra node pair",
        ));
    };
    let setup = Setup::read(home.config()?, &config.options)?;
    seeds::add(home, &mut record, &config.replicas)?;
    let link = TlsLink::open(home)?;
    if link.device_id() != record.device_id {
        let message = format!(
            "the certificate is {}'s, the folder {}'s",
            link.device_id(),
            record.device_id
        );
        return Err(Error::new(
            Kind::Precondition,
            "N0104",
            message,
            "pair again: palyra node pair --replace",
        ));
    }
    let (ledger, left) = Ledger::open(&home.ledger_dir())?;
    end_leftovers(&left);
    let ledger = Arc::new(Mutex::new(ledger));
    let (status, status_receiver) = watch::channel(first_status(&record, &setup, &link));
    let (events, event_receiver) = mpsc::unbounded_channel();
    let (dir, device_id) = (home.dir().to_path_buf(), record.device_id.clone());
    let registration = wire::RegisterRequest {
        device_id: device_id.clone(),
        ..setup.registration
    };
    let worker = Worker::new(
        setup.capabilities,
        Arc::clone(&ledger),
        desk,
        dir,
        status_receiver.clone(),
        events,
    );
    let agent = Agent {
        device_id: record.device_id.clone(),
        registration,
        registered: false,
        jobs: Jobs::new(worker, ledger),
        events: event_receiver,
        link: Box::new(link),
        route: Route::new(record.replicas.clone()),
        status,
        shutdown: Shutdown::new(stop),
        home: home.clone(),
        record,
        superseded_at: None,
        refusals: 0,
        carrier: Carrier::new(setup.choice),
        fallback: String::new(),
        desk: worker::desk_of(home, &setup.owners, config.worker.as_ref(), &device_id)?,
    };
    Ok((agent, status_receiver))
}

fn first_status(record: &NodeRecord, setup: &Setup, link: &TlsLink) -> AgentStatus {
    let (fingerprint, not_after_ms) = link.describe();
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

/// Ends the process groups of an earlier agent that died: two runs of one dispatch must not overlap.
fn end_leftovers(left: &[Started]) {
    for started in left.iter().filter(|started| is_group_left(started)) {
        tracing::warn!(
            pid = started.pid,
            "a program of an earlier agent still runs; it is ended"
        );
        if let Ok(group) = i32::try_from(started.pid) {
            // It may end on its own in between.
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
    }
}

fn stop_on_signals() -> Result<watch::Receiver<bool>> {
    let failed = |error: std::io::Error| {
        Error::new(
            Kind::Internal,
            "N0001",
            format!("signals cannot be handled: {error}"),
            "",
        )
    };
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    // The terminal is gone: what runs is ended in order, and its results are kept. Unless `nohup` started us.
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
        // Held until the agent is gone: a receiver must not mistake a closed channel for the order.
        stop.closed().await;
    });
    Ok(stopped)
}

/// Whether SIGHUP is ignored, by the mask in `/proc/self/status`. Its lowest bit is signal 1, SIGHUP.
#[must_use]
pub fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::identify;
    use crate::testing::Fifo;

    #[test]
    fn nohup_is_found_in_the_mask() {
        assert!(ignores_hangup(
            "Name:\tx\nSigIgn:\t0000000000001001\nSigCgt:\t0\n"
        ));
        assert!(!ignores_hangup("Name:\tx\nSigIgn:\t0000000000001000\n"));
        assert!(!ignores_hangup(""));
    }

    #[tokio::test]
    async fn children_of_a_program_that_is_gone_are_ended_too() {
        use std::os::unix::process::CommandExt;
        // Whoever else has a group of that id is left alone.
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
    async fn a_look_at_the_folder_does_not_keep_an_agent_from_starting() {
        let dir = tempfile::tempdir().unwrap();
        let home = Home::create(dir.path()).unwrap();
        let look = FolderLock::agent(&home).unwrap().unwrap();
        let (taken, ()) = tokio::join!(take_folder(&home), async {
            tokio::task::yield_now().await;
            drop(look);
        });
        let _lock = taken.unwrap();
        record_owner(&home).unwrap();
        assert_eq!(take_folder(&home).await.err().unwrap().code, "N0107");
    }
}

//! The [`Cluster`] of a run: real `palyrad` processes, their directories and addresses, and the first operator.
//!
//! This module offers operations on single replicas; the nemeses choose targets and timing. A replica counts as started
//! when it reports that it is serving. An unexpected exit is recorded and the replica is restarted. Such an exit is a
//! violation unless a fault holds an [`Excuse`].

mod bootstrap;
mod existing;
mod launch;
mod learners;
mod removed;
mod status;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use palyra_client::Client;
use palyra_pki::Credential;
use palyra_testkit::{Identity, Network, Process, Replica, process, replica};

use crate::clock::Clocks;
use crate::disk::Disks;
use crate::door::{self, Door};
use crate::net::{Net, Seat};

pub use launch::{Launch, prefixed};
pub use palyra_testkit::process::signal;
pub use palyra_testkit::{Metrics, Programs};
pub use status::follow_status;
pub use watch::{Leader, Leaders, follow_leaders, mind};

/// Timeout for a graceful shutdown. The daemon's own limit is 8 s.
const ORDERLY: Duration = Duration::from_secs(20);

/// A replica's state, as tracked by the harness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Never started, or stopped on purpose.
    Down,
    /// Running.
    Up,
    /// Paused by SIGSTOP.
    Paused,
    /// Exited unexpectedly.
    Ended,
    /// Removed from the cluster.
    Removed,
    /// Failed to join. The next replica to join reuses its id and address.
    Vacant,
}

impl State {
    /// Returns whether a replica in this state is a cluster member.
    #[must_use]
    pub fn is_member(self) -> bool {
        !matches!(self, State::Removed | State::Vacant)
    }
}

/// One replica.
struct Member {
    state: State,
    child: Option<Process>,
    /// Number of times the replica was started.
    starts: u32,
    /// Number of starts at which the replica exited with an error code before it served.
    refusals: u32,
    /// How the newest process exited, once the supervisor has seen that.
    exit: Option<ExitStatus>,
    launch: Launch,
    /// True if the replica's removal was requested but its outcome is unknown. [`Cluster::settled`] finds the outcome.
    doubted: bool,
    /// True for a spare or a standby.
    is_learner: bool,
    /// Counts the active faults that may make the replica exit: each holds a clone in an [`Excuse`].
    excuses: Arc<()>,
}

/// A guard held by a fault that may crash a replica. While it exists, an exit of that replica is not a violation.
#[derive(Debug)]
#[must_use = "a replica is excused for as long as this is held"]
pub struct Excuse {
    _held: Arc<()>,
}

/// An unexpected exit of a replica.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Nanoseconds since the run began.
    pub time: u64,
    /// The replica's id.
    pub replica: u64,
    /// The exit status and the end of the log.
    pub how: String,
    /// Whether an active fault allowed the exit.
    pub allowed: bool,
}

/// The replicas of a run.
pub struct Cluster {
    /// Set if the harness did not start the cluster. `members` is then empty.
    existing: Option<existing::Existing>,
    /// Parent of the data directories; see [`crate::disk`].
    data: PathBuf,
    logs: PathBuf,
    programs: Programs,
    settings: toml::Table,
    net: Net,
    clocks: Clocks,
    disks: Disks,
    network: Network,
    members: Mutex<BTreeMap<u64, Member>>,
    /// Per-replica locks that serialise starts and stops.
    turns: Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<()>>>>,
    ended: Mutex<Vec<Ended>>,
}

/// The inputs of [`Cluster::new`].
pub struct Parts {
    /// Parent of the data directories.
    pub data: PathBuf,
    /// Directory for the logs.
    pub logs: PathBuf,
    /// The `palyrad` and `palyra` binaries to run.
    pub programs: Programs,
    /// Settings of `palyrad.toml` that differ from the defaults.
    pub settings: toml::Table,
    /// The network.
    pub net: Net,
    /// The replicas' clocks.
    pub clocks: Clocks,
    /// The disks that hold the data directories.
    pub disks: Disks,
}

/// Returns the network in which each replica has a namespace.
fn namespaces() -> Network {
    Network::Namespaces(|id| (Seat::Replica(id).address(), Seat::Replica(id).prefix()))
}

impl Cluster {
    /// Creates a cluster with no replicas; see [`Cluster::bootstrap`].
    ///
    /// # Errors
    /// When no ports are free on loopback.
    pub fn new(parts: Parts) -> Result<Cluster> {
        let network = if parts.net.is_there() {
            namespaces()
        } else {
            Network::loopback()?
        };
        Ok(Cluster {
            existing: None,
            data: parts.data,
            logs: parts.logs,
            programs: parts.programs,
            settings: parts.settings,
            net: parts.net,
            clocks: parts.clocks,
            disks: parts.disks,
            network,
            members: Mutex::default(),
            turns: Mutex::default(),
            ended: Mutex::default(),
        })
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<u64, Member>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, id: u64, look: impl FnOnce(&mut Member) -> T) -> Result<T> {
        let mut members = self.members();
        let member = members
            .get_mut(&id)
            .with_context(|| format!("there is no replica r{id}"))?;
        Ok(look(member))
    }

    fn turn(&self, id: u64) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(turns.entry(id).or_default())
    }

    /// Returns the ids of the replicas that are cluster members.
    #[must_use]
    pub fn replicas(&self) -> Vec<u64> {
        if let Some(existing) = &self.existing {
            return existing.voters.keys().copied().collect();
        }
        let members = self.members();
        let present = members.iter().filter(|(_, member)| member.state.is_member());
        present.map(|(id, _)| *id).collect()
    }

    /// Returns a replica's state.
    #[must_use]
    pub fn state(&self, id: u64) -> State {
        self.members()
            .get(&id)
            .map_or(State::Removed, |member| member.state)
    }

    /// Returns the ids of the replicas that are running and not paused. For an existing cluster, returns the voters.
    #[must_use]
    pub fn up(&self) -> Vec<u64> {
        if self.is_existing() {
            return self.replicas();
        }
        let members = self.members();
        let up = members.iter().filter(|(_, member)| member.state == State::Up);
        up.map(|(id, _)| *id).collect()
    }

    /// Returns a replica's process id, if it is running or paused.
    #[must_use]
    pub fn pid(&self, id: u64) -> Option<u32> {
        Some(self.members().get(&id)?.child.as_ref()?.pid)
    }

    /// Returns how many times a replica was started.
    #[must_use]
    pub fn starts(&self, id: u64) -> u32 {
        self.members().get(&id).map_or(0, |member| member.starts)
    }

    /// Returns how many starts a replica did not refuse. While this stays the same, it has acknowledged nothing new.
    #[must_use]
    pub fn accepted_starts(&self, id: u64) -> u32 {
        let members = self.members();
        members
            .get(&id)
            .map_or(0, |member| member.starts - member.refusals)
    }

    /// Returns a replica's data directory. It is a subdirectory of the mount point, as it must not exist before a join.
    #[must_use]
    pub fn folder(&self, id: u64) -> PathBuf {
        self.disk_folder(id).join("data")
    }

    /// Returns the mount point of a replica's disk.
    #[must_use]
    pub fn disk_folder(&self, id: u64) -> PathBuf {
        self.data.join(format!("r{id}"))
    }

    /// Returns the parent of all data directories.
    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Returns a replica's whole log.
    #[must_use]
    pub fn log(&self, id: u64) -> String {
        process::read_log(&self.log_file(id))
    }

    /// Returns the path of a replica's log.
    #[must_use]
    pub fn log_file(&self, id: u64) -> PathBuf {
        self.logs.join(format!("r{id}.log"))
    }

    /// Returns the log directory.
    #[must_use]
    pub fn logs(&self) -> &Path {
        &self.logs
    }

    /// Returns the disks that hold the data directories.
    #[must_use]
    pub fn disks(&self) -> &Disks {
        &self.disks
    }

    /// Returns the paths of the `palyrad` and `palyra` binaries.
    #[must_use]
    pub fn programs(&self) -> &Programs {
        &self.programs
    }

    /// Changes how a replica is started the next time: environment, binary.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn launch(&self, id: u64, change: impl FnOnce(&mut Launch)) -> Result<()> {
        self.with(id, |member| change(&mut member.launch))
    }

    /// Allows a replica to exit for as long as the returned guard is held.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn may_end(&self, id: u64) -> Result<Excuse> {
        self.with(id, |member| Excuse {
            _held: Arc::clone(&member.excuses),
        })
    }

    /// Returns the unexpected exits so far.
    #[must_use]
    pub fn ended(&self) -> Vec<Ended> {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Kills a replica with SIGKILL and waits for its exit. Returns its process id.
    ///
    /// # Errors
    /// When the replica is not running.
    pub async fn kill(&self, id: u64) -> Result<u32> {
        let turn = self.turn(id);
        let _mine = turn.lock().await;
        self.force_exit(id, self.take(id)?).await
    }

    /// Leaves a replica stopped, even if the supervisor keeps restarting it. Returns whether it was running. An exit
    /// that the supervisor has not seen yet is never reported, so the caller should hold an [`Excuse`].
    ///
    /// # Errors
    /// When there is no such replica, or it can't be killed.
    pub async fn halt(&self, id: u64) -> Result<bool> {
        let turn = self.turn(id);
        let _mine = turn.lock().await;
        let process = self.with(id, |member| {
            if member.state.is_member() {
                member.state = State::Down;
            }
            member.child.take()
        })?;
        let Some(mut process) = process else {
            return Ok(false);
        };
        if process.exited()?.is_some() {
            return Ok(false);
        }
        self.force_exit(id, process).await.map(|_| true)
    }

    /// Sends SIGKILL, which also ends a paused process, and waits for the exit. Returns the process id.
    async fn force_exit(&self, id: u64, mut process: Process) -> Result<u32> {
        process
            .child
            .start_kill()
            .with_context(|| format!("r{id} can't be killed"))?;
        // A process that is blocked on disk I/O exits only after the I/O completes.
        self.disks.let_go(id);
        process.child.wait().await?;
        Ok(process.pid)
    }

    /// Stops a replica with SIGTERM and waits for its exit.
    ///
    /// # Errors
    /// When the replica is not running, or does not shut down cleanly.
    pub async fn terminate(&self, id: u64) -> Result<()> {
        let turn = self.turn(id);
        let _mine = turn.lock().await;
        let mut process = self.take(id)?;
        let stopped = process.terminate(ORDERLY).await;
        if process.exited()?.is_none() {
            self.force_exit(id, process).await?;
        }
        stopped
    }

    fn take(&self, id: u64) -> Result<Process> {
        self.with(id, |member| {
            // The process has exited unexpectedly. Leave it for the supervisor task (`mind`) to report.
            if let Some(Ok(Some(_))) = member.child.as_mut().map(Process::exited) {
                return None;
            }
            // A removed replica stays removed. `Down` prevents an automatic restart.
            if member.state.is_member() {
                member.state = State::Down;
            }
            member.child.take()
        })?
        .with_context(|| format!("r{id} does not run"))
    }

    /// Pauses a replica with SIGSTOP; its connections stay open. Returns its process id.
    ///
    /// # Errors
    /// When the replica is not running.
    pub fn pause(&self, id: u64) -> Result<u32> {
        self.with(id, |member| {
            let process = member.child.as_ref().filter(|_| member.state == State::Up);
            let process = process.with_context(|| format!("r{id} does not run"))?;
            process.signal(Signal::SIGSTOP)?;
            member.state = State::Paused;
            Ok(process.pid)
        })?
    }

    /// Resumes a replica if it is paused.
    ///
    /// # Errors
    /// When the signal can't be sent.
    pub fn resume(&self, id: u64) -> Result<()> {
        self.with(id, |member| {
            if let Some(process) = member.child.as_ref().filter(|_| member.state == State::Paused) {
                process.signal(Signal::SIGCONT)?;
                member.state = State::Up;
            }
            Ok(())
        })?
    }

    /// Returns whether the kernel shows the replica's process as stopped.
    #[must_use]
    pub fn is_stopped(&self, id: u64) -> bool {
        let Some(pid) = self.pid(id) else { return false };
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The process name in parentheses may contain any character, so read the state after the last `)`.
        stat.rsplit_once(") ")
            .is_some_and(|(_, rest)| rest.starts_with('T'))
    }

    /// The first operator's credential.
    ///
    /// # Errors
    /// When the cluster has not been bootstrapped.
    pub fn operator(&self) -> Result<Credential> {
        match &self.existing {
            Some(existing) => Ok(existing.operator.clone()),
            None => replica::operator(&self.operator_home()),
        }
    }

    /// Loads the first operator's credential for use with [`Cluster::door`].
    pub(crate) fn operator_identity(&self) -> Result<Identity> {
        door::identity(&self.operator()?)
    }

    /// The directory of the first operator's contexts: `PALYRA_HOME`.
    #[must_use]
    pub fn operator_home(&self) -> PathBuf {
        self.data.join("operator")
    }

    /// Returns a client of the given replicas as the first operator, for nemeses and setup. Operations that are
    /// recorded in the history use [`Cluster::door`] instead.
    ///
    /// # Errors
    /// When the cluster has not been bootstrapped.
    pub fn client(&self, ids: &[u64], within: Duration) -> Result<Client> {
        let addresses = ids.iter().map(|id| self.node_address(*id));
        Ok(replica::client(&self.operator()?, addresses)?.with_timeout(within))
    }

    /// Returns a client of all voters.
    ///
    /// # Errors
    /// When the cluster has not been bootstrapped.
    pub fn client_of_all(&self, within: Duration) -> Result<Client> {
        self.client(&self.voters(), within)
    }

    /// Returns a client that is pinned to one replica and uses `identity`.
    #[must_use]
    pub fn door(&self, id: u64, identity: &Identity) -> Door {
        Door::new(&self.node_address(id), identity)
    }

    /// Returns a replica's addresses and data directory.
    #[must_use]
    pub fn replica(&self, id: u64) -> Replica {
        self.network.replica(id, self.folder(id))
    }

    /// Returns a replica's address for nodes and operators.
    #[must_use]
    pub fn node_address(&self, id: u64) -> String {
        match self.voter(id) {
            Some(voter) => voter.node_addr.clone(),
            None => self.replica(id).address(1),
        }
    }

    /// Returns a replica's enrolment address.
    #[must_use]
    pub fn enrol_address(&self, id: u64) -> String {
        match self.voter(id) {
            Some(voter) => voter.enrol_addr.clone(),
            None => self.replica(id).address(2),
        }
    }

    /// Fetches a replica's current metrics.
    ///
    /// # Errors
    /// When the replica does not respond in time.
    pub async fn metrics(&self, id: u64) -> Result<Metrics> {
        Metrics::fetch(&self.replica(id).address(5))
            .await
            .with_context(|| format!("r{id} tells no metrics"))
    }

    /// The replicas' clocks.
    #[must_use]
    pub fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// The network.
    #[must_use]
    pub fn net(&self) -> &Net {
        &self.net
    }
}

//! The replicas of a run: real processes of the real binary, each with its folder, its configuration and its seat in
//! the network, and their first operator.
//!
//! Never here: faults as a nemesis means them, which know when and whom; here is only what can be done to one replica.
//! Invariants: a replica counts as started when it says that it serves; a process that ends without having been told
//! to is noticed, written down and started again, as a service manager does, and judged unless somebody said that it
//! might end.

mod bootstrap;
mod launch;
mod removed;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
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
pub use watch::{Leader, Leaders, follow_leaders, mind};

/// For an orderly end: the daemon's own limit is 8 s.
const ORDERLY: Duration = Duration::from_secs(20);

/// What a replica is doing, as far as the harness has a hand in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It was never started, or has been stopped on purpose.
    Down,
    /// It runs.
    Up,
    /// It is stopped where it stands.
    Paused,
    /// It ended by itself.
    Ended,
    /// It is no member any more.
    Removed,
    /// It never was one: it did not join, and the next that does has its id and its seat.
    Vacant,
}

impl State {
    /// Whether the cluster counts it.
    #[must_use]
    pub fn is_member(self) -> bool {
        !matches!(self, State::Removed | State::Vacant)
    }
}

/// One replica.
struct Member {
    state: State,
    child: Option<Process>,
    /// How often it was started.
    starts: u32,
    launch: Launch,
    /// Nobody knows whether it was removed: [`Cluster::settled`] finds out.
    doubted: bool,
    /// Shared with an [`Excuse`] for each fault that may end it.
    excuses: Arc<()>,
}

/// As long as one is held, a fault is at work that may end a replica: its end is no violation.
#[derive(Debug)]
#[must_use = "a replica is excused for as long as this is held"]
pub struct Excuse {
    _held: Arc<()>,
}

/// An end that nobody asked for.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Nanoseconds since the run began.
    pub time: u64,
    /// Of which replica.
    pub replica: u64,
    /// How, and its last words.
    pub how: String,
    /// Whether a fault was at work that may end a process.
    pub allowed: bool,
}

/// The replicas of a run.
pub struct Cluster {
    /// Folders of data; see [`crate::disk`].
    data: PathBuf,
    logs: PathBuf,
    programs: Programs,
    settings: toml::Table,
    net: Net,
    clocks: Clocks,
    disks: Disks,
    network: Network,
    members: Mutex<BTreeMap<u64, Member>>,
    /// One start or stop of a replica at a time.
    turns: Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<()>>>>,
    ended: Mutex<Vec<Ended>>,
}

/// What a cluster is made of.
pub struct Parts {
    /// Where data folders are made.
    pub data: PathBuf,
    /// Where logs go.
    pub logs: PathBuf,
    /// The binaries.
    pub programs: Programs,
    /// Settings of `palyrad.toml` that differ from the defaults.
    pub settings: toml::Table,
    /// The network.
    pub net: Net,
    /// Their clocks.
    pub clocks: Clocks,
    /// What data folders are on.
    pub disks: Disks,
}

impl Cluster {
    /// No replica yet; see [`Cluster::bootstrap`].
    ///
    /// # Errors
    /// When no ports are free on loopback.
    pub fn new(parts: Parts) -> Result<Cluster> {
        let network = if parts.net.is_there() {
            Network::Namespaces(|id| (Seat::Replica(id).address(), Seat::Replica(id).prefix()))
        } else {
            Network::loopback()?
        };
        Ok(Cluster {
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

    /// The replicas that are members.
    #[must_use]
    pub fn replicas(&self) -> Vec<u64> {
        let members = self.members();
        let present = members.iter().filter(|(_, member)| member.state.is_member());
        present.map(|(id, _)| *id).collect()
    }

    /// What a replica is doing.
    #[must_use]
    pub fn state(&self, id: u64) -> State {
        self.members()
            .get(&id)
            .map_or(State::Removed, |member| member.state)
    }

    /// The replicas that run and are not paused.
    #[must_use]
    pub fn up(&self) -> Vec<u64> {
        let members = self.members();
        let up = members.iter().filter(|(_, member)| member.state == State::Up);
        up.map(|(id, _)| *id).collect()
    }

    /// Its process id, while it runs or is paused.
    #[must_use]
    pub fn pid(&self, id: u64) -> Option<u32> {
        Some(self.members().get(&id)?.child.as_ref()?.pid)
    }

    /// How often it was started.
    #[must_use]
    pub fn starts(&self, id: u64) -> u32 {
        self.members().get(&id).map_or(0, |member| member.starts)
    }

    /// Its data folder, in the folder of its disk: a new replica's folder must not be there, so it can't be a mount.
    #[must_use]
    pub fn folder(&self, id: u64) -> PathBuf {
        self.disk_folder(id).join("data")
    }

    /// The folder that its disk is, or would be, mounted on.
    #[must_use]
    pub fn disk_folder(&self, id: u64) -> PathBuf {
        self.data.join(format!("r{id}"))
    }

    /// The folder that all data folders are in.
    #[must_use]
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// What it logged, whole.
    #[must_use]
    pub fn log(&self, id: u64) -> String {
        process::read_log(&self.log_file(id))
    }

    /// The file that it logs to.
    #[must_use]
    pub fn log_file(&self, id: u64) -> PathBuf {
        self.logs.join(format!("r{id}.log"))
    }

    /// The folder of logs.
    #[must_use]
    pub fn logs(&self) -> &Path {
        &self.logs
    }

    /// The disks below the data folders.
    #[must_use]
    pub fn disks(&self) -> &Disks {
        &self.disks
    }

    /// The binaries.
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

    /// Says that a fault is at work that may end a replica.
    ///
    /// # Errors
    /// When there is no such replica.
    pub fn may_end(&self, id: u64) -> Result<Excuse> {
        self.with(id, |member| Excuse {
            _held: Arc::clone(&member.excuses),
        })
    }

    /// Ends that nobody asked for, so far.
    #[must_use]
    pub fn ended(&self) -> Vec<Ended> {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Kills a replica with SIGKILL and waits until it is gone. Answers the process id that it had.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn kill(&self, id: u64) -> Result<u32> {
        let turn = self.turn(id);
        let _mine = turn.lock().await;
        self.force_exit(id, self.take(id)?).await
    }

    /// Sends SIGKILL, which also ends a paused process, and waits for the exit. Returns the process id.
    async fn force_exit(&self, id: u64, mut process: Process) -> Result<u32> {
        process
            .child
            .start_kill()
            .with_context(|| format!("r{id} can't be killed"))?;
        // A process that waits for its disk ends only when it has its answer.
        self.disks.let_go(id);
        process.child.wait().await?;
        Ok(process.pid)
    }

    /// Tells a replica to stop and waits until it has.
    ///
    /// # Errors
    /// When it does not run, or does not end in good order.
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
            // One that has just ended by itself is left to whoever minds them: nobody killed it.
            if let Some(Ok(Some(_))) = member.child.as_mut().map(Process::exited) {
                return None;
            }
            // Removed is for good; what has ended is nobody else's to start from here on.
            if member.state.is_member() {
                member.state = State::Down;
            }
            member.child.take()
        })?
        .with_context(|| format!("r{id} does not run"))
    }

    /// Stops a replica where it stands; its connections stay open.
    ///
    /// # Errors
    /// When it does not run.
    pub fn pause(&self, id: u64) -> Result<u32> {
        self.with(id, |member| {
            let process = member.child.as_ref().filter(|_| member.state == State::Up);
            let process = process.with_context(|| format!("r{id} does not run"))?;
            process.signal(Signal::SIGSTOP)?;
            member.state = State::Paused;
            Ok(process.pid)
        })?
    }

    /// Has a paused replica go on. Nothing happens to one that is not paused.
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

    /// Whether the kernel has it stopped.
    #[must_use]
    pub fn is_stopped(&self, id: u64) -> bool {
        let Some(pid) = self.pid(id) else { return false };
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The name in parentheses may hold anything; the state comes after it.
        stat.rsplit_once(") ")
            .is_some_and(|(_, rest)| rest.starts_with('T'))
    }

    /// The first operator's credential.
    ///
    /// # Errors
    /// Before the cluster is born.
    pub fn operator(&self) -> Result<Credential> {
        replica::operator(&self.operator_home())
    }

    /// Loads the first operator's credential for use with [`Cluster::door`].
    pub(crate) fn operator_identity(&self) -> Result<Identity> {
        door::identity(&self.operator()?)
    }

    /// The folder of the first operator's contexts: `PALYRA_HOME`.
    #[must_use]
    pub fn operator_home(&self) -> PathBuf {
        self.data.join("operator")
    }

    /// The product's client, as the first operator, of some replicas: for what a nemesis or a preparation does. What
    /// goes into a history goes through [`Cluster::door`].
    ///
    /// # Errors
    /// Before the cluster is born.
    pub fn client(&self, ids: &[u64], within: Duration) -> Result<Client> {
        let addresses = ids.iter().map(|id| self.node_address(*id));
        Ok(replica::client(&self.operator()?, addresses)?.with_timeout(within))
    }

    /// A client of all members.
    ///
    /// # Errors
    /// Before the cluster is born.
    pub fn client_of_all(&self, within: Duration) -> Result<Client> {
        self.client(&self.replicas(), within)
    }

    /// One way into one replica, as somebody.
    #[must_use]
    pub fn door(&self, id: u64, identity: &Identity) -> Door {
        Door::new(&self.node_address(id), identity)
    }

    /// Returns a replica's addresses and data directory.
    #[must_use]
    pub fn replica(&self, id: u64) -> Replica {
        self.network.replica(id, self.folder(id))
    }

    /// Where nodes and operators reach it.
    #[must_use]
    pub fn node_address(&self, id: u64) -> String {
        self.replica(id).address(1)
    }

    /// Where machines enrol at it.
    #[must_use]
    pub fn enrol_address(&self, id: u64) -> String {
        self.replica(id).address(2)
    }

    /// Its page of metrics, as it is now.
    ///
    /// # Errors
    /// When it does not answer in time.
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

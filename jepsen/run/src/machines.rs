//! Runs real agents (`palyra node run`, `palyra worker run`) in their own namespaces, with their output in log files.
//!
//! An agent that exits is restarted after a short delay, until the run is over. Simulated nodes are in
//! [`crate::workloads::fleet`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sys::signal::Signal;
use palyra_node::{PairConfig, PairEvent, PairMethod, PairUi, pair};
use palyra_testkit::{Process, pairing};
use tokio::sync::mpsc;
use tokio::time::sleep;
use zeroize::Zeroizing;

use crate::cluster::{Cluster, prefixed, signal};
use crate::net::Seat;
use crate::run::Run;

/// Delay before restarting an agent.
const AGAIN: Duration = Duration::from_millis(700);
/// Timeout for pairing a machine with a healthy cluster.
const PAIRING: Duration = Duration::from_secs(30);

/// The agents of a run. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Machines(Arc<Mutex<BTreeMap<u64, Agent>>>);

/// One agent.
#[derive(Debug, Default)]
struct Agent {
    pid: Option<u32>,
    paused: bool,
    starts: u64,
}

/// A paired machine with its own data directory.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The machine's number in the network: 1 for `h1`.
    pub number: u64,
    /// The machine's data directory.
    pub folder: PathBuf,
    /// The machine's device id.
    pub device: String,
}

impl Machines {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Agent>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves an unused machine number.
    fn reserve(&self) -> u64 {
        let mut agents = self.lock();
        let number = agents.keys().max().copied().unwrap_or(0) + 1;
        agents.insert(number, Agent::default());
        number
    }

    /// Returns the numbers of all supervised machines.
    #[must_use]
    pub fn numbers(&self) -> Vec<u64> {
        self.lock().keys().copied().collect()
    }

    /// How often an agent was started.
    #[must_use]
    pub fn starts(&self, number: u64) -> u64 {
        self.lock().get(&number).map_or(0, |agent| agent.starts)
    }

    /// Sends a signal to an agent. Returns its process id.
    ///
    /// # Errors
    /// When the agent is not running.
    pub fn signal(&self, number: u64, what: Signal) -> Result<u32> {
        let mut agents = self.lock();
        let agent = agents
            .get_mut(&number)
            .with_context(|| format!("h{number} has no agent"))?;
        let pid = agent
            .pid
            .with_context(|| format!("the agent of h{number} does not run"))?;
        signal(pid, what)?;
        agent.paused = match what {
            Signal::SIGSTOP => true,
            Signal::SIGCONT => false,
            _ => agent.paused,
        };
        Ok(pid)
    }

    /// Resumes all paused agents.
    pub fn resume_all(&self) {
        for number in self.numbers() {
            let paused = self.lock().get(&number).is_some_and(|agent| agent.paused);
            if paused {
                // The agent may have exited already.
                drop(self.signal(number, Signal::SIGCONT));
            }
        }
    }

    fn note(&self, number: u64, pid: Option<u32>) {
        if let Some(agent) = self.lock().get_mut(&number) {
            agent.pid = pid;
            agent.paused = false;
            agent.starts += u64::from(pid.is_some());
        }
    }

    /// Starts an agent in its namespace, and restarts it whenever it exits, until the run stops.
    ///
    /// # Errors
    /// When it can't be started the first time.
    pub fn keep(&self, run: &Arc<Run>, machine: &Machine, arguments: &[&str]) -> Result<()> {
        let arguments: Vec<String> = arguments.iter().map(|word| (*word).to_owned()).collect();
        let mut child = start(&run.cluster, machine, &arguments)?;
        self.note(machine.number, Some(child.pid));
        let (all, run, machine) = (self.clone(), Arc::clone(run), machine.clone());
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = child.child.wait() => {},
                    () = run.stop.cancelled() => {},
                }
                all.note(machine.number, None);
                sleep(AGAIN).await;
                if run.stop.is_cancelled() {
                    return;
                }
                match start(&run.cluster, &machine, &arguments) {
                    Ok(next) => child = next,
                    Err(_) => return,
                }
                all.note(machine.number, Some(child.pid));
            }
        });
        Ok(())
    }
}

fn start(cluster: &Cluster, machine: &Machine, arguments: &[String]) -> Result<Process> {
    let path = cluster.logs().join(format!("h{}.log", machine.number));
    let prefix = if cluster.net().is_there() {
        Seat::Host(machine.number).prefix()
    } else {
        Vec::new()
    };
    let mut command = prefixed(&cluster.programs().palyra, &prefix);
    command.args(arguments).arg("--data-dir").arg(&machine.folder);
    Process::spawn(&mut command, &path)
}

/// Forwards the id of the pairing request that an operator must approve.
struct Approver(mpsc::UnboundedSender<String>);

impl PairUi for Approver {
    fn event(&self, event: PairEvent) {
        if let PairEvent::Proved { pairing_id, .. } = event {
            // The receiver may have given up.
            drop(self.0.send(pairing_id));
        }
    }
}

/// Pairs a new machine with the product's library and gives it the next address. Call it while no fault is active.
///
/// # Errors
/// When a step fails.
pub async fn enlist(run: &Run) -> Result<Machine> {
    let cluster = &run.cluster;
    let number = run.machines.reserve();
    let name = format!("h{number}");
    cluster.net().attach(Seat::Host(number)).await?;
    let operator = cluster.client_of_all(PAIRING)?;
    let ticket = pairing::mint_ticket(&operator, &name).await?;
    let folder = cluster.data().join(format!("h{number}"));
    let (tell, mut told) = mpsc::unbounded_channel();
    let config = PairConfig {
        data_dir: folder.clone(),
        name: Some(name.clone()),
        method: PairMethod::Ticket(Zeroizing::new(ticket)),
        wait: PAIRING,
        replace: false,
    };
    // Run the pairing future on a blocking thread, because it must stay on one thread.
    let here = tokio::runtime::Handle::current();
    let pairing = tokio::task::spawn_blocking(move || here.block_on(pair(config, &Approver(tell))));
    if let Some(id) = told.recv().await {
        pairing::approve(&operator, id).await?;
    }
    let paired = pairing.await.context("the pairing panicked")?;
    let paired = paired.map_err(|error| anyhow!("pairing {name}: {error}"))?;
    Ok(Machine {
        number,
        folder,
        device: paired.device_id,
    })
}

/// Converts a path to a string.
///
/// # Errors
/// When the path is not UTF-8.
pub fn text(path: &Path) -> Result<&str> {
    path.to_str()
        .with_context(|| format!("{} is not UTF-8", path.display()))
}

//! The simulated [`Cluster`]: its replicas and disks.
//!
//! It starts, kills and reaps replicas, and collects violations. Workloads and fault timing are in other modules.

mod requests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use palyra_control::{Control, ControlConfig, Timings};
use palyra_jepsen_check::Recorder;
use palyra_platform as platform;
use palyra_replica::{OpenError, Replica, ReplicaConfig, Status, StopReason};
use palyra_state::Read;
use palyra_state::invariants::{self, Violation};
use palyra_storage::Engine;

use crate::archive::Store;
use crate::bus::Bus;
use crate::chance;
use crate::disk::SimDisk;
use crate::history::History;
use crate::lease::Resource;
use crate::load::{self, Load};
use crate::oracle::{self, Glimpse, Oracle};
use crate::papers::{CLUSTER, Papers};
use crate::revocation::Probed;
use crate::setup::Setup;
use crate::world::{self, Life, World};
pub(crate) use requests::Answer;

/// Virtual time between checks of a replica that applies no entries.
const COMPARE: Duration = Duration::from_millis(197);

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Clients send requests and faults are injected.
    Faults,
    /// No more faults or new work; open work must finish.
    Drain,
    /// All simulated clients stop.
    Over,
}

/// A running replica process: the replica and its control plane.
#[derive(Clone)]
struct Running {
    replica: Replica,
    control: Control,
}

/// The replicas, network and histories of one run.
pub(crate) struct Cluster {
    pub(crate) world: &'static World,
    pub(crate) bus: Bus,
    pub(crate) papers: Papers,
    /// The store of the log archive.
    pub(crate) store: Store,
    pub(crate) load: Load,
    pub(crate) history: RefCell<History>,
    /// The history in the format of the shared checkers.
    pub(crate) tape: RefCell<Recorder>,
    pub(crate) probed: Probed,
    /// Number of watch streams opened so far.
    pub(crate) streams: Cell<u64>,
    /// Pairing attempts that may count towards the failure limit.
    pub(crate) spent: Cell<u64>,
    /// The fenced resource that leases protect.
    pub(crate) resource: Resource,
    pub(crate) phase: Cell<Phase>,
    /// Whether a membership change is in progress.
    pub(crate) changing: Cell<bool>,
    disks: RefCell<BTreeMap<u64, Arc<SimDisk>>>,
    /// The replica processes. The value is `None` while a process is starting.
    live: RefCell<BTreeMap<u64, (Life, Option<Running>)>>,
    /// The replicas that should be running.
    members: RefCell<BTreeSet<u64>>,
    /// Members that must not be restarted yet.
    held: RefCell<BTreeSet<u64>>,
    oracle: RefCell<Oracle>,
    problems: RefCell<Vec<String>>,
    pub(crate) setup: Setup,
    /// The control planes' timing settings.
    pub(crate) timings: Timings,
}

impl Cluster {
    /// Creates a cluster without starting any replica.
    pub(crate) fn new(world: &'static World, setup: Setup, load: Load) -> Rc<Self> {
        world.note(format_args!("{setup}"));
        let replicas = setup.replicas;
        let cluster = Rc::new(Cluster {
            world,
            bus: Bus::new(world, setup.net.clone()),
            papers: Papers::default(),
            store: Store::new(world),
            load,
            history: RefCell::default(),
            tape: RefCell::default(),
            probed: Probed::default(),
            streams: Cell::new(0),
            spent: Cell::new(0),
            resource: Resource::default(),
            phase: Cell::new(Phase::Faults),
            changing: Cell::new(false),
            disks: RefCell::default(),
            live: RefCell::default(),
            members: RefCell::default(),
            held: RefCell::default(),
            oracle: RefCell::new(Oracle::new(world.worst_drift())),
            problems: RefCell::default(),
            setup,
            timings: load::timings(load),
        });
        (1..=replicas).for_each(|id| cluster.admit(id));
        cluster
    }

    /// Records a violated property.
    pub(crate) fn problem(&self, what: String) {
        self.world.note(format_args!("PROBLEM {what}"));
        self.problems.borrow_mut().push(what);
    }

    /// Returns the violations found so far, in order.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.borrow().clone()
    }

    /// Adds a member with an empty disk.
    pub(crate) fn admit(&self, id: u64) {
        self.disks.borrow_mut().insert(id, SimDisk::new(id, self.world));
        self.members.borrow_mut().insert(id);
    }

    /// Stops restarting this replica. A running process continues until it is killed.
    pub(crate) fn retire(&self, id: u64) {
        self.members.borrow_mut().remove(&id);
    }

    /// Prevents or allows restarts of this replica.
    pub(crate) fn hold(&self, id: u64, held: bool) {
        let mut all = self.held.borrow_mut();
        if held {
            all.insert(id)
        } else {
            all.remove(&id)
        };
    }

    /// Returns the replicas that should be running.
    pub(crate) fn members(&self) -> Vec<u64> {
        self.members.borrow().iter().copied().collect()
    }

    /// Returns a random member.
    pub(crate) fn any_member(&self) -> u64 {
        let members = self.members();
        members[usize::try_from(chance::below(members.len() as u64)).unwrap_or(0)]
    }

    /// Returns a random running replica, which may have been removed from the cluster.
    pub(crate) fn any_running(&self) -> u64 {
        let ids: Vec<u64> = self.live.borrow().keys().copied().collect();
        let at = usize::try_from(chance::below(ids.len() as u64)).unwrap_or(0);
        ids.get(at).copied().unwrap_or(0)
    }

    /// Returns the replica's disk.
    pub(crate) fn disk(&self, id: u64) -> Option<Arc<SimDisk>> {
        self.disks.borrow().get(&id).cloned()
    }

    /// Returns the replica and its current process ([`Life`]), or `None` if it is dead or still starting.
    pub(crate) fn replica(&self, id: u64) -> Option<(Life, Replica)> {
        let (life, running) = self.running(id)?;
        Some((life, running.replica))
    }

    /// Returns the replica's current process and control plane.
    pub(crate) fn control(&self, id: u64) -> Option<(Life, Control)> {
        let (life, running) = self.running(id)?;
        Some((life, running.control))
    }

    fn running(&self, id: u64) -> Option<(Life, Running)> {
        let (life, running) = self.live.borrow().get(&id).cloned()?;
        self.world.lives(life).then_some(())?;
        Some((life, running?))
    }

    /// Calls a replica's control plane in a task of that replica; `None` when it is dead, or dies meanwhile.
    pub(crate) async fn call<T, F>(&self, id: u64, call: impl FnOnce(Control) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (life, control) = self.control(id)?;
        let task = platform::scope_sync(life.tag(), || platform::spawn(call(control)));
        task.await.ok()
    }

    /// Returns a replica's status. If its disk fails during the call, the replica dies and the caller gets `None`.
    pub(crate) fn status(life: Life, replica: &Replica) -> Option<Status> {
        let ask = || catch_unwind(AssertUnwindSafe(|| replica.status()));
        platform::scope_sync(life.tag(), ask).ok()
    }

    /// Returns every replica that considers itself leader, including removed replicas.
    pub(crate) fn leaders(&self) -> Vec<(Life, Replica)> {
        let ids: Vec<u64> = self.live.borrow().keys().copied().collect();
        let running = ids.into_iter().filter_map(|id| self.replica(id));
        running.filter(|(_, replica)| replica.leads()).collect()
    }

    /// Starts a member on its disk, unless it is already running.
    pub(crate) async fn start(self: &Rc<Self>, id: u64) {
        // Handle pending crashes first, so that the previous process's crash is not attributed to the new process.
        self.bury();
        let starts = self.members.borrow().contains(&id) && !self.held.borrow().contains(&id);
        if self.live.borrow().contains_key(&id) || !starts {
            return;
        }
        let Some(disk) = self.disk(id) else { return };
        let life = self.world.begin(id);
        self.live.borrow_mut().insert(id, (life, None));
        self.world.note(format_args!("start r{id}"));
        let engine = match disk.open() {
            Ok(engine) => engine,
            Err(error) => {
                self.problem(format!("r{id} does not open its disk: {error}"));
                return self.kill(id, false);
            }
        };
        let opened = self.open(life, engine).await;
        if !self.world.lives(life) {
            // The replica died during startup. The nemesis restarts it later.
            return self.bury();
        }
        match opened {
            Some(Ok(running)) => {
                let replica = running.replica.clone();
                self.bus.plug(life, replica.peer_service());
                self.live.borrow_mut().insert(id, (life, Some(running)));
                tokio::task::spawn_local(self.clone().observe(id, life, replica));
                self.check_sound(id, invariants::check_records).await;
            }
            Some(Err(error)) => {
                if !world::by_broken_disk(&error.to_string()) {
                    self.problem(format!("r{id} does not start: {error}"));
                }
                self.kill(id, false);
            }
            None => self.kill(id, false),
        }
    }

    /// Opens a replica on its disk and starts its control plane. Returns `None` if the replica crashes meanwhile.
    async fn open(&self, life: Life, engine: Arc<dyn Engine>) -> Option<Result<Running, OpenError>> {
        let id = life.replica();
        let mut config = ReplicaConfig::new(id, CLUSTER);
        config.timing = self.setup.timing.clone();
        config.compaction = self.setup.compaction.clone();
        let port = self.bus.port(id);
        let keys = self.papers.keys(id);
        let control_config = ControlConfig {
            replica_id: id,
            cluster_id: CLUSTER,
            trust_domain: self.papers.domain().clone(),
            version: "sim".to_owned(),
            pinned_level: None,
            timings: self.timings,
            limits: crate::load::limits(),
        };
        let load = self.load;
        let store = self.store.clone();
        let opening = async move {
            let replica = Replica::open(config, engine, port).await?;
            let control = Control::start(control_config, replica.clone(), keys);
            replica.start();
            load.start_loops(&control, store);
            Ok::<_, OpenError>(Running { replica, control })
        };
        platform::scope_sync(life.tag(), || platform::spawn(opening))
            .await
            .ok()
    }

    /// Checks a replica's state with `check`, after a restart or periodically. The check after a restart skips the
    /// journal's hash chain, which is slow to verify.
    async fn check_sound(&self, id: u64, check: fn(&dyn Read) -> Vec<Violation>) {
        if self.load.schedules {
            return;
        }
        let found = self
            .look(id, move |view| {
                (view.index(), oracle::unsound(check(&oracle::state_of(view))))
            })
            .await;
        let Some((index, problems)) = found else { return };
        for problem in problems {
            self.problem(format!("replica.invariants: r{id} at index {index}: {problem}"));
        }
    }

    /// Restores all network links and frees space on full disks. With `settle`, also disables the continuous faults.
    pub(crate) fn relieve(&self, settle: bool) {
        self.bus.heal(settle);
        for disk in self.disks.borrow().values() {
            disk.fill(false);
        }
        if settle {
            self.world.steady();
        }
    }

    /// Starts every member that is dead.
    pub(crate) async fn start_all(self: &Rc<Self>) {
        for id in self.members() {
            self.start(id).await;
        }
    }

    /// Kills a replica as SIGKILL would. With `power`, only a prefix of its unsynced writes survives.
    pub(crate) fn kill(&self, id: u64, power: bool) {
        let Some(disk) = self.disk(id) else { return };
        self.world.note(format_args!(
            "{} r{id}",
            if power { "power loss" } else { "kill" }
        ));
        self.bus.unplug(id);
        if let Some((life, _)) = self.live.borrow_mut().remove(&id) {
            self.world.kill(life);
            self.world.reach(if power { "power" } else { "kill" });
            if self.changing.get() {
                self.world.reach("died-in-change");
            }
        }
        if power {
            disk.power_loss();
        } else {
            disk.kill();
        }
    }

    /// Reaps replicas that crashed. An injected crash counts as a fault, and any other crash is a violation.
    pub(crate) fn bury(&self) {
        for death in self.world.take_deaths() {
            let id = death.life.replica();
            if !death.injected {
                self.problem(format!("r{id} ended itself: {}", death.reason));
            }
            let is_last = self
                .live
                .borrow()
                .get(&id)
                .is_some_and(|(life, _)| *life == death.life);
            if is_last {
                self.kill(id, chance::percent(50));
            }
        }
    }

    /// Reaps each crashed replica immediately.
    pub(crate) async fn watch_over(self: Rc<Self>) {
        loop {
            self.world.died().await;
            self.bury();
        }
    }

    /// Checks one replica process against all others, whenever it applies entries and periodically.
    async fn observe(self: Rc<Self>, id: u64, life: Life, replica: Replica) {
        let mut applied = replica.applied();
        loop {
            let Some(status) = Self::status(life, &replica) else {
                return;
            };
            let glimpse = Glimpse::of(&status);
            let now = self.world.elapsed_ms();
            if glimpse.leads() {
                self.world.raft().leads(life, glimpse.term());
            }
            let mut problems = self.world.raft().take_problems();
            problems.extend(self.oracle.borrow_mut().look(life, &glimpse, now));
            for problem in problems {
                self.problem(problem);
            }
            if self.oracle.borrow_mut().leads(id, &glimpse) {
                self.world.note(format_args!("r{id} leads"));
                self.world.reach("leader-changed");
            }
            if self.oracle.borrow_mut().is_due(glimpse.applied()) {
                self.check_sound(id, invariants::check).await;
            }
            // Simulated disks never roll back, so the only valid reason for a replica to stop is its removal.
            let unfit = replica.stop_reason().borrow().clone();
            if let Some(why @ StopReason::Diverged { .. }) = &unfit {
                return self.problem(format!("replica.same-state: r{id} takes no part: {why}"));
            }
            if let Some(why) = unfit.filter(|why| *why != StopReason::Removed) {
                return self.problem(format!("replica.fit: r{id} takes no part: {why}"));
            }
            // Wait for a new applied index or the timeout. Errors are ignored, because the next check detects a dead
            // replica.
            drop(platform::timeout(COMPARE, applied.changed()).await);
            if !self.world.lives(life) {
                return;
            }
        }
    }
}

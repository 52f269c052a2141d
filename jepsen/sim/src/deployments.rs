//! The `deployment` workload: [`operators`] change a deployment, its secrets and the labels of its [`machine`]s under
//! the seed's faults. The checks judge a machine by what it really has, and not by the facts that the cluster stores.
//!
//! - `deployment.converges`: after the faults, each selected machine has the latest revision, or the status says why
//!   not. No machine shows as current without it.
//! - `deployment.bounded-tries`: a revision tries one configuration on a machine at most `TRIES` times, until an
//!   operator retries it or relabels a machine.
//! - `deployment.secret-given`: a job brings only the secret of a site that the machine had when it was delivered.
//! - `deployment.secret-held`: in the end, a machine has no secret of another site.
//! - `deployment.report-true`: each machine's report equals the true state of its [`host`], and a job says that a
//!   version runs again only while it does.
//! - `deployment.works-or-says-why`: each machine works or reports a cause, and has finished every undo. A good version
//!   works unless the machine's owner has interfered.
//! - `deployment.data-restored`: with `restore_data`, a failed trial leaves no change in the data. No sale outside a
//!   failed trial is lost.
//! - `deployment.quiet`: the log does not grow once a complete deployment has no machine that is behind.
//! - `deployment.restore-pauses`: a restore of the final state leaves no rollout that could start a job. The simulator
//!   cannot start replicas on a restored state, so this check reads that state.

mod host;
mod machine;
pub(crate) mod operators;
mod quiet;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_proto::deployment::v1 as wire;
use palyra_state::{Id, MemRead, Position, backup, rollouts};
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::{chance, commands, history, nemesis, oracle, run};
use host::catalog::Catalog;
use machine::{Flaw, Machine};

pub(crate) const CHECKS: [&str; 9] = [
    "deployment.converges",
    "deployment.bounded-tries",
    "deployment.secret-given",
    "deployment.secret-held",
    "deployment.report-true",
    "deployment.works-or-says-why",
    "deployment.data-restored",
    "deployment.quiet",
    "deployment.restore-pauses",
];

/// The name of the deployment, and of its bundle.
const NAME: &str = "shop";
/// How long operators and machines go on after the replicas' faults, which are too short for several revisions.
const AFTERMATH_MS: u64 = 5_000;
/// The time allowed after that. It covers all tries, and two reports of a machine whose facts are rate-limited.
const SETTLE: Duration = Duration::from_secs(180);

/// The machines, and what the operators know to be true.
struct Fleet {
    cluster: Rc<Cluster>,
    catalog: Rc<Catalog>,
    machines: Vec<RefCell<Machine>>,
    /// The latest value of each site's secret.
    secrets: RefCell<BTreeMap<String, String>>,
    /// The number of unanswered requests that may give machines their tries again.
    resets: Cell<u32>,
}

async fn sleep(ms: u64) {
    platform::sleep(Duration::from_millis(ms)).await;
}

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>, devices: &[Id]) {
    let flaw = [Flaw::None, Flaw::Fails, Flaw::Drifts, Flaw::HasDraft][chance::below(4) as usize];
    let catalog = Rc::new(Catalog::draw(chance::next()));
    let machine = |id: &Id| Machine::new(*id, if *id == devices[0] { flaw } else { Flaw::None }, &catalog);
    let fleet = Rc::new(Fleet {
        cluster: cluster.clone(),
        machines: devices.iter().map(machine).map(RefCell::new).collect(),
        catalog,
        secrets: RefCell::default(),
        resets: Cell::new(0),
    });
    operators::prepare(&fleet).await;
    let machines = Vec::from_iter((0..devices.len()).map(|at| spawn_local(machine::run(fleet.clone(), at))));
    let operators = [
        spawn_local(operators::deploy(fleet.clone())),
        spawn_local(operators::administer(fleet.clone())),
    ];
    nemesis::strike(cluster).await;

    cluster.relieve(true);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    sleep(AFTERMATH_MS).await;
    cluster.phase.set(Phase::Drain);
    join_all(operators).await;
    run::finish_change(cluster).await;
    // The other seeds leave a paused deployment as it is.
    let resumes = chance::percent(80);
    if settle(&fleet, resumes).await {
        // Only the machine's own report can now make the leader repair it.
        fleet.any_machine().borrow_mut().host.edit_files();
        let stale_at = Rc::new(Cell::new(None));
        let watcher = spawn_local(quiet::watch_staleness(cluster.clone(), stale_at.clone()));
        if settle(&fleet, resumes).await {
            quiet::check(cluster, &stale_at).await;
        }
        watcher.abort();
    }
    cluster.phase.set(Phase::Over);
    join_all(machines).await;
    let states = run::final_states(cluster).await;
    keeper.abort();

    let mut problems = oracle::agreement(&states);
    if let Some((_, state)) = states.first() {
        let rows = history::journal(state);
        problems.extend(
            fleet
                .machines
                .iter()
                .filter_map(|machine| machine.borrow().check_given(&rows)),
        );
        problems.extend(check_restore(cluster, state));
        let made = CHECKS.iter().filter(|check| **check != "deployment.quiet");
        made.for_each(|check| cluster.world.reach(check));
    }
    let panics = cluster.world.panics();
    problems.extend(panics.iter().map(|panic| format!("panic: {panic}")));
    for problem in problems {
        cluster.problem(problem);
    }
}

impl Fleet {
    fn any_machine(&self) -> &RefCell<Machine> {
        &self.machines[chance::below(self.machines.len() as u64) as usize]
    }

    /// Compares the machines with the deployment's status.
    fn problems(&self, status: &wire::GetDeploymentResponse) -> Vec<String> {
        let info = status.deployment.clone().unwrap_or_default();
        let spec = info.spec.unwrap_or_default();
        let mut problems = Vec::new();
        let is_halted = ["paused", "stopped"].contains(&info.state.as_str()) && !info.reason.is_empty();
        for machine in self.machines.iter().map(RefCell::borrow) {
            problems.extend(machine.check_held());
            let id = machine.id.to_string();
            problems.extend(
                machine
                    .host
                    .problems()
                    .iter()
                    .map(|problem| format!("{problem}; on {id}")),
            );
            let listed = status.nodes.iter().find(|node| node.device_id == id);
            let (state, cause) = listed.map_or(("not listed", ""), |node| (&node.state, &node.cause));
            let is_explained = match state {
                "current" => machine.has(&spec, self),
                "stuck" | "conflict" => !cause.is_empty(),
                "behind" => is_halted,
                _ => false,
            };
            if machine.is_selected && !is_explained {
                problems.push(format!(
                    "deployment.converges: revision {} with {} is {} ({}), and {id} is {state} ({cause}); {machine}",
                    info.revision, spec.bundle, info.state, info.reason
                ));
            }
        }
        problems
    }
}

/// Waits until the machines agree with the status, and returns whether the deployment is then complete.
async fn settle(fleet: &Fleet, resumes: bool) -> bool {
    let cluster = &fleet.cluster;
    let end = platform::now() + SETTLE;
    let mut agreed = 0;
    loop {
        sleep(1_000).await;
        let Some(status) = operators::status(fleet).await else {
            cluster.problem("healed, but the deployment cannot be read".into());
            return false;
        };
        let state = status.deployment.clone().unwrap_or_default().state;
        let problems = fleet.problems(&status);
        // A job or a finding may be on its way, so one agreement is not enough.
        agreed = if problems.is_empty() { agreed + 1 } else { 0 };
        if platform::now() > end && agreed == 0 {
            problems.into_iter().for_each(|problem| cluster.problem(problem));
            return false;
        } else if resumes && state == "paused" && platform::now() < end {
            agreed = 0;
            operators::change(fleet, "resume").await;
        } else if agreed == 5 {
            cluster.world.reach(&format!("deployment-ends-{state}"));
            for node in &status.nodes {
                cluster.world.reach(&format!("machine-ends-{}", node.state));
            }
            return state == "complete";
        }
    }
}

fn check_restore(cluster: &Cluster, state: &MemRead) -> Option<String> {
    let meta = palyra_state::meta(state);
    let last = Position {
        term: meta.term,
        index: meta.index,
    };
    let mut restored = state.clone();
    match backup::restore(state, last, meta.clock, &commands::restore(&cluster.papers)) {
        Ok((_, applied)) => restored.absorb(&applied.writes),
        Err(reject) => return Some(format!("deployment.restore-pauses: the restore fails: {reject}")),
    }
    let mut open = rollouts::open(&restored).into_iter();
    let running = open.find(|rollout| rollout.state() <= rollouts::State::Running)?;
    Some(format!(
        "deployment.restore-pauses: {} goes on after a restore",
        running.name
    ))
}

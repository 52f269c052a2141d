//! The state of a schedule: whether its next occurrence can start, and whether its last ones succeeded.
//!
//! A [`Checker`] derives it from a view on each read. Nothing is stored, so the state is correct at every feature level
//! and changes back as soon as the cause is fixed. Checks may evaluate the access policy, so they may block.

use std::collections::BTreeMap;

use palyra_state::dispatch::Submit;
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::nodes::{self, NodeStatus};
use palyra_state::policy::Principal;
use palyra_state::rights;
use palyra_state::runs::StartRun;
use palyra_state::schedules::{self, Schedule, Target};
use palyra_state::workers::{self, Lifecycle};
use palyra_state::{Feature, Id, Read, approvals, limits};

use crate::base::selector::{self, device_label};
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::work::policy::enforce::judge_target;
use crate::domains::work::rollouts::selection::selected;
use crate::domains::work::rollouts::{bundles, preview};

/// The number of consecutive failed or lost runs after which a schedule is `failing`. Fewer may be just a short outage.
const IN_A_ROW: usize = 3;

/// Every value of [`Health::state`].
pub(super) const STATES: [&str; 7] = [
    "active",
    "blocked",
    "failing",
    "paused",
    "unapproved",
    "overdue",
    "ahead",
];

/// The state of a schedule, with its cause and remedy if it needs attention.
pub(crate) struct Health {
    pub(crate) state: &'static str,
    /// The cause of the problem. Empty if the schedule is active or was paused by an operator.
    pub(crate) problem: String,
    pub(crate) fix: String,
}

/// A cause and its remedy.
type Problem = (String, String);

/// A run's requirements for a worker: the tool, labels, and minimum evidence and isolation.
type Needs = (String, BTreeMap<String, String>, [i32; 2]);

/// Checks schedules against one view.
pub(crate) struct Checker<'a> {
    pub(super) view: &'a dyn Read,
    evaluator: &'a Evaluator,
    /// The current log time.
    now: u64,
    wall_ms: u64,
    /// A cache of up to two usable workers per set of requirements, because each search may read every worker.
    workers: BTreeMap<Needs, Vec<Id>>,
}

impl Control {
    pub(crate) fn checker<'a>(&self, view: &'a dyn Read, evaluator: &'a Evaluator) -> Checker<'a> {
        Checker::new(view, evaluator, self.now_ms(view), self.wall_time_estimate())
    }
}

impl<'a> Checker<'a> {
    pub(crate) fn new(view: &'a dyn Read, evaluator: &'a Evaluator, now: u64, wall_ms: u64) -> Checker<'a> {
        Checker {
            view,
            evaluator,
            now,
            wall_ms,
            workers: BTreeMap::new(),
        }
    }
}

/// All schedules by name, read one page at a time.
pub(crate) fn all(view: &dyn Read) -> impl Iterator<Item = Schedule> {
    let mut after = String::new();
    let pages = std::iter::from_fn(move || {
        let page = schedules::schedules(view, &after, limits::FIRE_BATCH);
        after.clone_from(&page.last()?.name);
        Some(page)
    });
    pages.flatten()
}

/// The job or run that a schedule starts, or those that its task may start.
fn targets(it: &Schedule) -> impl Iterator<Item = &Target> {
    let tools = it.spec.task.iter().flat_map(|task| &task.spec.tools);
    (it.spec.target.iter()).chain(tools.filter_map(|tool| tool.target.as_ref()))
}

/// Says which deployment would undo the schedule's change of a bundle.
pub(super) fn claim(view: &dyn Read, it: &Schedule) -> Option<Problem> {
    match (&it.spec.rollout, &it.spec.target) {
        (Some(start), _) => bundles::claim(view, &start.capability, &start.input, &start.selection),
        (_, Some(Target::Job(job))) => bundles::claim_of_job(view, job),
        _ => None,
    }
}

fn recreate(it: &Schedule, how: &str) -> String {
    format!("create {} again with --replace and {how}", it.name)
}

impl Checker<'_> {
    pub(crate) fn health(&mut self, it: &Schedule) -> Health {
        let name = &it.name;
        let (state, (problem, fix)) = if it.is_paused_by_cluster() {
            let is_revoked = palyra_state::cluster::has(self.view, Feature::RecordOrigins)
                && rights::origin(self.view, rights::Kind::Schedule, name).is_none();
            let resume = match is_revoked {
                true => format!(
                    "if it is still wanted, {} runs: palyra schedule resume {name}{}",
                    it.owner,
                    it.teams
                        .as_ref()
                        .map_or("", |_| "; without its team, ask an admin to replace it")
                ),
                false => format!("fix the cause, then: palyra schedule resume {name}"),
            };
            let fix = self.owner_problem(it).map_or(resume, |(_, fix)| fix);
            ("paused", (it.paused.clone(), fix))
        } else if !it.paused.is_empty() {
            ("paused", Problem::default())
        } else if it.is_ahead(self.wall_ms) {
            let fix = format!("palyra schedule resume {name} --rewind");
            ("ahead", ("the clocks were set back".to_owned(), fix))
        } else if it.next_at + limits::OCCURRENCE_OVERDUE <= self.wall_ms {
            let problem = "an occurrence is more than a minute late";
            ("overdue", (problem.to_owned(), "palyra doctor".to_owned()))
        } else if let Some(problem) = self
            .approval_problem(it)
            .or_else(|| super::tasks::approval(self.view, it))
        {
            ("unapproved", problem)
        } else if let Some(found) = super::rollouts::problem(self.view, it) {
            found
        } else if let Some(problem) = self.owner_problem(it).or_else(|| self.target_problem(it)) {
            ("blocked", problem)
        } else if let Some(problem) = self.outcome_problem(it) {
            ("failing", problem)
        } else {
            ("active", Problem::default())
        };
        Health { state, problem, fix }
    }

    fn approval_problem(&self, it: &Schedule) -> Option<Problem> {
        let id = it.approval_id?;
        let (problem, fix) = match approvals::allows_schedule(self.view, id, self.now) {
            Some(true) => return None,
            Some(false) => (
                "its approval waits for a decision",
                format!("palyra approval describe {id}"),
            ),
            None => (
                "its approval was denied or withdrawn, or has expired",
                format!("ask again: palyra schedule resume {}", it.name),
            ),
        };
        Some((problem.to_owned(), fix))
    }

    fn owner_problem(&self, it: &Schedule) -> Option<Problem> {
        // Tokens expire by log time, while occurrences are due by cluster wall time.
        let next = self.now + it.next_at.saturating_sub(self.wall_ms);
        let cause = it.owner_problem(self.view, next)?;
        let problem = match it.expiring_token(self.view) {
            Some(token) if it.owner_problem(self.view, self.now).is_none() => {
                format!("its token {} expires before the next occurrence", token.name)
            }
            _ => cause.to_owned(),
        };
        Some((problem, recreate(it, "a credential that stays valid")))
    }

    fn target_problem(&mut self, it: &Schedule) -> Option<Problem> {
        let of_task = || super::tasks::problem(self.view, it, self.now, self.wall_ms);
        if let Some(problem) = claim(self.view, it).or_else(of_task) {
            return Some(problem);
        }
        if let Some(start) = &it.spec.rollout {
            let problem = preview::obstacle(
                self.view,
                self.evaluator,
                start,
                Principal::of(self.view, &it.actor())?,
            )?;
            return Some((
                problem,
                format!(
                    "try its options with `palyra rollout start {} -l SELECTOR --dry-run`",
                    start.capability
                ),
            ));
        }
        let (problem, fix) = targets(it).find_map(|target| {
            let problem = match target {
                Target::Job(job) => self.node_problem(it, job),
                Target::Run(run) => self.worker_problem(run),
            };
            problem.or_else(|| self.policy_problem(it, target))
        })?;
        Some(match it.spec.task {
            None => (problem, fix),
            Some(_) => (
                format!("its task starts, but cannot use one of its tools: {problem}"),
                fix.replace("--node", "node"),
            ),
        })
    }

    fn node_problem(&self, it: &Schedule, job: &Submit) -> Option<Problem> {
        let (view, id) = (self.view, job.device_id);
        let name = device_label(view, id);
        let status = identity::device(view, id).map(|device| device.status());
        let (problem, fix) = match (status, nodes::node(view, id)) {
            (Some(DeviceStatus::Trusted), Some(node))
                if node.status() == NodeStatus::Gone && job.deliver_within_ms == 0 =>
            {
                ("is gone".to_owned(), format!("palyra node describe {id}"))
            }
            (Some(DeviceStatus::Trusted), Some(node)) if node.cordon.is_some() => {
                ("is cordoned".to_owned(), format!("palyra node uncordon {id}"))
            }
            (Some(DeviceStatus::Trusted), Some(node)) if node.capability(&job.capability).is_some() => {
                let (has, wanted) = bundles::downgrade(view, job)?;
                let problem = format!("has version {has}, which a schedule does not replace with {wanted}");
                (problem, recreate(it, "another --input"))
            }
            (Some(DeviceStatus::Trusted), _) => (
                format!("does not offer the capability {}", job.capability),
                format!("palyra node describe {id}"),
            ),
            (Some(DeviceStatus::Revoked), _) => ("was revoked".to_owned(), recreate(it, "another --node")),
            (None, _) if identity::device(view.whole(), id).is_some() => {
                ("has left your teams".to_owned(), recreate(it, "another --node"))
            }
            (None, _) => ("was removed".to_owned(), recreate(it, "another --node")),
        };
        // A schedule is bound to a device id, so it does not follow a machine that pairs again under the same name.
        let is_trusted = |device: &identity::Device| device.status() == DeviceStatus::Trusted;
        let fix = if status == Some(DeviceStatus::Trusted) {
            selector::with_device_name(view, id, &fix)
        } else if identity::devices_by_name(view, &name, None, limits::PAGE_MAX)
            .iter()
            .any(is_trusted)
        {
            recreate(it, &format!("--node {name}, which is another device now"))
        } else {
            fix
        };
        Some((format!("node {name} {problem}"), fix))
    }

    fn worker_problem(&mut self, run: &StartRun) -> Option<Problem> {
        let tool = &run.tool;
        if workers::min_evidence(self.view, tool).is_none() {
            let problem = format!("the worker policy does not list the tool {tool}");
            return Some((problem, "palyra worker policy set --help".to_owned()));
        }
        let fits = if run.labels.is_empty() {
            ""
        } else {
            " with its labels"
        };
        self.usable_workers(run).is_empty().then(|| {
            let mut problem = format!("no usable worker{fits} offers the tool {tool}");
            match workers::min_isolation(self.view, tool)
                .max(run.min_isolation())
                .as_str()
            {
                "" => {}
                level => problem.extend([" with the isolation ", level]),
            }
            (problem, "palyra worker ls".to_owned())
        })
    }

    /// Returns up to two workers that could execute the run, including ones that are busy or reconnecting.
    fn usable_workers(&mut self, run: &StartRun) -> &[Id] {
        let view = self.view;
        let needs = (
            run.tool.clone(),
            run.labels.clone(),
            [run.min_evidence, run.min_isolation],
        );
        self.workers.entry(needs).or_insert_with(|| {
            let least = workers::min_evidence(view, &run.tool).max(Some(run.min_evidence()));
            let isolation = workers::min_isolation(view, &run.tool).max(run.min_isolation());
            let offers = |it: &workers::Attested| {
                it.tools.contains(&run.tool)
                    && Some(it.evidence()) >= least
                    && it.isolation_of(&run.tool) >= isolation
            };
            let has_labels = |id: &Id| nodes::has_labels(view, *id, &run.labels);
            [Lifecycle::Available, Lifecycle::Busy, Lifecycle::Degraded]
                .into_iter()
                .flat_map(|state| workers::by_lifecycle(view, state, None, limits::WORKERS as usize))
                .filter(|worker| worker.attested.as_ref().is_some_and(offers))
                .map(|worker| worker.id)
                .filter(has_labels)
                .take(2)
                .collect()
        })
    }

    fn policy_problem(&self, it: &Schedule, target: &Target) -> Option<Problem> {
        let principal = Principal::of(self.view, &it.actor()).filter(|_| self.evaluator.in_force())?;
        let mut target = target.clone();
        judge_target(&mut target, self.view, self.evaluator, principal);
        let policy_decision = target
            .policy_decision()
            .take()
            .filter(|policy_decision| !policy_decision.allowed)?;
        let problem = format!("the access policy denies it: {}", policy_decision.reason);
        Some((problem, "palyra policy explain --help".to_owned()))
    }

    fn outcome_problem(&self, it: &Schedule) -> Option<Problem> {
        if it.failures_of_work() >= IN_A_ROW {
            let fix = format!("fix the cause, then try it: palyra schedule run {}", it.name);
            return Some((format!("its last {} occurrences failed", it.failures), fix));
        }
        let set_at = self.wall_ms.saturating_sub(self.now.saturating_sub(it.set_at));
        let lost = it.lost_in_a_row(set_at);
        (lost.len() >= IN_A_ROW).then(|| {
            let problem = format!("its last occurrences were skipped or cancelled: {}", lost[0]);
            (
                problem,
                recreate(it, "a longer interval, or a shorter --deadline"),
            )
        })
    }

    /// Whether the schedule cannot start without this device: the device is its only node, or the only worker for its
    /// tool.
    pub(super) fn depends_on(&mut self, it: &Schedule, device_id: Id) -> bool {
        if let Some(start) = &it.spec.rollout {
            return selected(self.view, &start.selection)
                .map(|(id, _)| id)
                .eq([device_id]);
        }
        targets(it).any(|target| match target {
            Target::Job(job) => job.device_id == device_id,
            Target::Run(run) => self.usable_workers(run) == [device_id],
        })
    }
}

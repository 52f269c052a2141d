//! Enforces the access policy: attaches a policy decision to each job and run, and issues permits for waiting runs.
//!
//! Even a denied command is proposed, because only the state machine knows whether it is a retry of an accepted
//! request. In a cluster that never had a policy, this module starts no task and no thread.

use std::sync::Arc;

use palyra_platform as platform;
use palyra_policy::{Action, Decision};
use palyra_state::dispatch::Submit;
use palyra_state::policy::{self, Permit, PolicyDecision, Principal, Resource};
use palyra_state::runs::{self, StartRun};
use palyra_state::{
    Actor, Code, Command, Feature, Id, Read, approvals, cluster, deployments, limits, rollouts, schedules,
    tasks, workers,
};

use crate::base::error::Error;
use crate::base::refusals::with_names;
use crate::components::evaluator::{Evaluator, Usage, local_first};
use crate::control::{Control, Written};
use crate::domains::work::deployments::authors;
use crate::domains::work::rollouts::rights::Ruling;
use crate::domains::work::rollouts::selection::selected;
use crate::domains::work::rollouts::{preview, rights};

/// The maximum number of policy evaluations per request. One is repeated only if the policy, role or node changed.
const ATTEMPTS: usize = 4;
/// The ratio of sleep time to work time in the leader's search for permits, so that denied runs cannot keep it busy.
const REST: u32 = 9;

/// A command that the access policy applies to.
pub(crate) trait Governed: Into<Command> + Clone + Send + 'static {
    /// Evaluates the policy and stores the decision in the command.
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal);
}

impl Governed for Submit {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        let usage = Usage {
            principal,
            action: Action::Invoke,
            name: self.capability.clone(),
        };
        self.policy_decision = Resource::of(view, self.device_id).map(|node| {
            let decision = evaluator.decide(&usage, &node);
            policy_decision(evaluator, usage.principal, Some((node, decision)))
        });
    }
}

impl Governed for StartRun {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        let usage = Usage {
            principal,
            action: Action::Run,
            name: self.tool.clone(),
        };
        let found = evaluator.find_worker(view, &usage, self);
        self.policy_decision = Some(policy_decision(evaluator, usage.principal, found));
    }
}

impl Governed for approvals::CreateGrant {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        if let Some(run) = &mut self.run {
            run.judge(view, evaluator, principal);
        }
    }
}

impl Governed for schedules::Set {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        if let Some(target) = &mut self.spec.target {
            judge_target(target, view, evaluator, principal);
        } else if let Some(task) = &mut self.spec.task {
            task.judge(view, evaluator, principal);
        }
    }
}

/// Applies the access policy to the caller of a schedule command, even though the work runs as the schedule's owner.
macro_rules! governed_by_schedule {
    ($($command:ty),*) => {$(
        impl Governed for $command {
            fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
                let is_checked = cluster::has(view, Feature::ScheduleCallerPolicy);
                let found = schedules::schedule(view, &self.name).filter(|_| is_checked);
                self.policy_decision = found.and_then(|it| judge_schedule(it, view, evaluator, principal));
            }
        }
    )*};
}
governed_by_schedule!(schedules::Trigger, schedules::Backfill, schedules::Resume);

/// Decides whether the caller could start a schedule's job, run, rollout or task.
pub(crate) fn judge_schedule(
    mut it: schedules::Schedule,
    view: &dyn Read,
    evaluator: &Evaluator,
    caller: Principal,
) -> Option<Box<PolicyDecision>> {
    let judge = |target: &mut schedules::Target| {
        judge_target(target, view, evaluator, caller.clone());
        target.policy_decision().take()
    };
    if let Some(target) = &mut it.spec.target {
        return judge(target);
    } else if !cluster::has(view, Feature::CallerRights) {
        return None;
    }
    let owner = Principal::of(view, &it.actor()).unwrap_or_default();
    let tools = it.spec.task.iter_mut().flat_map(|task| task.spec.targets());
    if let Some(denial) = tools.filter_map(judge).find(|it| !it.allowed && owner != caller) {
        return Some(denial);
    }
    let denial = it.spec.rollout.and_then(|start| {
        let nodes = Vec::from_iter(selected(view, &start.selection).map(|(id, _)| id));
        let rollout = preview::rollout_of(&start, owner, nodes.len());
        rights::denial(view, evaluator, (&rollout, &caller), nodes.into_iter())
    });
    Some(policy_decision(evaluator, caller, denial))
}

/// Applies the access policy to whoever continues a rollout, even though its jobs run as its owner.
macro_rules! governed_by_rollout {
    ($($command:ty: $is_retry:literal),*) => {$(
        impl Governed for $command {
            fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
                let it = rollouts::rollout(view, self.rollout_id).filter(|_| cluster::has(view, Feature::CallerRights));
                self.policy_decision = it.map(|it| {
                    let denial = rights::denial_of_continuation(view, evaluator, (&it, &principal), $is_retry);
                    policy_decision(evaluator, principal, denial)
                });
            }
        }
    )*};
}
governed_by_rollout!(rollouts::Resume: false, rollouts::Retry: true);

/// Finds a machine on which a deployment's open rollouts would work for the caller, although the policy denies that.
fn denial_of_deployment(
    view: &dyn Read,
    evaluator: &Evaluator,
    name: &str,
    caller: &Principal,
) -> Option<Ruling> {
    let open = deployments::deployment(view, name)
        .unwrap_or_default()
        .rollouts(view);
    open.iter()
        .find_map(|rollout| rights::denial_of_continuation(view, evaluator, (rollout, caller), true))
}

impl Governed for deployments::Set {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        let denial = denial_of_deployment(view, evaluator, &self.name, &principal)
            .or_else(|| authors::denial(view, evaluator, &self.name, &self.spec, &principal));
        self.policy_decision = Some(policy_decision(evaluator, principal, denial));
    }
}

impl Governed for deployments::Resume {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        let denial = denial_of_deployment(view, evaluator, &self.name, &principal).or_else(|| {
            let spec = authors::stopped_spec(view, &self.name)?;
            authors::denial(view, evaluator, &self.name, &spec, &principal)
        });
        self.policy_decision = Some(policy_decision(evaluator, principal, denial));
    }
}

impl Governed for deployments::Retry {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        let denial = denial_of_deployment(view, evaluator, &self.name, &principal);
        self.policy_decision = Some(policy_decision(evaluator, principal, denial));
    }
}

impl Governed for tasks::Start {
    fn judge(&mut self, view: &dyn Read, evaluator: &Evaluator, principal: Principal) {
        for target in self.spec.targets() {
            judge_target(target, view, evaluator, principal.clone());
        }
    }
}

/// Evaluates the policy for a job or run, and stores the decision in `target`.
pub(crate) fn judge_target(
    target: &mut schedules::Target,
    view: &dyn Read,
    evaluator: &Evaluator,
    principal: Principal,
) {
    match target {
        schedules::Target::Job(job) => job.judge(view, evaluator, principal),
        schedules::Target::Run(run) => run.judge(view, evaluator, principal),
    }
}

/// Builds the policy decision for a command. A run with no candidate worker is allowed, because it is checked again
/// before it gets a lease.
fn policy_decision(
    evaluator: &Evaluator,
    principal: Principal,
    found: Option<(Resource, Decision)>,
) -> Box<PolicyDecision> {
    let (node, decision) = found.unzip();
    let (allowed, reason) = match decision {
        None => (true, String::new()),
        Some(decision) if decision.allowed => (true, decision.rules.join(", ")),
        Some(decision) => (false, decision.reason()),
    };
    Box::new(PolicyDecision {
        version: evaluator.version,
        principal,
        target: node.map(|node| node.target()),
        allowed,
        reason,
    })
}

impl Control {
    /// Runs `body` on a blocking thread, passing it a view of the state and the access policy in that view.
    pub(crate) async fn evaluate<T: Send + 'static>(
        &self,
        body: impl FnOnce(&dyn Read, &Evaluator) -> T + Send + 'static,
    ) -> T {
        let turn = Arc::clone(&self.policies().evaluating).acquire_owned().await;
        let control = self.clone();
        platform::blocking(move || {
            let _turn = turn;
            let view = control.replica().view();
            body(&view, &control.policies().evaluator(&view))
        })
        .await
    }

    /// Adds the decision of the access policy to a command, if a policy is in force.
    pub(crate) async fn judged<C: Governed>(&self, actor: &Actor, mut command: C) -> C {
        if !self.replica().look(policy::head).in_force {
            return command;
        }
        let actor = actor.clone();
        let judged = self.evaluate(move |view, evaluator| {
            if let Some(principal) = Principal::of(view, &actor).filter(|_| evaluator.in_force()) {
                command.judge(view, evaluator, principal);
            }
            command
        });
        Box::pin(judged).await
    }

    /// Proposes a command with its policy decision. If `apply` finds the decision stale, evaluates again and retries.
    pub(crate) async fn propose_governed(
        &self,
        request_id: Id,
        actor: Actor,
        command: impl Governed,
    ) -> Result<Written, Error> {
        for _ in 0..ATTEMPTS {
            let command = self.judged(&actor, command.clone()).await;
            match self.propose(request_id, actor.clone(), command).await {
                Err(Error::Rejected(reject)) if reject.kind() == Code::VerdictStale => self.barrier().await?,
                Err(Error::Rejected(reject)) => return Err(with_names(&self.replica().view(), reject).into()),
                outcome => return outcome,
            }
        }
        Err(Error::Busy {
            what: "changes of the access policy or of the node",
        })
    }

    /// Starts a pass that issues permits, which let waiting runs use free workers. The pass has its own task, so that
    /// policy evaluation cannot delay lease expiry.
    pub(crate) fn permit_waiting_runs(&self) {
        if self.replica().look(policy::head).version == 0 {
            return;
        }
        let Ok(turn) = Arc::clone(&self.policies().placing).try_acquire_owned() else {
            return;
        };
        let control = self.clone();
        platform::spawn(async move {
            let (permits, took) = control
                .evaluate(|view, evaluator| {
                    let began = platform::now();
                    (missing_permits(view, evaluator), began.elapsed())
                })
                .await;
            let idle = permits.is_empty();
            for permit in permits {
                if let Err(error) = control.as_system(permit).await {
                    tracing::debug!(%error, "waiting runs get their permits in the next pass");
                    break;
                }
            }
            drop(control);
            if idle {
                platform::sleep(took * REST).await;
            }
            drop(turn);
        })
        .detach();
    }
}

/// Returns permits for the free workers that the policy allows for the first run of each queue, oldest run first.
fn missing_permits(view: &dyn Read, evaluator: &Evaluator) -> Vec<Permit> {
    let now = palyra_state::clock(view);
    let mut permits = Vec::new();
    for run in runs::queue_heads(view) {
        let Some(principal) = run.principal.as_deref().cloned() else {
            continue;
        };
        let usage = Usage {
            principal,
            action: Action::Run,
            name: run.tool.clone(),
        };
        let free = workers::candidates(view, &run.tool, limits::WORKERS as usize);
        let workers: Vec<_> = local_first(view, free, run.prefer_local)
            .filter(|id| {
                workers::worker(view, *id).is_some_and(|worker| runs::suits(view, now, &worker, &run))
            })
            .filter_map(|id| Resource::of(view, id))
            .filter(|node| evaluator.decide(&usage, node).allowed)
            .map(|node| node.target())
            .take(limits::SELECTION_LABELS)
            .collect();
        permits.extend(workers.chunks(limits::PERMIT_BATCH).map(|workers| Permit {
            version: evaluator.version,
            principal: usage.principal.clone(),
            tool: run.tool.clone(),
            workers: workers.to_vec(),
        }));
    }
    permits
}

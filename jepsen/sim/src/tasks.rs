//! The `task` workload: tasks run through the real driver and model relay, against the simulated [`provider`] and one
//! node, under the seed's faults. A schedule starts some of them, which [`routines`] checks.
//!
//! - `task.whole-answer`: a task succeeds only with the provider's complete answer, after both of its jobs.
//! - `task.job-once`: a tool call starts at most one job, and every job is on a tape.
//! - `task.ends`: once the faults are over, every task finishes before its deadline.
//! - `model.within-budget`: the charged tokens do not exceed the budget.
//! - `model.all-charged`: every request and token that the provider bills is charged, and no reservation remains.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::models::{self, Budget, Offer, Provider, Reserve, SetBudget, SetProvider, Settle, Window};
use palyra_state::schedules::Target;
use palyra_state::tasks::{self, Entry, Kind, Spec, Start, Tool};
use palyra_state::{Actor, Id, MemRead, dispatch, limits};
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::world::EPOCH_MS;
use crate::{agents, chance, commands, history, nemesis, oracle, provider, routines, run};

pub(crate) const CHECKS: [&str; 7] = [
    "task.whole-answer",
    "task.job-once",
    "task.ends",
    "task.routine-once",
    "task.memory-once",
    "model.within-budget",
    "model.all-charged",
];

/// The name of the provider, its model and the budget.
const NAME: &str = "sim";
/// Time allowed after the faults for tasks to finish, including retries, and for lost token reservations to expire.
const SETTLE: Duration = Duration::from_secs(300);

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>, node: Id) {
    // In 40 % of the seeds, use a budget so small that it runs out.
    let limit = if chance::percent(40) {
        chance::between(200, 1_500)
    } else {
        1_000_000
    };
    configure(cluster, limit).await;
    let agent = spawn_local(agents::agent(cluster.clone(), node));
    let operator = spawn_local(start_tasks(cluster.clone(), node));
    let routine = spawn_local(routines::run(cluster.clone(), template(node)));
    nemesis::strike(cluster).await;

    cluster.phase.set(Phase::Drain);
    cluster.relieve(true);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    let _ = (operator.await, routine.await);
    run::finish_change(cluster).await;
    let end = platform::now() + SETTLE;
    while platform::now() < end {
        let is_idle = cluster.read(cluster.any_member(), |view| {
            tasks::open_tasks(view).is_empty() && models::next_deadline(view).is_none()
        });
        if matches!(is_idle.await, Some((_, true))) {
            break;
        }
        platform::sleep(Duration::from_millis(500)).await;
    }
    cluster.phase.set(Phase::Over);
    let _ = agent.await;
    let states = run::final_states(cluster).await;
    keeper.abort();

    let mut problems = oracle::agreement(&states);
    problems.extend(
        cluster
            .world
            .panics()
            .iter()
            .map(|panic| format!("panic: {panic}")),
    );
    if let Some((_, state)) = states.first() {
        problems.extend(check_tasks(cluster, state));
        problems.extend(routines::check(cluster, state));
        problems.extend(check_budget(cluster, state, limit));
        CHECKS.iter().for_each(|check| cluster.world.reach(check));
    }
    for problem in problems {
        cluster.problem(problem);
    }
}

async fn configure(cluster: &Cluster, limit: u64) {
    for id in cluster.members() {
        let _ = cluster.insist(commands::announce_level(id)).await;
    }
    let raise = palyra_state::cluster::RaiseFeatureLevel {
        level: limits::FEATURE_LEVEL,
    };
    let _ = cluster.insist(commands::envelope(Actor::System, raise)).await;
    let provider = Provider {
        name: NAME.to_owned(),
        url: "http://127.0.0.1:1".to_owned(),
        models: vec![Offer {
            name: NAME.to_owned(),
            upstream: NAME.to_owned(),
        }],
        loopback: true,
        timeout_ms: 10_000,
        // Reserve few tokens at a time, so that a streaming answer has to extend its reservation.
        step: chance::between(4, 40) as u32,
        ..Provider::default()
    };
    let _ = cluster
        .insist(commands::envelope(commands::operator(), SetProvider { provider }))
        .await;
    let budget = Budget {
        name: NAME.to_owned(),
        window: Window::Month.into(),
        tokens: Some(limit),
        ..Budget::default()
    };
    let set = SetBudget { budget, reset: false };
    let _ = cluster
        .insist(commands::envelope(commands::operator(), set))
        .await;
    // The run starts exactly when a month begins. Make an empty call to open the new budget window, so that a replica
    // with a slow clock cannot charge tokens to the previous month.
    let call_id = commands::fresh();
    let reserve = Reserve {
        call_id,
        model: NAME.to_owned(),
        wall_ms: EPOCH_MS,
        ..Reserve::default()
    };
    let _ = cluster
        .insist(commands::envelope(commands::operator(), reserve))
        .await;
    let _ = cluster
        .insist(commands::envelope(
            Actor::System,
            Settle {
                call_id,
                ..Settle::default()
            },
        ))
        .await;
}

/// The settings of every task.
fn template(device_id: Id) -> Start {
    let job = dispatch::Submit {
        device_id,
        capability: commands::ONCE.to_owned(),
        timeout_ms: 3_000,
        ..Default::default()
    };
    let tool = Tool {
        name: provider::TOOL.to_owned(),
        target: Some(Target::Job(job)),
        ..Tool::default()
    };
    Start {
        model: NAME.to_owned(),
        spec: Spec {
            tools: vec![tool],
            max_turns: 6,
            ..Spec::default()
        },
        prompt: "Do the work.".to_owned(),
        timeout_ms: limits::HOUR,
        ..Start::default()
    }
}

async fn start_tasks(cluster: Rc<Cluster>, device_id: Id) {
    while cluster.phase.get() == Phase::Faults {
        let at = cluster.any_member();
        let start = Start {
            task_id: commands::fresh(),
            driver: at,
            ..template(device_id)
        };
        cluster
            .ask(at, commands::envelope(commands::operator(), start))
            .await;
        platform::sleep(Duration::from_millis(chance::between(200, 1_500))).await;
    }
}

fn check_tasks(cluster: &Cluster, state: &MemRead) -> Vec<String> {
    let rows = history::journal(state);
    let subjects = |action: &'static str| {
        let rows = rows.iter().filter(move |row| row.action == action);
        rows.filter_map(|row| Id::parse(&row.subject))
    };
    let (mut problems, mut inputs, mut jobs) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for id in subjects("task.accepted") {
        let tape = tasks::tape(state, id, 0, usize::MAX);
        note_paths(cluster, &tape);
        for job in tape.iter().filter(|entry| entry.kind() == Kind::Job) {
            jobs.extend(job.work);
            if !inputs.insert(job.text.clone()) {
                problems.push(format!("task.job-once: {id} started {} twice", job.text));
            }
        }
        let results = tape
            .iter()
            .filter(|entry| entry.kind() == Kind::ToolResult && entry.tool != tasks::REMEMBER)
            .count();
        let last = tape.last().cloned().unwrap_or_default();
        match last.kind() {
            Kind::Succeeded if last.text != provider::ANSWER || results != provider::JOBS => {
                problems.push(format!(
                    "task.whole-answer: {id} succeeded with {:?} after {results} jobs",
                    last.text
                ));
            }
            Kind::Succeeded | Kind::Failed => {}
            kind => problems.push(format!("task.ends: {id} is at {}", kind.as_str())),
        }
    }
    let submitted: Vec<_> = subjects("dispatch.submitted").collect();
    if submitted.len() != jobs.len() || !submitted.iter().all(|job| jobs.contains(job)) {
        problems.push(format!(
            "task.job-once: the {} jobs are not the {} on the tapes",
            submitted.len(),
            jobs.len()
        ));
    }
    problems
}

fn note_paths(cluster: &Cluster, tape: &[Entry]) {
    for pair in tape.windows(2) {
        let text = &pair[1].text;
        cluster.world.reach(match (pair[0].kind(), pair[1].kind()) {
            (_, Kind::Succeeded) => "task-succeeded",
            (Kind::Job, Kind::Claimed) => "task-taken-over-in-job",
            (_, Kind::ModelError) if text.contains("is incomplete") => "task-answer-incomplete",
            (_, Kind::Failed) if text.contains("budget") => "task-over-budget",
            _ => continue,
        });
    }
}

fn check_budget(cluster: &Cluster, state: &MemRead, limit: u64) -> Vec<String> {
    let (mut calls, mut charged) = (0, 0);
    for row in history::journal(state)
        .iter()
        .filter(|row| row.action == "model.called" && !row.detail("outcome").is_empty())
    {
        calls += 1;
        charged += row.detail("tokens").parse().unwrap_or(0);
        if row.detail("outcome") == "unknown" {
            cluster.world.reach("model-call-lost");
        }
    }
    let reserved: u64 = models::usages(state, NAME)
        .iter()
        .map(|usage| usage.reserved)
        .sum();
    let (requests, tokens) = provider::bill();
    let mut problems = Vec::new();
    if charged > limit {
        problems.push(format!(
            "model.within-budget: {charged} tokens are charged to a budget of {limit}"
        ));
    }
    if calls < requests || charged < tokens || reserved > 0 {
        problems.push(format!(
            "model.all-charged: the provider bills {requests} requests and {tokens} tokens; the cluster has charged \
             {calls} and {charged}, and {reserved} tokens are still reserved"
        ));
    }
    problems
}

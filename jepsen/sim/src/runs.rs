//! An operator that gets runs granted and approved, starts them, and sometimes cancels them.
//!
//! Each run must have exactly one final state at the end. The workers that execute the runs are in `workers`.

use std::rc::Rc;
use std::time::Duration;

use palyra_jepsen_check::Kind;
use palyra_jepsen_check::history::Answer;
use palyra_platform as platform;
use palyra_state::approvals::GrantState;
use palyra_state::cluster::RaiseFeatureLevel;
use palyra_state::runs::{self, RunState};
use palyra_state::{Actor, Id, Reply, limits};
use serde_json::json;

use crate::chance;
use crate::cluster::{Cluster, Phase};
use crate::commands;
use crate::enrol::noted;
use crate::history::Deed;
use crate::recorder::kind;

/// Starts and sometimes cancels runs until the faults end.
pub(crate) async fn operator(cluster: Rc<Cluster>) {
    let (mut wants_isolation, mut is_raised) = (None, false);
    while cluster.phase.get() == Phase::Faults {
        platform::sleep(Duration::from_millis(chance::between(50, 500))).await;
        let Some(run) = granted(&cluster).await else {
            continue;
        };
        // In a quarter of the seeds, the feature level rises under the running workers, and half of the runs then
        // require isolation. The ids decide, so that the other seeds draw no more random numbers.
        let chance = run.to_bytes()[15];
        if *wants_isolation.get_or_insert(chance.is_multiple_of(4)) && !is_raised {
            is_raised = raise_level(&cluster).await;
        }
        start(&cluster, run, is_raised && chance >= 128).await;
        if chance::percent(10) {
            platform::sleep(Duration::from_millis(chance::below(1_500))).await;
            cancel(&cluster, run).await;
        }
    }
}

/// Requests a grant for a new run and decides its approval. Returns the run's id unless that fails.
async fn granted(cluster: &Cluster) -> Option<Id> {
    let (run, approval) = (commands::fresh(), commands::fresh());
    let create = commands::grant(run, approval);
    let created = noted(cluster, cluster.any_member(), create, Deed::Plain("grant")).await;
    let Some(Ok(Reply::GrantCreated(created))) = created.reply else {
        return None;
    };
    if created.state() == GrantState::Pending {
        // Race two decisions; only one may take effect.
        let decide = async |allow| {
            let decide = commands::decide(approval, allow);
            noted(cluster, cluster.any_member(), decide, Deed::Plain("decide")).await
        };
        let allow = chance::percent(90);
        let (one, other) = futures::join!(decide(true), decide(allow));
        let allowed = |answer: &crate::cluster::Answer| answer.outcome.index().is_some();
        if !allowed(&one) && !allowed(&other) {
            return None;
        }
    }
    Some(run)
}

/// Tries once to raise the feature level, and returns whether that is known to have worked.
async fn raise_level(cluster: &Cluster) -> bool {
    for id in cluster.members() {
        cluster
            .ask(cluster.any_member(), commands::announce_level(id))
            .await;
    }
    let level = limits::FEATURE_LEVEL;
    let raise = commands::envelope(Actor::System, RaiseFeatureLevel { level });
    matches!(cluster.ask(cluster.any_member(), raise).await.reply, Some(Ok(_)))
}

async fn start(cluster: &Cluster, run: Id, isolated: bool) {
    let again = chance::percent(60);
    let (ttl_ms, timeout_ms) = (chance::between(1_000, 3_000), chance::between(3_000, 9_000));
    let envelope = commands::start(run, again, isolated, ttl_ms, timeout_ms);
    let at = cluster.any_member();
    let effect = if again { "idempotent" } else { "once" };
    let value = json!({"run": run.to_string(), "effect": effect, "max_attempts": if again { 3 } else { 1 }});
    let call = cluster.invoke("start", value, Some(at), Some(envelope.request_id));
    let started = noted(cluster, at, envelope, Deed::Plain("start")).await;
    cluster.complete(&call, kind(&started.outcome), Answer::default());
}

async fn cancel(cluster: &Cluster, run: Id) {
    let at = cluster.any_member();
    let envelope = commands::cancel_run(run);
    let value = json!({"run": run.to_string()});
    let call = cluster.invoke("cancel-run", value, Some(at), Some(envelope.request_id));
    // The history does not record whether the run was still cancellable.
    let answer = cluster.ask(at, envelope).await;
    cluster.complete(&call, kind(&answer.outcome), Answer::default());
}

/// Waits until no run is open. Returns false after `limit` of virtual time.
pub(crate) async fn ended(cluster: &Cluster, limit: Duration) -> bool {
    let end = platform::now() + limit;
    while platform::now() < end {
        let open = |view: &palyra_replica::View| {
            let mut open = RunState::ALL.into_iter().filter(|state| !state.is_terminal());
            open.any(|state| !runs::runs_in_state(view, state, None, 1).is_empty())
        };
        if let Some((_, false)) = cluster.read(cluster.any_member(), open).await {
            return true;
        }
        platform::sleep(Duration::from_millis(250)).await;
    }
    false
}

/// Appends each run's final state to the history.
pub(crate) fn close(cluster: &Cluster, state: &dyn palyra_state::Read) {
    let started: Vec<Id> = {
        let tape = cluster.tape.borrow();
        let ops = tape.history().ops();
        let started = ops.iter().filter(|op| op.invoke.f == "start");
        started
            .filter_map(|op| Id::parse(op.invoke.value["run"].as_str()?))
            .collect()
    };
    for run in started {
        let name = run.to_string();
        let call = cluster.invoke("run", json!({"run": name}), None, None);
        let (kind, value) = match runs::run(state, run) {
            Some(found) => (
                Kind::Ok,
                json!({"run": name, "state": found.state().as_str(), "fence": found.fence}),
            ),
            None => (Kind::Fail, json!({"run": name})),
        };
        let answer = Answer {
            value,
            ..Answer::default()
        };
        cluster.complete(&call, kind, answer);
    }
}

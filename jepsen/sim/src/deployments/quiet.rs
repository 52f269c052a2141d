//! `deployment.quiet`: once every machine is current, the cluster writes nothing more to its log.
//!
//! A healed network still has late messages, and a few late heartbeats in a row make a replica stale. That replica
//! closes its sessions and its nodes move, which is correct and does write to the log. The check accepts such a growth
//! only if it has seen a stale replica and every new journal row is about a session. It then checks again. So it
//! does after a replica has written its summary of the calls that it denied earlier, which it does once a minute.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::{Row, rollouts};
use tokio::task::spawn_local;

use crate::cluster::Cluster;
use crate::{chance, history, oracle};

/// How long the log must not grow. It is longer than the longest backoff, which is 16 times `suspect_for`.
const QUIET: Duration = Duration::from_secs(20);
/// How many periods may be disturbed by a stale replica. The seed then has no verdict from this check.
const PERIODS: u32 = 3;
/// How often the replicas' staleness is sampled.
const SAMPLE: Duration = Duration::from_millis(25);
/// How long the nodes of a stale replica may take to move.
const MOVE: Duration = Duration::from_secs(10);

/// Keeps the last time at which a member was stale, or about to be, in `stale_at`.
pub(super) async fn watch_staleness(cluster: Rc<Cluster>, stale_at: Rc<Cell<Option<platform::Instant>>>) {
    loop {
        for (life, replica) in cluster.members().into_iter().filter_map(|id| cluster.replica(id)) {
            let age = platform::scope_sync(life.tag(), || replica.quorum_age());
            if age.is_none_or(|age| age + SAMPLE >= cluster.timings.max_staleness) {
                stale_at.set(Some(platform::now()));
            }
        }
        platform::sleep(SAMPLE).await;
    }
}

/// Reports a problem if the log grows without an explanation.
pub(super) async fn check(cluster: &Rc<Cluster>, stale_at: &Cell<Option<platform::Instant>>) {
    // Few seeds have enough late messages by chance, so some get more.
    if chance::percent(10) {
        // A rollout rightly fails a node as silent if it stays disconnected soon after its job.
        platform::sleep(Duration::from_millis(rollouts::limits::WATCH)).await;
        let bus = cluster.bus.clone();
        let limit = cluster.timings.max_staleness;
        let latency_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        spawn_local(async move { bus.slow(latency_ms, 2 * limit).await });
    }
    let denied_before = denied_calls(cluster);
    for _ in 0..PERIODS {
        let began = platform::now();
        let Some((first, _)) = journal(cluster).await else {
            return;
        };
        platform::sleep(QUIET).await;
        let Some((last, mut rows)) = journal(cluster).await else {
            return;
        };
        if last <= first {
            return cluster.world.reach("deployment.quiet");
        }
        rows.retain(|row| row.index > first);
        let was_stale = stale_at.get().is_some_and(|at| at + MOVE >= began);
        let none_denied = denied_calls(cluster) == denied_before;
        let is_late_summary = |row: &Row| none_denied && row.action == "access.denied";
        let summaries = BTreeSet::from_iter(
            rows.iter()
                .filter(|row| is_late_summary(row))
                .map(|row| row.index),
        );
        if (first + 1..=last).all(|index| summaries.contains(&index)) {
            continue;
        }
        let is_explained = |row: &Row| is_late_summary(row) || (was_stale && is_about_a_session(row));
        let unexplained = rows.iter().filter(|row| !is_explained(row));
        let actions = Vec::from_iter(unexplained.take(8).map(|row| (&row.action, row.detail("reason"))));
        if !was_stale || !actions.is_empty() {
            return cluster.problem(format!(
                "deployment.quiet: the log grew from {first} to {last}, and its rows include {actions:?}"
            ));
        }
        cluster.world.note(format_args!(
            "the log grew from {first} to {last}, because a replica was stale"
        ));
        cluster.world.reach("quiet-disturbed-by-stale-replica");
    }
}

/// Reads a member's applied index and its journal.
async fn journal(cluster: &Cluster) -> Option<(u64, Vec<Row>)> {
    let read = cluster.read(cluster.any_member(), |view| {
        history::journal(&oracle::state_of(view))
    });
    read.await
}

/// Counts the calls that the running members have denied.
fn denied_calls(cluster: &Cluster) -> u64 {
    let controls = cluster.members().into_iter().filter_map(|id| cluster.control(id));
    let counts = controls.flat_map(|(_, control)| control.denied_calls());
    counts.map(|(_, count)| count).sum()
}

fn is_about_a_session(row: &Row) -> bool {
    let actions = ["node.attached", "node.detached", "node.session_superseded"];
    actions.contains(&row.action.as_str())
}

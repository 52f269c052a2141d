//! Schedules that start a rollout at each occurrence.
//!
//! Invariants: such a rollout starts no target after the schedule's next occurrence, so a node that stays offline
//! delays no occurrence. A rollout that is still paused at that time pauses its schedule. A node that one rollout has
//! lost keeps its place in the next.

use super::store::put;
use super::{Schedule, fire, schedule};
use crate::ids::Id;
use crate::limits::SECOND;
use crate::read::Read;
use crate::rollouts::{self, Rollout, Start};
use crate::txn::Txn;
use crate::{Feature, cluster};

/// The command that starts an occurrence's rollout at this wall time.
pub(super) fn start_of(r: &dyn Read, it: &Schedule, template: &Start, rollout_id: Id, wall_ms: u64) -> Start {
    let previous = it.history.iter().rev().find_map(|occurrence| occurrence.work);
    let mut start = Start {
        rollout_id,
        schedule: it.name.clone(),
        previous: previous.filter(|_| cluster::has(r, Feature::RolloutEvidence)),
        ..template.clone()
    };
    // A paused schedule has no next occurrence.
    if it.paused.is_empty() {
        let left = it.next_at.saturating_sub(wall_ms).max(SECOND);
        start.pace.until_ms = start.pace.until_ms.min(left);
    }
    start
}

/// Whether the work is a rollout with no job in progress, which finishes once its time limit has passed.
pub(super) fn is_idle(r: &dyn Read, work: Id) -> bool {
    rollouts::rollout(r, work).is_some_and(|it| it.counts.running == 0)
}

/// Records a finished rollout as its occurrence's outcome.
pub(super) fn on_end(txn: &mut Txn<'_>, ended: &Rollout) {
    if ended.schedule.is_empty() {
        return;
    }
    let is_current = |it: &Schedule| ended.expired_paused && it.current == Some(ended.id);
    if let Some(mut it) = schedule(txn, &ended.schedule).filter(is_current) {
        let reason = format!("its rollout {} was paused, and nobody resumed it", ended.name);
        fire::pause(txn, &mut it, &reason);
        put(txn, &it.name, Some(&it));
    }
    if cluster::has(txn, Feature::HealthChecks)
        && rollouts::lacks_only_absent_nodes(txn, ended)
        && let Some(mut it) = schedule(txn, &ended.schedule).filter(|it| it.current == Some(ended.id))
    {
        for occurrence in &mut it.history {
            occurrence.only_absent |= occurrence.work == Some(ended.id);
        }
        put(txn, &it.name, Some(&it));
    }
    fire::on_end(txn, &ended.schedule, ended.id, ended.state().as_str());
}

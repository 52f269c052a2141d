//! Queries about the health of schedules. They are for monitoring and are never used when applying log entries.

use super::Schedule;
use super::fire::{BUSY, QUEUE_TAKEN, REPLACED, TOO_LATE};
use crate::access::{self, owner::loss_of_rights};
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::tables::SCHEDULE_TOTALS;
use crate::txn::Txn;
use crate::{Command, models, tasks};

/// The number of schedules, including paused ones.
#[must_use]
pub fn count(r: &dyn Read) -> u64 {
    SCHEDULE_TOTALS.get(r, ()).unwrap_or_default().schedules
}

impl Schedule {
    /// Whether the cluster paused the schedule, rather than an operator with `palyra schedule pause`.
    #[must_use]
    pub fn is_paused_by_cluster(&self) -> bool {
        !self.paused.is_empty() && !self.paused.starts_with("by operator/")
    }

    /// Why the schedule's owner cannot start its work at the log time `at`, which may be in the future.
    #[must_use]
    pub fn owner_problem(&self, r: &dyn Read, at: u64) -> Option<&'static str> {
        loss_of_rights(r, &self.owner, self.token, self.set_at, at)
    }

    /// Why the task of an occurrence at this wall time could not use its model, its project or its memory.
    #[must_use]
    pub fn task_problem(&self, r: &dyn Read, now: u64, wall_ms: u64) -> Option<Reject> {
        let (task, actor) = (self.spec.task.as_ref()?, self.actor());
        // A token is about four bytes of text.
        let least = ((task.prompt.len() + task.instructions.len()) / 4 + 1) as u32;
        let call = Command::from(models::Reserve {
            model: task.model.clone(),
            project: task.spec.project.clone(),
            least,
            wall_ms,
            ..models::Reserve::default()
        });
        let trial = &mut Txn::new(r, 0, now, &actor, Id::ZERO);
        let refusal = call
            .apply(trial)
            .err()
            .filter(|it| it.kind() != Code::RateLimited);
        refusal.or_else(|| tasks::checked_memory(trial, &task.spec).err())
    }

    /// The token whose expiry will stop the schedule, if any.
    #[must_use]
    pub fn expiring_token(&self, r: &dyn Read) -> Option<access::Token> {
        access::token(r, self.token?).filter(|token| self.owner_problem(r, token.expires_at).is_some())
    }

    /// Why the latest consecutive occurrences were missed (too late, or overlapping work), newest first. Ignores the
    /// occurrence in progress and those up to the wall time `since`.
    #[must_use]
    pub fn lost_in_a_row(&self, since: u64) -> Vec<&str> {
        let ended = self.history.iter().rev();
        ended
            .filter(|occurrence| !occurrence.outcome.is_empty() && occurrence.at > since)
            .map_while(|occurrence| match occurrence.outcome.as_str() {
                "cancelled" => Some("its work was cancelled"),
                reason @ (BUSY | QUEUE_TAKEN | REPLACED | TOO_LATE) => Some(reason),
                _ => None,
            })
            .collect()
    }
}

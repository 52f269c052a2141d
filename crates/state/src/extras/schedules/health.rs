//! Queries about the health of schedules. They are for monitoring and are never used when applying log entries.

use super::Schedule;
use super::fire::{BUSY, QUEUE_TAKEN, REPLACED, TOO_LATE};
use crate::access::{self, owner::loss_of_rights};
use crate::read::Read;
use crate::tables::SCHEDULE_TOTALS;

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

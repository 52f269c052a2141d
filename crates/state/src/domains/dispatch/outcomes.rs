//! [`Outcomes`] counts the jobs that have finished since the cluster reached feature level 5, for the day of history.

use super::{Dispatch, State, Totals};
use crate::Feature;
use crate::cluster;
use crate::read::Read;

/// Numbers of finished jobs. The cluster's counters never decrease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Outcomes {
    /// Jobs that succeeded.
    #[prost(uint64, tag = "1")]
    pub succeeded: u64,
    /// Jobs that failed, were rejected, timed out, or were lost with their session.
    #[prost(uint64, tag = "2")]
    pub failed: u64,
    /// Jobs that were cancelled.
    #[prost(uint64, tag = "3")]
    pub cancelled: u64,
}

impl Outcomes {
    /// The jobs that finished after the counters had the values `earlier`.
    #[must_use]
    pub fn since(self, earlier: Outcomes) -> Outcomes {
        Outcomes {
            succeeded: self.succeeded.saturating_sub(earlier.succeeded),
            failed: self.failed.saturating_sub(earlier.failed),
            cancelled: self.cancelled.saturating_sub(earlier.cancelled),
        }
    }
}

/// Counts a finished job. The feature level is read only until the counters exist.
pub(super) fn count(r: &dyn Read, sums: &mut Totals, ended: &Dispatch) {
    if sums.outcomes.is_none() && !cluster::has(r, Feature::History) {
        return;
    }
    let counters = sums.outcomes.get_or_insert_default();
    match ended.state() {
        State::Succeeded => counters.succeeded += 1,
        State::Cancelled => counters.cancelled += 1,
        _ => counters.failed += 1,
    }
}

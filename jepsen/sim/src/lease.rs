//! A simulated worker's view of a [`Lease`], and the fenced [`Resource`] that leases protect.
//!
//! The worker's behaviour is in `workers`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use palyra_control::{CleanedUp, Finished, HeldLease, LeaseName, Offer};
use palyra_jepsen_check::history::Answer;
use palyra_state::Id;
use palyra_state::workers::Isolation;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::commands;

/// A fenced resource. It rejects a write whose fencing token is below the highest seen for that run or slot.
#[derive(Default)]
pub(crate) struct Resource(RefCell<BTreeMap<String, u64>>);

impl Resource {
    /// Attempts a write and returns whether it was accepted. If `looks` is false, fencing tokens are ignored.
    pub(crate) fn write(&self, places: &[String; 2], fence: u64, looks: bool) -> bool {
        let mut highest = self.0.borrow_mut();
        let passed = places
            .iter()
            .any(|place| highest.get(place).is_some_and(|seen| *seen > fence));
        if passed && looks {
            return false;
        }
        for place in places {
            let seen = highest.entry(place.clone()).or_default();
            *seen = (*seen).max(fence);
        }
        true
    }
}

/// The state of a lease at its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The worker awaits the response to its `accept`.
    Offered,
    /// The worker holds the lease, and works once the first renewal is confirmed.
    Running,
    /// The worker awaits the response to its result.
    Finishing,
    /// The run has stopped, and the worker awaits the response to its cleanup report.
    Cleaning,
}

/// A lease held by a simulated worker.
pub(crate) struct Lease {
    pub(crate) run: Id,
    pub(crate) slot: String,
    pub(crate) fence: u64,
    pub(crate) stage: Stage,
    /// The request id of this stage's message, reused for retries.
    pub(crate) request: Id,
    pub(crate) said_at: Option<u64>,
    /// The worker's conservative expiry, in nanoseconds of the run; 0 before the first confirmed renewal.
    pub(crate) until: u64,
    pub(crate) stopped: bool,
    pub(crate) ttl_ms: u64,
    pub(crate) renew_at: u64,
    /// When the work is done.
    pub(crate) done_at: u64,
    pub(crate) work_ms: u64,
}

impl Lease {
    /// Moves to `stage`, with a fresh request id.
    pub(crate) fn next(&mut self, stage: Stage) {
        self.stage = stage;
        self.request = commands::fresh();
        self.said_at = None;
    }

    /// Describes the lease for the worker's report at the start of a session.
    pub(crate) fn told(&self, id: Id) -> HeldLease {
        let state = match self.stage {
            Stage::Offered | Stage::Running => "running",
            Stage::Finishing => "finished",
            Stage::Cleaning => "cleaned",
        };
        HeldLease {
            lease: LeaseName {
                id: id.to_string(),
                fence: self.fence,
            },
            state: state.to_owned(),
            message: String::new(),
        }
    }
}

/// Reports an offer that requires more isolation than its worker has.
pub(crate) fn check_isolation(cluster: &Cluster, worker: Id, offer: &Offer) {
    if offer.min_isolation != Isolation::None {
        cluster.world.reach("lease-isolated");
    }
    if offer.min_isolation > commands::isolation_of(worker) {
        let run = offer.run_id;
        cluster.problem(format!(
            "lease.isolation: {worker} has less isolation than {run} requires"
        ));
    }
}

/// Returns the successful result that every simulated run reports.
pub(crate) fn succeeded() -> Finished {
    Finished {
        outcome: "succeeded".to_owned(),
        exit_code: Some(0),
        result: bytes::Bytes::from_static(b"{}"),
        ..Finished::default()
    }
}

/// A report of a successful cleanup.
pub(crate) fn clean() -> CleanedUp {
    CleanedUp {
        ok: true,
        message: String::new(),
        removed_files: 0,
        removed_bytes: 0,
    }
}

/// Builds a history response with this value.
pub(crate) fn answer(value: Value) -> Answer {
    Answer {
        value,
        ..Answer::default()
    }
}

/// Builds a history response with this error code.
pub(crate) fn refused(code: &str) -> Answer {
    Answer {
        error: Some(code.to_owned()),
        ..Answer::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fenced_resource_rejects_a_write_with_a_lower_fencing_token() {
        let resource = Resource::default();
        let places = |run: &str, slot: &str| [format!("run {run}"), format!("slot {slot}")];
        assert!(resource.write(&places("a", "x/0"), 5, true));
        assert!(resource.write(&places("a", "y/0"), 7, true));
        assert!(!resource.write(&places("a", "x/0"), 5, true), "the run went on");
        assert!(!resource.write(&places("b", "y/0"), 6, true), "the slot went on");
        assert!(resource.write(&places("b", "x/0"), 6, true));
        assert!(
            resource.write(&places("a", "x/0"), 5, false),
            "one that does not look"
        );
    }
}

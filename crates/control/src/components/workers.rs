//! [`Workers`]: the in-memory state that a replica shares between all its workers.

use tokio::sync::Semaphore;

use crate::base::limits::CHALLENGES;
use crate::components::outputs::Outputs;
use crate::components::renewals::Renewals;

/// The queued lease renewals, the output of runs, and the limit on attestation challenges.
#[derive(Debug)]
pub(crate) struct Workers {
    pub(crate) renewals: Renewals,
    pub(crate) outputs: Outputs,
    /// Limits how many attestation challenges are being opened at once.
    pub(crate) challenging: Semaphore,
}

impl Workers {
    pub(crate) fn new() -> Workers {
        Workers {
            renewals: Renewals::default(),
            outputs: Outputs::default(),
            challenging: Semaphore::new(CHALLENGES),
        }
    }
}

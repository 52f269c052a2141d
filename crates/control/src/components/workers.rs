//! What a replica keeps in memory of all its workers.

use tokio::sync::Semaphore;

use crate::base::limits::CHALLENGES;
use crate::components::outputs::Outputs;
use crate::components::renewals::Renewals;

/// What the control plane keeps of workers.
#[derive(Debug)]
pub(crate) struct Workers {
    pub(crate) renewals: Renewals,
    pub(crate) outputs: Outputs,
    /// Challenges that are being opened.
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

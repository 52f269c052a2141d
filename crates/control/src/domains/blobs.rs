//! The records of blobs: who may read and upload one ([`access`]), the calls that list and remove them, the warnings
//! about lost copies, and the leader's loop that removes expired references. The server stores the bytes.

pub(crate) mod access;
mod calls;
mod health;

use std::time::Duration;

use palyra_state::blobs;

use crate::control::Control;
use crate::control::background::{PAUSE_MIN, log_failure};

/// How often the leader looks for expired references.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

impl Control {
    /// Removes expired and released references while this replica is the leader, until it stops.
    pub(crate) async fn sweep_blobs(self) {
        let is_due = || {
            self.replica()
                .look(|state| blobs::needs_sweep(state, self.now_ms(state)))
        };
        let mut pause = SWEEP_INTERVAL;
        while self.pause(pause).await {
            pause = SWEEP_INTERVAL;
            if self.acts_as_leader() && is_due() {
                let removed = self.as_system(blobs::Sweep {}).await;
                if removed.as_ref().is_ok_and(|count| *count > 0) {
                    pause = PAUSE_MIN;
                }
                log_failure("blobs", removed);
            }
        }
    }
}

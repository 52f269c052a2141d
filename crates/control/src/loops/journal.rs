//! The journal loop: each replica records the calls that it denied, and the leader trims old rows.

use std::time::Duration;

use palyra_platform as platform;
use palyra_state::Feature;
use palyra_state::journal::{self, RecordDenials, Trim};

use crate::base::error::Error;
use crate::components::denials::WINDOW;
use crate::control::Control;
use crate::control::background::log_failure;

/// The interval of the journal loop. Each pass trims only one batch, so that trimming cannot flood the Raft log.
const PASS: Duration = Duration::from_secs(1);

impl Control {
    /// Runs the journal loop until this replica stops.
    pub(crate) async fn keep_journal(self) {
        let mut window = platform::now();
        while self.pause(PASS).await {
            let is_new_window = window.elapsed() >= WINDOW;
            if is_new_window {
                window = platform::now();
            }
            self.record_denials(is_new_window).await;
            let is_due = || {
                self.replica()
                    .look(|state| journal::is_trim_due(state, self.now_ms(state)))
            };
            if self.acts_as_leader() && is_due() {
                log_failure("the journal", self.as_system(Trim {}).await);
            }
        }
    }

    async fn record_denials(&self, is_new_window: bool) {
        let denials = self.denials().take(is_new_window);
        // Below feature level 5, denied calls are only counted and not written to the journal.
        if denials.is_empty() || !self.replica().has(Feature::JournalDetails) {
            return;
        }
        let command = RecordDenials {
            denials: denials.clone(),
        };
        let outcome = self.propose(self.fresh_id(), self.as_replica(), command).await;
        // Requeue only if nothing was written. After an unknown outcome, a retry could count the calls twice.
        if let Err(Error::Unavailable { .. }) = outcome {
            denials
                .into_iter()
                .for_each(|denial| self.denials().queue(denial));
        }
    }
}

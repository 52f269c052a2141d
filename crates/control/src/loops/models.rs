//! The upkeep of model calls: the civil time of their windows, and the reservations of replicas that were lost.

use std::time::Duration;

use palyra_platform as platform;
use palyra_state::models::{self, Expire};

use super::reconcile::tried;
use crate::control::Control;

const LOOK: Duration = Duration::from_secs(3);

impl Control {
    /// Looks after model calls until this replica stops.
    pub async fn keep_model_calls(self) {
        while !self.is_stopping() {
            platform::sleep(LOOK).await;
            self.model_calls().forget_old();
            let is_due = || {
                self.replica()
                    .look(models::next_deadline)
                    .is_some_and(|at| at <= self.replica().log_ms())
            };
            let is_in_use = is_due() || !self.replica().look(models::providers).is_empty();
            if is_in_use
                && let Ok(wall_ms) = self.measure_wall_time().await
                && is_due()
                && self.acts_as_leader()
            {
                tried("model calls", self.as_system(Expire { wall_ms }).await);
            }
        }
    }
}

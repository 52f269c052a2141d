//! The background loop of model calls. It measures cluster wall time for the budget windows, drops cached responses,
//! and on the leader expires the reservations of replicas that were lost.

use std::time::Duration;

use palyra_state::models::{self, Expire};

use super::in_flight::ModelCalls;
use crate::control::background::log_failure;
use crate::control::handle::Handle;

const INTERVAL: Duration = Duration::from_secs(3);

/// Runs until this replica stops.
pub(crate) async fn run(handle: Handle) {
    let is_due = || {
        let view = handle.view();
        models::next_deadline(&view).is_some_and(|at| at <= handle.now_ms(&view))
    };
    while handle.pause(INTERVAL).await {
        handle.local::<ModelCalls>().forget_old();
        let is_in_use = is_due() || !models::providers(&handle.view()).is_empty();
        if is_in_use
            && let Ok(wall_ms) = handle.measure_wall_time().await
            && is_due()
            && handle.acts_as_leader()
        {
            log_failure("model calls", handle.as_system(Expire { wall_ms }).await);
        }
    }
}

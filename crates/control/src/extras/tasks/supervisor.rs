//! Keeps a driver running for each task of this replica. The leader takes the tasks that schedules start, and
//! those of replicas that are lost.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{AbortHandle, abortable, join_all};
use palyra_platform::{self as platform, Instant};
use palyra_state::tasks::{self, Claim, Task};

use crate::control::Control;
use crate::control::background::log_failure;

/// The polling interval. It bounds how long a new task waits for its driver.
const LOOK: Duration = Duration::from_millis(200);

/// A running driver, which stops when this is dropped.
struct Driver {
    epoch: u64,
    handle: AbortHandle,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

impl Control {
    /// Drives tasks until this replica stops.
    pub async fn run_tasks(self) {
        let (mut drivers, mut leading) = (BTreeMap::<_, Driver>::new(), None);
        while !self.is_draining() {
            platform::sleep(LOOK).await;
            leading = self.runs_work().then(|| leading.unwrap_or_else(platform::now));
            let mut open = self.replica().look(tasks::open_tasks);
            drivers.retain(|id, driver| open.iter().any(|it| (it.id, it.epoch) == (*id, driver.epoch)));
            if self.check_fresh().is_err() {
                continue;
            }
            // Also claim tasks that can no longer continue, because the state machine ends such a task on a claim.
            let has_lapsed = |it: &Task| {
                self.replica()
                    .look(|state| it.lapse(state, self.now_ms(state)))
                    .is_some()
            };
            open.retain(|it| {
                if it.driver == self.replica_id() {
                    !drivers.contains_key(&it.id) || has_lapsed(it)
                } else {
                    leading.is_some_and(|since| it.driver == 0 || self.is_silent(it.driver, since))
                }
            });
            let claims: Vec<_> = open.iter().map(|it| self.claim(it)).collect();
            for it in join_all(claims).await.into_iter().flatten() {
                let (driving, handle) = abortable(Box::pin(self.clone().drive_task(it.id, it.epoch)));
                platform::spawn(driving).detach();
                drivers.insert(
                    it.id,
                    Driver {
                        epoch: it.epoch,
                        handle,
                    },
                );
            }
        }
    }

    fn is_silent(&self, replica_id: u64, leading_since: Instant) -> bool {
        let silence = self
            .liveness()
            .digest_age(replica_id, leading_since)
            .unwrap_or_else(|| leading_since.elapsed());
        silence > self.timings().replica_lost_after
    }

    /// Tries to claim a task for this replica. On success, returns the task with its new epoch.
    async fn claim(&self, it: &Task) -> Option<Task> {
        let driver = self.replica_id();
        log_failure(
            "tasks",
            self.as_system(Claim {
                task_id: it.id,
                epoch: it.epoch,
                driver,
            })
            .await,
        );
        self.replica()
            .look(|state| tasks::task(state, it.id))
            .filter(|now| now.driver == driver && now.epoch != it.epoch)
    }
}

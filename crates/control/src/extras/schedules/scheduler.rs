//! The leader's loop that fires due schedules. It polls the replicated state instead of keeping timers, so a leader
//! change cannot skip or repeat an occurrence.

use std::time::Duration;

use palyra_calendar::Expression;
use palyra_platform as platform;
use palyra_state::limits;
use palyra_state::policy::Principal;
use palyra_state::schedules::{self, Fire, Firing, Schedule};

use crate::base::error::Error;
use crate::control::Control;
use crate::control::background::{PAUSE_MIN, log_failure};
use crate::domains::work::parameters;
use crate::domains::work::policy::enforce::Governed as _;
use crate::domains::work::rollouts::bundles::downgrade;
use crate::domains::work::rollouts::changes::order_job;

/// The polling interval. It bounds how long a queued occurrence waits after the previous one ends.
const LOOK: Duration = Duration::from_millis(250);
/// How long a measurement of cluster wall time is reused.
const MEASURE: Duration = Duration::from_secs(3);
/// The maximum backoff after a rejected proposal. It is far below the lateness that any schedule tolerates.
const BACKOFF_MAX: Duration = Duration::from_secs(4);

impl Control {
    /// Fires due occurrences while this replica is the leader, until it stops.
    pub async fn run_schedules(self) {
        let (mut measured, mut planned_term) = (None::<platform::Instant>, 0);
        let next_due = || self.replica().look(schedules::next_due);
        let (mut pause, mut backoff) = (LOOK, LOOK);
        while !self.is_stopping() {
            platform::sleep(std::mem::replace(&mut pause, LOOK)).await;
            if next_due().is_none() {
                continue;
            }
            if measured.is_none_or(|at| at.elapsed() > MEASURE) {
                measured = self.measure_wall_time().await.ok().map(|_| platform::now());
            }
            if measured.is_none() || !self.runs_work() {
                continue;
            }
            let term = self.replica().status().term;
            if term != planned_term && self.replan().await.is_ok() {
                planned_term = term;
            }
            let due = schedules::due(&self.replica().view(), self.wall_time_estimate());
            let (is_idle, fired) = (due.is_empty(), self.fire(due).await);
            if is_idle || fired.as_ref().is_ok_and(|count| *count > 0) {
                let ahead = next_due()
                    .unwrap_or(u64::MAX)
                    .saturating_sub(self.wall_time_estimate());
                pause = Duration::from_millis(ahead).clamp(PAUSE_MIN, LOOK);
                backoff = LOOK;
            } else {
                (pause, backoff) = (backoff, (backoff * 2).min(BACKOFF_MAX));
            }
            log_failure("schedules", fired);
        }
    }

    /// Recomputes every schedule's next occurrence, in case this release has different time zone data.
    async fn replan(&self) -> Result<(), Error> {
        let mut after = String::new();
        loop {
            let batch = schedules::schedules(&self.replica().view(), &after, limits::FIRE_BATCH);
            let Some(last) = batch.last() else { return Ok(()) };
            after.clone_from(&last.name);
            self.fire(batch).await?;
        }
    }

    /// Proposes a command that fires the due schedules in `batch`, and returns how many schedules changed.
    async fn fire(&self, batch: Vec<Schedule>) -> Result<usize, Error> {
        if batch.is_empty() {
            return Ok(0);
        }
        let wall_ms = self.wall_time_estimate();
        let planned = self.evaluate(move |view, evaluator| {
            let mut firings = Vec::new();
            for it in batch {
                let Some(mut firing) = plan(&it, wall_ms) else {
                    continue;
                };
                if let Some(schedules::Target::Job(job)) = &it.spec.target {
                    firing.supersedes = order_job(view, job).0;
                    firing.is_downgrade = downgrade(view, job).is_some();
                    firing.parameters = parameters::of_job(view, job);
                }
                if let Some(rollout) = &it.spec.rollout {
                    firing.parameters = parameters::of_rollout(view, rollout);
                }
                firing.is_claimed = super::health::claim(view, &it).is_some();
                if let Some(principal) = Principal::of(view, &it.actor()).filter(|_| evaluator.in_force()) {
                    let mut set = schedules::Set {
                        // A task's jobs and runs are judged when its model calls them.
                        spec: schedules::Spec {
                            task: None,
                            ..it.spec
                        },
                        ..Default::default()
                    };
                    set.judge(view, evaluator, principal);
                    firing.policy_decision = set
                        .spec
                        .target
                        .and_then(|mut target| target.policy_decision().take());
                }
                firings.push(firing);
            }
            firings
        });
        let firings = planned.await;
        if firings.is_empty() {
            Ok(0)
        } else {
            self.as_system(Fire { wall_ms, firings }).await
        }
    }
}

/// Returns the update that fires or replans this schedule now, or `None` if there is nothing to do.
fn plan(it: &Schedule, wall_ms: u64) -> Option<Firing> {
    let mut firing = Firing {
        name: it.name.clone(),
        revision: it.revision,
        settled_at: it.settled_at,
        next_at: it.next_at,
        ..Firing::default()
    };
    if it.paused.is_empty() {
        firing.unreadable = find_occurrences(it, wall_ms, &mut firing)
            .err()
            .unwrap_or_default();
    }
    let has_news = firing.next_at != it.next_at || !firing.unreadable.is_empty();
    (has_news || !it.waiting.is_empty() || it.is_just_restored()).then_some(firing)
}

fn find_occurrences(it: &Schedule, wall_ms: u64, firing: &mut Firing) -> Result<(), String> {
    let rhythm = Expression::parse(&it.spec.rhythm, &it.spec.zone)?;
    let next_after = |at| rhythm.next_after(at).ok_or("its rhythm has no further slot");
    firing.next_at = next_after(it.settled_at)?;
    if firing.next_at == it.next_at && it.next_at <= wall_ms {
        (firing.occurrence, firing.missed) = rhythm.newest(it.next_at, wall_ms);
        if palyra_fault::planted("all-slots-caught-up") {
            (firing.occurrence, firing.missed) = (it.next_at, 0);
        }
        firing.next_at = next_after(firing.occurrence)?;
    }
    Ok(())
}

//! Chooses the targets that start next, and evaluates the access policy and the time window for them.
//!
//! A target whose node is busy stays queued, and is not proposed. If every queued target is busy, the rollout is
//! stalled: the leader looks again only after the state has changed.

use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::rollouts::{self, Candidate, Readiness, Release, Rollout, limits};
use palyra_state::{Id, Read, nodes};

use crate::base::error::Error;
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::work::rollouts::preview::judge;
use crate::domains::work::rollouts::window;

/// The least time between a release and a following small one, during which more places may become free.
const GATHER: Duration = Duration::from_millis(20);
/// The ratio of rest to work while the leader finds only busy nodes, so that they cannot keep it occupied.
const REST: u32 = 9;
/// The most queued targets that one step examines.
const EXAMINED: u32 = 2_048;
/// The fewest queued targets that are read at a time.
const PAGE_MIN: usize = 16;
/// How long a measurement of cluster wall time is used, and how often a closed window is checked against the clock.
const MEASURE: Duration = Duration::from_secs(30);

/// The leader's position in one rollout's queue of targets.
pub(super) struct Releasing {
    /// The last target that was examined. Starting over instead would have to skip the keys of all started targets.
    cursor: Option<Id>,
    /// The number of busy targets in a row, and the log index at which the first of them was examined.
    busy: (u32, u64),
    is_stalled: bool,
    /// The end of the rest after busy targets, or of the wait for the time window.
    not_before: Instant,
    /// The time until which only a large batch is released.
    gather_until: Instant,
}

impl Releasing {
    pub(super) fn new(now: Instant) -> Releasing {
        Releasing {
            cursor: None,
            busy: (0, 0),
            is_stalled: false,
            not_before: now,
            gather_until: now,
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// When to look for targets to start; `None` if none can start in the state at this log index.
    pub(super) fn due_at(&self, it: &Rollout, index: u64) -> Option<Instant> {
        let available = it.room().min(it.counts.queued());
        if available == 0 || (self.is_stalled && index == self.busy.1) {
            return None;
        }
        let is_large = available >= it.pace.max_in_flight.div_ceil(2).min(limits::JOB_BATCH as u32);
        Some(if is_large {
            self.not_before
        } else {
            self.not_before.max(self.gather_until)
        })
    }
}

/// The outcome of one search through a rollout's queue.
#[derive(Default)]
struct Search {
    candidates: Vec<Candidate>,
    cursor: Option<Id>,
    examined: u32,
    /// The number of queued targets, the policy's version, and the log index of the view that was searched.
    queued: u32,
    policy_version: u64,
    index: u64,
}

/// Gathers candidates from the queue, which it treats as a ring, starting after `cursor`.
fn search(view: &dyn Read, evaluator: &Evaluator, it: &Rollout, cursor: Option<Id>) -> Search {
    let mut found = Search {
        cursor,
        queued: it.counts.queued(),
        policy_version: evaluator.version,
        index: palyra_state::meta(view).index,
        ..Search::default()
    };
    // With a limit for each label, only apply knows how many candidates will start. It marks the others as blocked.
    let has_groups = it.pace.per_label.is_some();
    let mut places = if has_groups && it.room() > 0 {
        limits::JOB_BATCH
    } else {
        it.room() as usize
    };
    let budget = found.queued.min(EXAMINED);
    let mut page = Vec::new().into_iter();
    while places > 0 && found.candidates.len() < limits::JOB_BATCH && found.examined < budget {
        let Some(id) = page.next() else {
            let limit = places
                .clamp(PAGE_MIN, limits::JOB_BATCH)
                .min((budget - found.examined) as usize);
            page = rollouts::queued(view, it.id, found.cursor, limit).into_iter();
            if page.len() == 0 && found.cursor.take().is_none() {
                break;
            }
            continue;
        };
        (found.cursor, found.examined) = (Some(id), found.examined + 1);
        if it.counts.retried > 0
            && !rollouts::target(view, it.id, id).is_some_and(|target| it.counts.is_next(&target))
        {
            continue;
        }
        let readiness = nodes::node(view, id).map(|node| rollouts::readiness(view, it, &node));
        // Apply gives a place that is reserved for a busy node to another node of the group.
        let holds_place =
            || has_groups && rollouts::target(view, it.id, id).is_some_and(|it| it.group.is_some());
        if readiness.is_some_and(|readiness| readiness != Readiness::Busy || holds_place())
            && let Some(candidate) = judge(view, evaluator, it, id)
        {
            places -= usize::from(candidate.allowed && readiness == Some(Readiness::Ready));
            found.candidates.push(candidate);
        }
    }
    found
}

impl Control {
    /// Starts or skips the next batch of a rollout's targets, if its time window is open.
    pub(super) async fn release(
        &self,
        it: &Rollout,
        releasing: &mut Releasing,
        measured_at: &mut Option<Instant>,
    ) -> Result<bool, Error> {
        if let Some(hours) = &it.pace.hours {
            if measured_at.is_none_or(|at| at.elapsed() >= MEASURE) {
                self.measure_wall_time().await?;
                *measured_at = Some(platform::now());
            }
            // If this release does not know the time zone, the window stays closed, and the cluster status says why.
            let wait =
                window::opens_in(hours, self.wall_time_estimate()).map_or(MEASURE, Duration::from_millis);
            if !wait.is_zero() {
                releasing.not_before = platform::now() + wait.min(MEASURE);
                return Ok(true);
            }
        }
        let (rollout_id, cursor, began) = (it.id, releasing.cursor, platform::now());
        let searched = self.evaluate(move |view, evaluator| {
            let it = rollouts::rollout(view, rollout_id)?;
            Some(search(view, evaluator, &it, cursor))
        });
        let found = searched.await.unwrap_or_default();
        releasing.cursor = found.cursor;
        if found.candidates.is_empty() {
            if releasing.is_stalled || releasing.busy.0 == 0 {
                releasing.busy = (0, found.index);
            }
            releasing.busy.0 += found.examined;
            releasing.is_stalled = releasing.busy.0 >= found.queued;
            releasing.not_before = platform::now() + GATHER.max(began.elapsed() * REST);
            return Ok(true);
        }
        (releasing.busy, releasing.is_stalled) = ((0, 0), false);
        releasing.gather_until = platform::now() + GATHER;
        let release = Release {
            rollout_id,
            candidates: found.candidates,
            policy_version: found.policy_version,
        };
        Ok(self.as_system(release).await? > 0)
    }
}

//! Chooses the targets that start next, and evaluates the policy, the time window, the selector and the order of
//! changes for them.
//!
//! A target whose node is busy stays queued, and is not proposed. If every queued target is busy, the rollout is
//! stalled: the leader looks again only after the state has changed.

use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::policy::Principal;
use palyra_state::rollouts::{self, Candidate, Overlap, Readiness, Release, Review, Rollout, Turn, limits};
use palyra_state::{Feature, Id, Read, cluster, nodes};

use crate::base::error::Error;
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::work::deployments::plan::Plan;
use crate::domains::work::rollouts::bundles::Versions;
use crate::domains::work::rollouts::changes::Change;
use crate::domains::work::rollouts::selection::Matcher;
use crate::domains::work::rollouts::{rights, window};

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
    /// The overlapping rollouts, as of this number of started rollouts. Finding them reads every rollout.
    overlapping: Option<(u64, Vec<(Overlap, Rollout)>)>,
}

impl Releasing {
    pub(super) fn new(now: Instant) -> Releasing {
        Releasing {
            cursor: None,
            busy: (0, 0),
            is_stalled: false,
            not_before: now,
            gather_until: now,
            overlapping: None,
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
    review: Option<Review>,
}

/// Everything that decides about a rollout's targets besides their own nodes.
struct Judge<'a> {
    view: &'a dyn Read,
    evaluator: &'a Evaluator,
    it: &'a Rollout,
    owner: Principal,
    /// `None` below the feature level that orders changes.
    review: Option<Review>,
    versions: Option<Versions>,
    followed: Option<Matcher>,
    deployment: Option<Plan>,
}

impl<'a> Judge<'a> {
    /// `known` has the overlapping rollouts, whose states may be outdated.
    fn new(
        view: &'a dyn Read,
        evaluator: &'a Evaluator,
        it: &'a Rollout,
        known: &[(Overlap, Rollout)],
    ) -> Judge<'a> {
        let (totals, owner, versions) = (rollouts::totals(view), it.principal(view), Versions::of(view, it));
        let matters = |other: &Rollout| other.position() > it.position() || totals.open.contains(&other.id);
        let overlapping = known.iter().filter(|(_, other)| matters(other));
        let review = cluster::has(view, Feature::OrderedChanges).then(|| Review {
            overlapping: overlapping.map(|(overlap, _)| overlap.clone()).collect(),
            started: totals.started,
            role: owner.role,
            brings_check: versions
                .as_ref()
                .is_some_and(|own| own.brings(view, &it.pace.check)),
        });
        Judge {
            followed: it.follows.then(|| Matcher::of(&rollouts::selection(view, it.id))),
            deployment: Plan::behind(view, it),
            view,
            evaluator,
            it,
            owner,
            review,
            versions,
        }
    }

    /// Returns the candidate and whether it would start; `None` if apply would leave the target as it is.
    fn candidate(&self, device_id: Id) -> Option<(Candidate, bool)> {
        let Judge { view, it, .. } = *self;
        let target = rollouts::target(view, it.id, device_id).filter(|target| it.counts.is_next(target))?;
        let brings_check = self.review.as_ref().is_some_and(|it| it.brings_check);
        let readiness = rollouts::readiness(view, it, &nodes::node(view, device_id)?, brings_check);
        let turn = self.review.as_ref().map_or(Turn::Now, |review| {
            rollouts::turn(view, it, &review.overlapping, device_id)
        });
        let must_wait = self
            .deployment
            .as_ref()
            .is_some_and(|plan| plan.must_wait(view, it, &target));
        let is_held = must_wait || it.holds_back(&target, &turn);
        let waits = turn != Turn::Superseded && (readiness == Readiness::Busy || is_held);
        // Apply gives a place that is reserved for a waiting target to another node of the group.
        if waits && target.group.is_none() {
            return None;
        }
        let (node, decision) = rights::decide(view, self.evaluator, it, &self.owner, device_id)?;
        let mut candidate = Candidate {
            device_id,
            attributes: self.evaluator.in_force().then(|| node.target().attributes),
            allowed: decision.allowed,
            must_wait,
            ..Candidate::default()
        };
        if let Some(plan) = &self.deployment {
            plan.judge(view, self.evaluator, it, &mut candidate);
        } else if self.review.is_some() {
            let compared = self.versions.as_ref().map(|it| it.compare(view, device_id));
            (candidate.is_current, candidate.is_newer) = compared.unwrap_or_default();
            // The job itself may change what the selector tests, so a retry does not test it again.
            let followed = self.followed.as_ref().filter(|_| target.tries == 0);
            candidate.is_unselected = followed.is_some_and(|it| !it.matches(view, device_id));
        }
        let is_unfit = candidate.is_newer || candidate.has_conflict || candidate.is_unconfigured;
        let is_skipped = !candidate.allowed || is_unfit || candidate.is_unselected || turn != Turn::Now;
        Some((
            candidate,
            !waits && !is_skipped && !candidate.is_current && readiness == Readiness::Ready,
        ))
    }
}

/// For a schedule's rollout, the node after which its last occurrence ran out of time. Starting there gives the nodes
/// that were left out their turn.
fn fair_start(view: &dyn Read, it: &Rollout) -> Option<Id> {
    let earlier = rollouts::all(view).into_iter();
    let earlier = earlier.filter(|other| other.schedule == it.schedule && other.position() < it.position());
    let last = earlier
        .max_by_key(Rollout::position)
        .filter(|last| last.counts.skipped > 0)?;
    let targets = rollouts::targets(view, last.id, None, usize::MAX);
    let has_left_out = targets.iter().any(|it| it.reason == rollouts::reasons::EXPIRED);
    let latest = targets
        .iter()
        .filter(|it| has_left_out && it.tries > 0)
        .max_by_key(|it| it.started_at);
    latest.map(|it| it.device_id)
}

/// Gathers candidates from the queue, which it treats as a ring, starting after `cursor`.
fn search(judge: &Judge<'_>, cursor: Option<Id>) -> Search {
    let Judge {
        view, evaluator, it, ..
    } = *judge;
    // Apply reads a target of each overlapping rollout for each candidate.
    let most = (limits::OVERLAPPING / judge.review.as_ref().map_or(0, |it| it.overlapping.len()).max(1))
        .clamp(1, limits::JOB_BATCH);
    let mut found = Search {
        cursor,
        queued: it.counts.queued(),
        policy_version: evaluator.version,
        index: palyra_state::meta(view).index,
        review: judge.review.clone(),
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
    while places > 0 && found.candidates.len() < most && found.examined < budget {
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
        if let Some((candidate, takes_place)) = judge.candidate(id) {
            places -= usize::from(takes_place);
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
        let known = releasing.overlapping.take();
        let searched = self.evaluate(move |view, evaluator| {
            let (it, started) = (
                rollouts::rollout(view, rollout_id)?,
                rollouts::totals(view).started,
            );
            let is_first = known.is_none() && !it.schedule.is_empty();
            let cursor = cursor.or_else(|| is_first.then(|| fair_start(view, &it)).flatten());
            let find = || {
                (
                    started,
                    Change::of(view, &it).overlapping(view, rollouts::all(view)),
                )
            };
            let known = known.filter(|(at, _)| *at == started).unwrap_or_else(find);
            Some((
                search(&Judge::new(view, evaluator, &it, &known.1), cursor),
                Some(known),
            ))
        });
        let found;
        (found, releasing.overlapping) = searched.await.unwrap_or_default();
        releasing.cursor = found.cursor;
        if found.candidates.is_empty() {
            if releasing.is_stalled || releasing.busy.0 == 0 {
                releasing.busy = (0, found.index);
            }
            releasing.busy.0 += found.examined;
            releasing.is_stalled = releasing.busy.0 >= found.queued;
            releasing.not_before = platform::now() + GATHER.max((platform::now() - began) * REST);
            return Ok(true);
        }
        (releasing.busy, releasing.is_stalled) = ((0, 0), false);
        releasing.gather_until = platform::now() + GATHER;
        let release = Release {
            rollout_id,
            candidates: found.candidates,
            policy_version: found.policy_version,
            review: found.review,
        };
        Ok(self.as_system(release).await? > 0)
    }
}

//! The leader's loop for rollouts: it selects their nodes, starts their targets, applies their timeouts, and deletes
//! old ones.
//!
//! Journal rows and deadlines wake the loop, and it proposes only entries that change something. It has one entry in
//! flight at a time, so single jobs are committed in between. Owners take turns, and so do the rollouts of one owner.
//! Everything that the loop remembers is an optimisation: a new leader continues from the state alone.

mod enlist;
mod release;
mod repair;

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_replica::View;
use palyra_state::rollouts::{self, Advance, Prune, Rollout, State};
use palyra_state::{Code, Id};

use self::enlist::Following;
use self::release::Releasing;
use self::repair::Repairing;
use crate::base::error::Error;
use crate::components::rollouts::Interest;
use crate::control::Control;
use crate::control::background::{PAUSE_MIN, log_failure};
use crate::loops::reconcile::PASS;

/// How long a rollout waits after one of its steps failed.
const BACKOFF: Duration = Duration::from_millis(250);
/// How long a deployment gathers changed nodes after it has examined some. Each of its own jobs changes a node's facts.
const GATHER: Duration = Duration::from_millis(250);
/// How soon after a rollout has started or finished the leader looks for rollouts to delete.
const PRUNE_SOON: Duration = Duration::from_secs(10);
/// How often the leader looks for rollouts that have become too old. It is also the loop's longest sleep.
const PRUNE_EVERY: Duration = Duration::from_secs(3_600);

/// One log entry's worth of work on a rollout.
#[derive(Clone, Copy)]
enum Step {
    Select,
    Follow,
    Release,
    Advance,
    Repair,
}

/// The leader's in-memory state for one open rollout.
struct Memory {
    /// The number of the last step that the rollout was given.
    turn: u64,
    /// The end of the backoff after a failed step.
    not_before: Instant,
    /// The end of the gathering for the next `Follow`, and for the next `Repair`.
    gather_until: [Instant; 2],
    following: Following,
    releasing: Releasing,
    repairing: Repairing,
}

/// The leader's in-memory state during one term.
struct Leading {
    term: u64,
    /// The start of this leader's uninterrupted quorum contact. Nodes may have been unable to reconnect before then.
    steady_since: Instant,
    rollouts: BTreeMap<Id, Memory>,
    turns: u64,
    /// When cluster wall time was last measured.
    measured_at: Option<Instant>,
    prune_at: Instant,
    /// The numbers of started and of open rollouts in the last pass.
    seen: (u64, usize),
}

impl Leading {
    fn new(term: u64) -> Leading {
        Leading {
            term,
            steady_since: platform::now(),
            rollouts: BTreeMap::new(),
            turns: 0,
            measured_at: None,
            prune_at: platform::now() + PRUNE_SOON,
            seen: (0, 0),
        }
    }
}

impl Control {
    /// Drives the open rollouts whenever this replica leads, until it stops.
    pub(crate) async fn run_rollouts(self) {
        let (news, mut stopping) = (&self.rollouts().news, self.stopping());
        let mut leading: Option<Leading> = None;
        while !self.is_stopping() {
            let pause = if self.runs_work() {
                let term = self.replica().status().term;
                leading.take_if(|leading| leading.term != term);
                let leading = leading.get_or_insert_with(|| Leading::new(term));
                let next_at = Box::pin(self.pass_rollouts(leading)).await;
                next_at.saturating_duration_since(platform::now())
            } else {
                leading = None;
                news.wait_for(Interest::Rollouts);
                // A new leader's first contact with a quorum is not signalled, so it checks again soon.
                if self.replica().leads() {
                    PAUSE_MIN * 5
                } else {
                    PASS * 2
                }
            };
            if !pause.is_zero() {
                tokio::select! {
                    biased;
                    _ = stopping.wait_for(|stop| *stop) => {}
                    () = news.arrived.notified(), if leading.is_some() => {}
                    () = self.replica().changed(pause) => {}
                }
            }
        }
    }

    /// Gives each owner one step, and returns when the next pass is due.
    async fn pass_rollouts(&self, leading: &mut Leading) -> Instant {
        let (steps, next_at) = self.plan_steps(leading);
        let is_idle = steps.is_empty();
        for (it, step) in steps {
            let Some(memory) = leading.rollouts.get_mut(&it.id) else {
                continue;
            };
            leading.turns += 1;
            memory.turn = leading.turns;
            let outcome = match step {
                Step::Select => self.select_nodes(&it).await,
                Step::Follow => self.follow_selector(it.id, &mut memory.following).await,
                Step::Release => {
                    self.release(&it, &mut memory.releasing, &mut leading.measured_at)
                        .await
                }
                Step::Advance => self.advance(&it).await,
                Step::Repair => self.repair(&it, &mut memory.repairing).await,
            };
            match step {
                Step::Follow if it.standing.is_some() && !memory.following.has_work(&it) => {
                    memory.gather_until[0] = platform::now() + GATHER;
                }
                Step::Repair if !memory.repairing.has_work() => {
                    memory.gather_until[1] = platform::now() + GATHER;
                }
                _ => {}
            }
            if outcome != Ok(true) {
                memory.not_before = platform::now() + BACKOFF;
            }
            match outcome {
                Err(Error::Rejected(reject)) if reject.kind() == Code::VerdictStale => {}
                outcome => log_failure("rollouts", outcome),
            }
        }
        if platform::now() >= leading.prune_at {
            let pause = self.prune_rollouts().await;
            leading.prune_at = platform::now() + *pause.as_ref().unwrap_or(&PRUNE_SOON);
            log_failure("old rollouts", pause);
        }
        if is_idle {
            next_at.min(leading.prune_at)
        } else {
            platform::now()
        }
    }

    /// Chooses at most one step for each owner, and returns the time at which the next of the other steps is due.
    fn plan_steps(&self, leading: &mut Leading) -> (Vec<(Rollout, Step)>, Instant) {
        let changed = self.rollouts().news.take();
        let (view, now) = (self.replica().view(), platform::now());
        let totals = rollouts::totals(&view);
        let seen = (totals.started, totals.open.len());
        if std::mem::replace(&mut leading.seen, seen) != seen {
            leading.prune_at = leading.prune_at.min(now + PRUNE_SOON);
        }
        leading.rollouts.retain(|id, _| totals.open.contains(id));
        let (mut next_at, mut interest) = (now + PRUNE_EVERY, Interest::Rollouts);
        let mut by_owner: BTreeMap<String, (u64, Rollout, Step)> = BTreeMap::new();
        for it in totals.open.iter().filter_map(|id| rollouts::rollout(&view, *id)) {
            let memory = leading.rollouts.entry(it.id).or_insert_with(|| Memory {
                turn: 0,
                not_before: now,
                gather_until: [now; 2],
                following: Following::new(&it),
                releasing: Releasing::new(now),
                repairing: Repairing::new(now),
            });
            memory.repairing.note(&it, &changed);
            memory.following.note(&it, &changed);
            let is_stalled = memory.releasing.is_stalled() && it.counts.queued() > 0;
            interest = interest.max(if is_stalled {
                Interest::Jobs
            } else {
                Interest::Nodes
            });
            if it.counts.silent > 0 {
                // Notice a loss of the quorum, during which the silent nodes could not reconnect.
                next_at = next_at.min(now + PASS);
            }
            let Some((due_at, step)) = self.next_step(&view, &it, memory, leading.steady_since, now) else {
                continue;
            };
            let due_at = due_at.max(memory.not_before);
            if due_at > now {
                next_at = next_at.min(due_at);
            } else if by_owner
                .get(&it.owner.operator)
                .is_none_or(|(turn, ..)| memory.turn < *turn)
            {
                by_owner.insert(it.owner.operator.clone(), (memory.turn, it, step));
            }
        }
        self.rollouts().news.wait_for(interest);
        (
            by_owner.into_values().map(|(_, it, step)| (it, step)).collect(),
            next_at,
        )
    }

    /// The rollout's next step, and when it is due. `None` if only a change of the state can give it one.
    fn next_step(
        &self,
        view: &View,
        it: &Rollout,
        memory: &Memory,
        steady_since: Instant,
        now: Instant,
    ) -> Option<(Instant, Step)> {
        let now_ms = self.now_ms(view);
        let mut advance_at = rollouts::next_due(view, it).map(|at| {
            let wait = Duration::from_millis(at.saturating_sub(now_ms));
            now + wait.min(PRUNE_EVERY)
        });
        if it.counts.silent > 0 && !it.is_cancelled {
            // Every `Advance` fails the silent nodes whose time is up, so first give them time to reach this leader.
            let grace = self
                .timings()
                .suspect_for
                .min(Duration::from_millis(it.pace.silence_ms));
            advance_at = advance_at.map(|at| at.max(self.arrivals().open_since(steady_since) + grace));
        }
        let has_time = now_ms < it.until_at;
        let release_at = memory.releasing.due_at(it, view.index()).filter(|_| has_time);
        let is_selecting = has_time && it.state() == State::Selecting;
        let is_following = has_time && memory.following.has_work(it);
        let steps = [
            (advance_at, Step::Advance),
            (is_selecting.then_some(now), Step::Select),
            (release_at, Step::Release),
            (is_following.then_some(memory.gather_until[0]), Step::Follow),
            (memory.repairing.due_at(it, memory.gather_until[1]), Step::Repair),
        ];
        let due = steps
            .into_iter()
            .filter_map(|(at, step)| Some((at?.max(now), step)));
        due.min_by_key(|(at, _)| *at)
    }

    /// Applies what has become due. Like every step, returns whether it made progress.
    async fn advance(&self, it: &Rollout) -> Result<bool, Error> {
        self.as_system(Advance { rollout_id: it.id }).await?;
        let after = self.replica().look(|state| rollouts::rollout(state, it.id));
        Ok(after.is_none_or(|after| after.revision > it.revision))
    }

    /// Deletes one batch of an old rollout, and returns how long to wait before the next.
    async fn prune_rollouts(&self) -> Result<Duration, Error> {
        let view = self.replica().view();
        let now_ms = self.now_ms(&view);
        let Some(rollout_id) = platform::blocking(move || rollouts::next_to_prune(&view, now_ms)).await
        else {
            return Ok(PRUNE_EVERY);
        };
        self.as_system(Prune { rollout_id }).await?;
        Ok(PAUSE_MIN * 5)
    }
}

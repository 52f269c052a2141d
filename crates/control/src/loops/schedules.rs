//! The leader's look at the schedules that are due. It keeps no timers, so a new leader has none to lose or repeat.

use std::time::Duration;

use palyra_calendar::Rhythm;
use palyra_platform as platform;
use palyra_state::limits;
use palyra_state::policy::Principal;
use palyra_state::schedules::{self, Fire, Firing, Pause, Schedule};

use super::reconcile::{PAUSE_MIN, tried};
use crate::base::error::Error;
use crate::control::Control;
use crate::policy::enforce::Governed as _;

/// The longest pause, and so the longest that a waiting slot waits after the work before it.
const LOOK: Duration = Duration::from_millis(250);
/// How long a measurement of the civil time serves.
const MEASURE: Duration = Duration::from_secs(3);

impl Control {
    /// Starts due slots while this replica leads, until it stops.
    pub async fn run_schedules(self) {
        let (mut measured, mut planned_term) = (None::<platform::Instant>, 0);
        let next_due = || self.replica().look(schedules::next_due);
        let mut pause = LOOK;
        while !self.is_stopping() {
            platform::sleep(std::mem::replace(&mut pause, LOOK)).await;
            if next_due().is_none() {
                continue;
            }
            if measured.is_none_or(|at| at.elapsed() > MEASURE) {
                measured = self.measure_civil_time().await.ok().map(|_| platform::now());
            }
            if measured.is_none() || !self.acts_as_leader() {
                continue;
            }
            let term = self.replica().status().term;
            if term != planned_term && self.replan().await.is_ok() {
                planned_term = term;
            }
            let due = schedules::due(&self.replica().view(), self.civil_estimate());
            let (is_idle, fired) = (due.is_empty(), self.fire(due).await);
            if is_idle || fired.as_ref().is_ok_and(|count| *count > 0) {
                let ahead = next_due()
                    .unwrap_or(u64::MAX)
                    .saturating_sub(self.civil_estimate());
                pause = Duration::from_millis(ahead).clamp(PAUSE_MIN, LOOK);
            }
            tried("schedules", fired);
        }
    }

    /// Moves the next slots that this release's zone data puts elsewhere.
    async fn replan(&self) -> Result<(), Error> {
        let mut after = String::new();
        loop {
            let batch = schedules::schedules(&self.replica().view(), &after, limits::FIRE_BATCH);
            let Some(last) = batch.last() else { return Ok(()) };
            after.clone_from(&last.name);
            self.fire(batch).await?;
        }
    }

    /// Proposes what these schedules need now, and says how many have changed.
    async fn fire(&self, batch: Vec<Schedule>) -> Result<usize, Error> {
        if batch.is_empty() {
            return Ok(0);
        }
        let civil_at = self.civil_estimate();
        let planned = self.evaluate(move |view, evaluator| {
            let (mut firings, mut unreadable) = (Vec::new(), Vec::new());
            for it in batch {
                match plan(&it, civil_at) {
                    Ok(firing) if firing.next_at == it.next_at && it.waiting.is_empty() => {}
                    Ok(mut firing) => {
                        let principal = Principal::of(view, &it.actor()).filter(|_| evaluator.in_force());
                        if let (Some(principal), mut set) = (
                            principal,
                            schedules::Set {
                                spec: it.spec,
                                ..Default::default()
                            },
                        ) {
                            set.judge(view, evaluator, principal);
                            firing.verdict = set.spec.target.and_then(|mut target| target.verdict().take());
                        }
                        firings.push(firing);
                    }
                    Err(reason) => unreadable.push(Pause {
                        name: it.name,
                        reason,
                    }),
                }
            }
            (firings, unreadable)
        });
        let (firings, unreadable) = planned.await;
        for pause in unreadable {
            self.as_system(pause).await?;
        }
        if firings.is_empty() {
            Ok(0)
        } else {
            self.as_system(Fire { civil_at, firings }).await
        }
    }
}

fn plan(it: &Schedule, civil_at: u64) -> Result<Firing, String> {
    let mut firing = Firing {
        name: it.name.clone(),
        revision: it.revision,
        settled_at: it.settled_at,
        next_at: it.next_at,
        ..Firing::default()
    };
    if !it.paused.is_empty() {
        return Ok(firing);
    }
    let rhythm = Rhythm::parse(&it.spec.rhythm, &it.spec.zone)?;
    let next_after = |at| rhythm.next_after(at).ok_or("its rhythm has no further slot");
    firing.next_at = next_after(it.settled_at)?;
    if firing.next_at == it.next_at && it.next_at <= civil_at {
        (firing.slot, firing.missed) = rhythm.newest(it.next_at, civil_at);
        firing.next_at = next_after(firing.slot)?;
    }
    Ok(firing)
}

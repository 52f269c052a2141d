//! The order of overlapping changes: rollouts that change the same bundle, file or capability in different ways.
//!
//! The leader finds the overlapping rollouts ([`super::Review`]), and [`turn`] compares their targets on one node.
//! Invariants: a target waits for an older rollout that will reach its node without a person's help; once a change has
//! started on a node, no older one starts there.

use std::cmp::Ordering;

use palyra_types::names::family;

use super::progress::save;
use super::{Rollout, State, Target, TargetState, jobs, limits, reasons, store};
use crate::check;
use crate::dispatch::{self, Complete, Dispatch, Outcome};
use crate::ids::Id;
use crate::read::Read;
use crate::reject::Reject;
use crate::txn::Txn;

/// Whether a target may start, as far as overlapping changes are concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Turn {
    /// No older change has yet to reach the node.
    Now,
    /// The target waits for this older work, such as `the rollout NAME`.
    After(String),
    /// A newer change has reached the node.
    Superseded,
}

/// A rollout that changes the same thing as another rollout or a single job.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Overlap {
    /// The rollout.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
    /// Empty if the overlap is certain. Otherwise there is none on a node if the newer change's result has this text,
    /// as when two copies go to a path that turns out to be a directory.
    #[prost(string, tag = "2")]
    pub unless: String,
}

impl Overlap {
    fn is_refuted_by(&self, result: &[u8]) -> bool {
        let text = self.unless.as_bytes();
        !text.is_empty() && result.windows(text.len()).any(|part| part == text)
    }

    /// Checks the size of a command's list.
    pub(crate) fn check(all: &[Overlap]) -> Result<(), Reject> {
        check::count("the list of rollouts", all.len(), limits::OVERLAPPING)?;
        all.iter()
            .try_for_each(|overlap| check::text("the overlap", &overlap.unless, crate::limits::REASON_MAX))
    }
}

/// Whether the capability is one of the agent's that change a file, bundle or unit. A single job of such a
/// capability takes part in the order. Any other program may change nothing, so its job does not.
#[must_use]
pub fn is_ordered(capability: &str) -> bool {
    !family(capability).is_empty()
}

/// Compares the rollout's target on this node with those of the overlapping rollouts, and with single jobs.
#[must_use]
pub fn turn(r: &dyn Read, rollout: &Rollout, overlapping: &[Overlap], device_id: Id) -> Turn {
    // Deliberate bug for the fault harness: each rollout starts its targets alone.
    if palyra_fault::planted("rollout-order-ignored") {
        return Turn::Now;
    }
    let mut turn = Turn::Now;
    for overlap in overlapping {
        let Some(other) = store::rollout(r, overlap.rollout_id) else {
            continue;
        };
        let target = store::target(r, other.id, device_id).unwrap_or_default();
        let is_running = target.state() == TargetState::Running;
        let result = || store::output(r, other.id, target.output?);
        let must_wait = match other.position().cmp(&rollout.position()) {
            Ordering::Less if other.state() == State::Selecting => true,
            Ordering::Less => target.device_id == device_id && comes_first(r, &other, &target),
            _ if is_running && !overlap.unless.is_empty() => true,
            _ if !is_running && !target.may_have_run => false,
            _ if result().is_some_and(|output| overlap.is_refuted_by(&output.bytes)) => false,
            _ => return Turn::Superseded,
        };
        if must_wait {
            turn = Turn::After(format!("the rollout {}", other.name));
        }
    }
    let may_have_job = is_ordered(&rollout.capability)
        || dispatch::load(r, device_id, &rollout.capability) != dispatch::Load::default();
    if may_have_job {
        let open_jobs = dispatch::open_of_device(r, device_id, None, usize::MAX);
        if let Some(job) = open_jobs.iter().find(|job| waits_for_job(rollout, job)) {
            return Turn::After(format!("the job {}", job.id));
        }
    }
    turn
}

/// Whether `job` is a single job that must finish before the rollout's target on the same node starts.
fn waits_for_job(rollout: &Rollout, job: &Dispatch) -> bool {
    if job.rollout.is_some() {
        return false;
    }
    if is_ordered(&rollout.capability) {
        // Such a job either is older, or will supersede this target when it ends.
        return family(&job.capability) == family(&rollout.capability);
    }
    job.capability == rollout.capability && job.deliver_by != 0 && job.submitted_at <= rollout.created_at
}

/// Whether the target of an older rollout must finish first. If the rollout waits for a person, only a job that the
/// node already has must finish.
fn comes_first(r: &dyn Read, older: &Rollout, target: &Target) -> bool {
    let job = || dispatch::dispatch(r, target.dispatch_id?);
    // Of a deployment's two revisions, the leader chooses the one that a node gets.
    let will_come = older.state() == State::Running && older.standing.is_none();
    match target.state() {
        TargetState::Pending | TargetState::Running if will_come => true,
        TargetState::Running => job().is_some_and(|job| job.attempt > 0),
        _ => false,
    }
}

/// Takes back the job of an older rollout that the node has not got yet, so that it cannot run after a newer change.
pub(crate) fn withdraw(txn: &mut Txn<'_>, older: &Overlap, device_id: Id) {
    let Some(target) = store::target(txn, older.rollout_id, device_id) else {
        return;
    };
    if target.state() != TargetState::Running {
        return;
    }
    if let Some(mut rollout) = store::rollout(txn, older.rollout_id) {
        jobs::withdraw(txn, &mut rollout, &target);
    }
}

/// Prevents an older rollout from running on a node that has received a newer change.
fn supersede(txn: &mut Txn<'_>, older: &Overlap, device_id: Id) {
    let Some(target) = store::target(txn, older.rollout_id, device_id) else {
        return;
    };
    if target.is_superseded || target.state() == TargetState::Succeeded {
        return;
    }
    if let Some(mut rollout) = store::rollout(txn, older.rollout_id) {
        let now = txn.now;
        store::change(txn, &mut rollout, &target, |target| target.supersede(now));
        save(txn, rollout);
    }
}

/// Supersedes the older rollouts on a node whose target has just started. [`turn`] decides an uncertain overlap later.
pub(super) fn on_start(txn: &mut Txn<'_>, rollout: &Rollout, overlapping: &[Overlap], device_id: Id) {
    for overlap in overlapping
        .iter()
        .filter(|_| !palyra_fault::planted("rollout-order-ignored"))
    {
        if store::rollout(txn, overlap.rollout_id).is_some_and(|other| other.position() < rollout.position())
        {
            withdraw(txn, overlap, device_id);
            if overlap.unless.is_empty() {
                supersede(txn, overlap, device_id);
            }
        }
    }
}

/// Supersedes the rollouts that would undo a single job, if that has succeeded or its result is unknown.
pub(crate) fn on_single_job_end(txn: &mut Txn<'_>, job: &Dispatch, report: Option<&Complete>) {
    let has_changed = report.map_or(job.attempt > 0, |report| report.outcome() == Outcome::Succeeded);
    if !has_changed {
        return;
    }
    for older in &job.supersedes {
        if !report.is_some_and(|report| older.is_refuted_by(&report.result)) {
            supersede(txn, older, job.device_id);
        }
    }
}

impl Target {
    pub(super) fn supersede(&mut self, now: u64) {
        self.is_superseded = true;
        if self.state() == TargetState::Pending {
            self.end(TargetState::Skipped, reasons::SUPERSEDED, now);
        }
    }
}

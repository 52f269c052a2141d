//! Changes of a rollout's own state: beginning, pausing, stopping, passing a wave and finishing.
//!
//! Every entry that changes a rollout ends with [`save`], which checks the failure threshold and moves on to the next
//! wave or to the end. So the stored state always agrees with the targets.

use super::{Rollout, State, Sweep, store, sweep};
use crate::ids::Id;
use crate::rights::{self, Kind};
use crate::txn::Txn;
use crate::{approvals, tables};

impl Rollout {
    /// Whether no further target will start.
    fn is_exhausted(&self) -> bool {
        if self.standing.is_some() && self.state() < State::Stopping {
            return self.may_complete();
        }
        let may_grow = self.follows && self.state() != State::Stopping;
        self.state() >= State::Running && self.counts.pending == 0 && !may_grow
    }

    /// Whether the current wave has started all its targets, and another wave follows.
    fn is_wave_full(&self) -> bool {
        let (is_last, end) = (self.wave as usize >= self.pace.waves.len(), self.wave_end());
        self.state() == State::Running && !is_last && end > 0 && self.counts.started >= end
    }

    /// Whether only the soak time keeps the rollout from its next wave or from finishing.
    #[must_use]
    pub fn waits_for_soak(&self) -> bool {
        self.state().is_open() && self.is_quiet() && (self.is_exhausted() || self.is_wave_full())
    }
}

/// Applies the consequences of this entry's changes to a rollout, and stores it.
pub(super) fn save(txn: &mut Txn<'_>, mut it: Rollout) {
    // A retry or a late result may have removed accepted failures.
    it.accepted_failures = it.accepted_failures.min(it.counts.failures());
    let failures = it.new_failures();
    // Deliberate bug for the fault harness: the threshold is not checked.
    let is_checked = it.sweep.is_none() && !palyra_fault::planted("rollout-threshold-ignored");
    if let Some(allowed) = it
        .failures_allowed()
        .filter(|allowed| is_checked && failures > *allowed)
    {
        let noun = if failures == 1 { "failure" } else { "failures" };
        pause(
            txn,
            &mut it,
            &format!("{failures} {noun}; the limit is {allowed}"),
        );
    }
    await_nodes(txn, &mut it);
    while it.waits_for_soak() && (txn.now >= it.soak_until || it.is_cancelled) {
        if it.may_complete() {
            super::standing::complete(txn, &mut it);
        } else if it.is_exhausted() {
            finish(txn, &mut it);
        } else {
            it.wave += 1;
            txn.emit("rollout.wave_passed", it.id, [("wave", it.wave.to_string())]);
        }
    }
    if !it.state().is_open() {
        // A late result can turn the last unknown target of a finished rollout into a success.
        it.set_state(outcome(txn, &it));
    }
    it.revision = txn.index;
    txn.put(&tables::ROLLOUTS, it.id, &it);
}

/// Pauses a rollout that only a missing node's return or a person can help, and lets it continue after that return.
fn await_nodes(txn: &mut Txn<'_>, it: &mut Rollout) {
    match it.missing_obstacle() {
        Some(obstacle) if it.state() == State::Running => {
            pause(txn, it, &obstacle);
            it.awaits_nodes = true;
        }
        None if it.awaits_nodes => {
            it.set_state(State::Running);
            (it.awaits_nodes, it.reason) = (false, String::new());
            let detail = [
                ("name", it.name.clone()),
                ("reason", "no missing node holds it back".to_owned()),
            ];
            txn.emit("rollout.resumed", it.id, detail);
        }
        _ => {}
    }
}

/// Pauses a rollout on behalf of another domain, and returns its name; `None` if it was not running.
pub(crate) fn pause_for(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let mut it = store::rollout(txn, id).filter(|it| it.state() == State::Running || it.awaits_nodes)?;
    let name = it.name.clone();
    pause(txn, &mut it, reason);
    save(txn, it);
    Some(name)
}

/// Begins a rollout whose selection is complete, or opens the approval that the approval policy requires first.
pub(super) fn begin_or_ask(txn: &mut Txn<'_>, it: &mut Rollout) {
    if !approvals::rollout_needs_approval(txn, it.counts.total(), it.follows) {
        return begin(txn, it);
    }
    match approvals::open_for_rollout(txn, it) {
        Ok(id) => {
            it.set_state(State::AwaitingApproval);
            it.approval_id = Some(id);
        }
        Err(reject) => {
            let reason = format!("its approval could not be opened: {}", reject.stored_message());
            stop(txn, it, &reason, true);
        }
    }
}

/// Begins a rollout whose approval was just allowed.
pub(crate) fn on_allowed(txn: &mut Txn<'_>, mut it: Rollout) {
    begin(txn, &mut it);
    save(txn, it);
}

/// Ends a rollout's time limit now, on behalf of another domain. Its running jobs continue.
pub(crate) fn expire_for(txn: &mut Txn<'_>, id: Id, reason: &str) {
    if let Some(mut it) = store::rollout(txn, id).filter(|it| it.state() < State::Stopping) {
        it.until_at = it.until_at.min(txn.now);
        stop(txn, &mut it, reason, false);
        save(txn, it);
    }
}

/// Lets a rollout start targets for the first time.
fn begin(txn: &mut Txn<'_>, it: &mut Rollout) {
    it.set_state(State::Running);
    it.has_begun = true;
    let detail = [
        ("name", it.name.clone()),
        ("targets", it.counts.total().to_string()),
        ("targets_sha256", it.targets_digest.to_string()),
    ];
    txn.emit("rollout.begun", it.id, detail);
    // The deployment was paused before its rollout could begin.
    if !it.reason.is_empty() {
        let reason = it.reason.clone();
        pause(txn, it, &reason);
    }
}

/// Pauses a running rollout until a person continues it.
pub(super) fn pause(txn: &mut Txn<'_>, it: &mut Rollout, reason: &str) {
    if std::mem::take(&mut it.awaits_nodes) || it.state() == State::Running {
        it.set_state(State::Paused);
        it.reason = reason.to_owned();
        let detail = [("name", it.name.clone()), ("reason", reason.to_owned())];
        txn.emit("rollout.paused", it.id, detail);
    }
}

/// Makes an open rollout skip its pending targets. If `cancel` is true, its running jobs are cancelled too.
pub(super) fn stop(txn: &mut Txn<'_>, it: &mut Rollout, reason: &str, cancel: bool) {
    it.expired_paused |= it.state() == State::Paused && !cancel;
    it.set_state(State::Stopping);
    it.awaits_nodes = false;
    if it.standing.is_some() {
        (it.until_at, it.soak_until) = (it.until_at.min(txn.now), 0);
    }
    (it.reason, it.is_cancelled, it.sweep) = (reason.to_owned(), cancel, Some(Sweep::default()));
    let action = if cancel {
        "rollout.cancelled"
    } else {
        "rollout.expired"
    };
    txn.emit(
        action,
        it.id,
        [("name", it.name.clone()), ("reason", reason.to_owned())],
    );
    approvals::on_rollout_stop(txn, it);
    sweep::step(txn, it);
}

fn outcome(txn: &Txn<'_>, it: &Rollout) -> State {
    if it.counts.succeeded > 0 && it.counts.succeeded == it.counts.total() {
        State::Succeeded
    } else if it.is_cancelled {
        State::Cancelled
    } else if it.has_served_without_failure() && crate::cluster::has(txn, crate::Feature::NamedRights) {
        State::Succeeded
    } else {
        State::Failed
    }
}

fn finish(txn: &mut Txn<'_>, it: &mut Rollout) {
    if it.state() == State::Paused {
        it.reason.clear();
    }
    it.set_state(outcome(txn, it));
    it.ended_at = txn.now;
    let mut totals = store::totals(txn);
    totals.open.retain(|id| *id != it.id);
    txn.put(&tables::ROLLOUT_TOTALS, (), &totals);
    rights::release(txn, Kind::Rollout, it.id);
    let detail = [
        ("name", it.name.clone()),
        ("state", it.state().as_str().to_owned()),
        ("succeeded", it.counts.succeeded.to_string()),
        ("failed", it.counts.failed.to_string()),
        ("unknown", it.counts.unknown.to_string()),
        ("skipped", it.counts.skipped.to_string()),
        (
            "deployment",
            it.standing.iter().map(|of| of.deployment.as_str()).collect(),
        ),
    ];
    txn.emit("rollout.finished", it.id, detail);
    approvals::on_rollout_end(txn, it);
    for extra in crate::extras::EXTRAS {
        (extra.on_rollout_end)(txn, it);
    }
}

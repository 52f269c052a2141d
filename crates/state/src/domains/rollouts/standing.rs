//! The rollouts of deployments. Such a rollout follows its selector, has no time limit, and does not finish by itself.
//!
//! It *completes* when it has passed its waves. It then has neither waves nor a threshold, and serves the nodes that
//! come later. The leader sends [`Repair`] for a node that lacks the revision although its target has ended.

use super::progress::{self, save};
use super::{Rollout, Start, State, Target, TargetState, limits, presence, rules, store};
use crate::check;
use crate::ids::Id;
use crate::limits::deployments::FORGIVEN_AFTER;
use crate::policy::Principal;
use crate::reject::Reject;
use crate::reply::{Counted, Reply};
use crate::txn::Txn;

/// The time limit of an open rollout of a deployment: the start of the year 9000.
pub const NEVER: u64 = 221_845_392_000_000;

/// Links a rollout to its revision.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RevisionLink {
    /// The deployment's name.
    #[prost(string, tag = "1")]
    pub deployment: String,
    /// The revision's number.
    #[prost(uint32, tag = "2")]
    pub revision: u32,
    /// Whether the rollout has passed its waves.
    #[prost(bool, tag = "3")]
    pub is_complete: bool,
    /// How often an operator has asked for a retry, which gives every node all its tries again.
    #[prost(uint32, tag = "4")]
    pub retries: u32,
    /// Whether a job of the rollout has had a secret. A search for the holders of a secret skips other rollouts.
    #[prost(bool, tag = "5")]
    pub has_delivered: bool,
}

/// Queues targets of a deployment again, or records whether they are stuck. Ignores a target that has started since
/// the leader looked. Actor: replica. Reply: `Counted`, the number of targets that changed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Repair {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
    /// At most `limits::TARGET_BATCH` findings.
    #[prost(message, repeated, tag = "2")]
    pub findings: Vec<Finding>,
}

/// The leader's finding about a target that has ended.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Finding {
    /// The target's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// [`Target::tries`] when the leader looked.
    #[prost(uint32, tag = "2")]
    pub tries: u32,
    /// Whether the target gets another turn.
    #[prost(bool, tag = "3")]
    pub is_due: bool,
    /// Otherwise, the new value of [`Target::is_stuck`].
    #[prost(bool, tag = "4")]
    pub is_stuck: bool,
}

impl Target {
    pub(super) fn take_aim(&mut self, aim: u64) {
        self.tries_at_aim = if self.aim == aim { self.tries_at_aim + 1 } else { 1 };
        self.aim = aim;
    }

    /// Whether the node has kept the revision for so long that its earlier tries no longer count.
    #[must_use]
    pub fn is_forgiven(&self, now: u64) -> bool {
        self.state() == TargetState::Succeeded && !self.is_stuck && now >= self.ended_at + FORGIVEN_AFTER
    }
}

impl Rollout {
    /// Whether this is a deployment's rollout that has passed its waves.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.standing.as_ref().is_some_and(|link| link.is_complete)
    }

    /// Whether this is a complete revision that has failed nowhere. It counts as succeeded when the next one replaces
    /// it, because a machine that was away until then gets that one.
    #[must_use]
    pub fn has_served_without_failure(&self) -> bool {
        self.is_complete()
            && self.counts.succeeded > 0
            && self.counts.failures() == 0
            && self.counts.stuck == 0
    }

    /// Whether the current wave takes all remaining targets.
    #[must_use]
    pub fn is_in_last_wave(&self) -> bool {
        self.wave_end() >= self.counts.total()
    }

    /// Whether every connected node has had its turn. Offline nodes are no evidence, so while they could still fill a
    /// wave, they must not outnumber the successes. Failures need a success on a node that has changed.
    pub(super) fn may_complete(&self) -> bool {
        let counts = self.counts;
        let has_waves_left = (self.wave as usize) < self.pace.waves.len();
        self.standing.as_ref().is_some_and(|link| !link.is_complete)
            && self.state() == State::Running
            && counts.pending == counts.offline
            && (counts.failures() == 0 || counts.proved > 0)
            && counts.succeeded > 0
            && (counts.succeeded >= counts.offline || !has_waves_left)
    }
}

pub(super) fn complete(txn: &mut Txn<'_>, rollout: &mut Rollout) {
    rollout.pace.waves.clear();
    rollout.pace.max_failures = None;
    if let Some(link) = &mut rollout.standing {
        link.is_complete = true;
        crate::deployments::on_complete(txn, link, rollout.id);
    }
}

/// Starts the rollout of a revision. Unless `pause` is empty, it begins paused for that reason.
pub(crate) fn start_standing(
    txn: &mut Txn<'_>,
    start: &Start,
    owner: Principal,
    link: RevisionLink,
    pause: &str,
) -> Result<(), Reject> {
    let is_taken = store::by_name(txn, &start.name).is_some_and(|rollout| rollout.state().is_open());
    let started = rules::start(txn, start, owner, |rollout| {
        rollout.standing = Some(Box::new(link));
        rollout.until_at = NEVER;
        pause.clone_into(&mut rollout.reason);
        if is_taken {
            rollout.name = format!("{}-{}", rollout.name, rollout.number);
        }
    });
    started.map(drop)
}

/// Makes a rollout's later targets start with the rights of `owner`.
pub(crate) fn set_owner(txn: &mut Txn<'_>, id: Id, owner: Principal) {
    if let Some(rollout) = store::rollout(txn, id) {
        // Replicas follow a rollout by its rows.
        txn.emit("rollout.advanced", id, []);
        save(txn, Rollout { owner, ..rollout });
    }
}

/// Pauses a rollout now, or as soon as it begins.
pub(crate) fn hold(txn: &mut Txn<'_>, id: Id, reason: &str) -> Result<Reply, Reject> {
    rules::change(txn, id, "", |txn, rollout, _| {
        if rollout.state() < State::Running {
            reason.clone_into(&mut rollout.reason);
        }
        progress::pause(txn, rollout, reason);
        Ok(())
    })
}

/// Undoes [`hold`], and any other pause. The caller has checked the actor's rights.
pub(crate) fn resume_standing(txn: &mut Txn<'_>, id: Id, reason: &str) -> Result<Reply, Reject> {
    rules::change(txn, id, reason, |txn, rollout, reason| {
        if rollout.state() < State::Running {
            rollout.reason.clear();
            return Ok(());
        }
        rules::resume(txn, rollout, reason)
    })
}

/// Gives every node its tries again. Before the rollout is complete, its failed targets go first.
pub(crate) fn retry_standing(txn: &mut Txn<'_>, id: Id, reason: &str) -> Result<Reply, Reject> {
    rules::change(txn, id, reason, |txn, rollout, reason| {
        if let Some(link) = &mut rollout.standing {
            link.retries += 1;
        }
        if rollout.is_complete() || rollout.counts.retriable == 0 {
            txn.emit("rollout.advanced", rollout.id, []);
            // A revision for a new secret has the pause of the one before it, but not its failures.
            let is_held = rollout.state() == State::Paused && !rollout.is_complete() && !rollout.awaits_nodes;
            return if is_held {
                rules::resume(txn, rollout, reason)
            } else {
                Ok(())
            };
        }
        rules::retry(txn, rollout, reason)
    })
}

pub(super) fn repair(txn: &mut Txn<'_>, command: &Repair) -> Result<Reply, Reject> {
    check::count(
        "the list of targets",
        command.findings.len(),
        limits::TARGET_BATCH,
    )?;
    let mut rollout = rules::find(txn, command.rollout_id)?;
    let mut count = 0;
    let now = txn.now;
    let stuck = rollout.counts.stuck;
    let is_running = rollout.state() == State::Running && rollout.sweep.is_none();
    let Some(link) = rollout.standing.clone().filter(|_| is_running) else {
        return Ok(Reply::Counted(Counted { count }));
    };
    for finding in &command.findings {
        let stored = store::target(txn, rollout.id, finding.device_id);
        let Some(before) =
            stored.filter(|target| target.tries == finding.tries && target.state() > TargetState::Running)
        else {
            continue;
        };
        let mut target = before.clone();
        target.is_stuck = finding.is_stuck;
        if finding.is_due && !before.is_superseded {
            if let Some(job) = before.dispatch_id {
                txn.delete(&crate::tables::ROLLOUT_UNREPORTED, job);
            }
            target.requeue(presence::is_offline(txn, before.device_id));
            if before.is_forgiven(now) {
                target.tries_at_aim = 0;
            }
        }
        if target != before {
            store::put_target(txn, &mut rollout, Some(&before), &target);
            let action = target.repair_action();
            let node = (target.device_id, target.name.as_str());
            txn.emit_for_device(
                action,
                &link.deployment,
                [("revision", link.revision.to_string())],
                node,
            );
            count += 1;
        }
    }
    if count > 0 {
        txn.emit("rollout.advanced", rollout.id, []);
        if rollout.counts.stuck > stuck {
            let detail = [
                ("deployment", link.deployment),
                ("nodes", rollout.counts.stuck.to_string()),
            ];
            txn.emit("rollout.stuck", rollout.id, detail);
        }
        save(txn, rollout);
    }
    Ok(Reply::Counted(Counted { count }))
}

impl Target {
    fn repair_action(&self) -> &'static str {
        match self.state() {
            TargetState::Pending => "deployment.node_queued",
            _ if self.is_stuck => "deployment.node_stuck",
            _ => "deployment.node_recovered",
        }
    }
}

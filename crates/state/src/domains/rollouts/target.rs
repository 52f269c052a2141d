//! [`Target`]: one node's part in a rollout. [`Counts`] sums the targets, and an [`Output`] is a shared result.

use bytes::Bytes;

use crate::dispatch::Failure;
use crate::ids::{Digest, Id};

/// The stable words that explain a target's state.
pub mod reasons {
    /// Skipped: the access policy does not allow the capability or the check on this node.
    pub const DENIED: &str = "denied";
    /// Skipped: the node does not offer the capability or the check.
    pub const NO_CAPABILITY: &str = "no_capability";
    /// Skipped: the node's capability does not accept the rollout's files, or its check declares files.
    pub const WRONG_FILES: &str = "wrong_files";
    /// Skipped: the node is cordoned.
    pub const CORDONED: &str = "cordoned";
    /// Skipped: the node was offline when the rollout's time was up.
    pub const OFFLINE: &str = "offline";
    /// Skipped: the rollout's time was up before the target's turn.
    pub const EXPIRED: &str = "expired";
    /// Skipped, failed or unknown: the rollout or the job was cancelled.
    pub const CANCELLED: &str = "cancelled";
    /// Skipped: the device was revoked or removed.
    pub const REVOKED: &str = "revoked";
    /// Skipped: another machine has paired as this device.
    pub const PAIRED_AGAIN: &str = "paired_again";
    /// Skipped: a newer rollout or job has changed the same thing on the node.
    pub const SUPERSEDED: &str = "superseded";
    /// Skipped: the node has a newer version than the rollout may replace.
    pub const NEWER_VERSION: &str = "newer_version";
    /// Skipped: the node no longer matches the selector that the rollout follows.
    pub const UNSELECTED: &str = "unselected";
    /// Skipped: another deployment of the same bundle selects the node too.
    pub const CONFLICT: &str = "conflict";
    /// Skipped: the deployment has no value for one of the node's settings or secrets.
    pub const UNCONFIGURED: &str = "unconfigured";
    /// Unknown: the capability became `once` after an earlier try, so it is not started again.
    pub const RAN_BEFORE: &str = "ran_before";
    /// Unknown: the cluster was restored from a backup, and may have run this target before.
    pub const RESTORED: &str = "restored";
    /// Unknown: the node reported nothing before the job's timeout.
    pub const TIMED_OUT: &str = "timed_out";
    /// Unknown: the node reconnected without the job.
    pub const SESSION_LOST: &str = "session_lost";
    /// Unknown: the job's success arrived after its timeout, so the check did not run.
    pub const UNCHECKED: &str = "unchecked";
    /// Failed: the node reported an error.
    pub const ERROR: &str = "error";
    /// Failed: the node refused to start the job.
    pub const REJECTED: &str = "rejected";
    /// Failed: the job succeeded, but the check did not.
    pub const CHECK_FAILED: &str = "check_failed";
    /// Failed: the job succeeded, but then the node disconnected and did not return in time.
    pub const SILENT: &str = "silent";
    /// Running: the job succeeded, and the check is waiting or running.
    pub const CHECKING: &str = "checking";
}

/// The state of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum TargetState {
    /// Waiting for its turn.
    Pending = 0,
    /// Its job or check is open.
    Running = 1,
    /// Its job succeeded, and so did the check if there is one.
    Succeeded = 2,
    /// Its job or check failed, or the node fell silent afterwards.
    Failed = 3,
    /// Its job may have run, but no outcome is known.
    Unknown = 4,
    /// Its job was not started in this try.
    Skipped = 5,
}

named!(TargetState);

/// One node's part in a rollout.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Target {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The device's name when it was selected. The device may be removed before the rollout is.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The target's state.
    #[prost(enumeration = "TargetState", tag = "3")]
    pub state: i32,
    /// One of [`reasons`]; empty if the state needs no explanation.
    #[prost(string, tag = "4")]
    pub reason: String,
    /// Whether the node has no session. Kept current only while the target is pending or running.
    #[prost(bool, tag = "5")]
    pub is_offline: bool,
    /// The value of the limited label, while the target holds or awaits a place in that value's group.
    #[prost(string, optional, tag = "6")]
    pub group: Option<String>,
    /// Whether the target waits for a place in `group`.
    #[prost(bool, tag = "7")]
    pub is_blocked: bool,
    /// The wave in which the target started, from 1; 0 if it has not started in this try.
    #[prost(uint32, tag = "8")]
    pub wave: u32,
    /// How many times the target was started.
    #[prost(uint32, tag = "9")]
    pub tries: u32,
    /// The open dispatch, or the last one.
    #[prost(message, optional, tag = "10")]
    pub dispatch_id: Option<Id>,
    /// Whether the program may have started on the node, in any try.
    #[prost(bool, tag = "11")]
    pub may_have_run: bool,
    /// Whether the capability, or a check that followed it, was `once` when the target last started.
    #[prost(bool, tag = "12")]
    pub is_once: bool,
    /// When the target last started.
    #[prost(uint64, tag = "13")]
    pub started_at: u64,
    /// When the target reached its state; 0 while it is pending or running.
    #[prost(uint64, tag = "14")]
    pub ended_at: u64,
    /// When the target fails unless its node reconnects; 0 if it will not.
    #[prost(uint64, tag = "15")]
    pub silent_at: u64,
    /// The key of the [`Output`] with the result or the error.
    #[prost(message, optional, tag = "16")]
    pub output: Option<Digest>,
    /// The key of the [`Output`] with the program's last log lines.
    #[prost(message, optional, tag = "17")]
    pub log_tail: Option<Digest>,
    /// Whether the node was lost during or soon after its job, and has neither returned nor been given up.
    #[prost(bool, tag = "18")]
    pub is_missing: bool,
    /// When the finished target frees its place if its node is still connected; 0 if it keeps none for that reason.
    #[prost(uint64, tag = "19")]
    pub settles_at: u64,
    /// Whether this try says nothing about the change: the job was refused or cancelled, changed nothing, or has no
    /// result. Another target then takes its place in the wave.
    #[prost(bool, tag = "20")]
    pub lacks_evidence: bool,
    /// One more than the rollout's number of resumes when the target last failed; 0 if it has succeeded since.
    #[prost(uint32, tag = "21")]
    pub failed_in: u32,
    /// Whether a newer change has reached the node, so that this one must never run again.
    #[prost(bool, tag = "22")]
    pub is_superseded: bool,
    /// For a deployment: a hash of the last try's configuration, and of [`super::RevisionLink::retries`].
    #[prost(fixed64, tag = "23")]
    pub aim: u64,
    /// For a deployment: the number of recent tries with that aim.
    #[prost(uint32, tag = "24")]
    pub tries_at_aim: u32,
    /// For a deployment: whether the node lacks the revision, and only a person can help.
    #[prost(bool, tag = "25")]
    pub is_stuck: bool,
    /// For a deployment with secrets: those of the last job. `None` if that job started below feature level 7.
    #[prost(message, optional, boxed, tag = "26")]
    pub delivered: Option<Box<crate::deployments::Delivered>>,
}

impl Target {
    /// Whether the target counts towards the failure threshold.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        matches!(self.state(), TargetState::Failed | TargetState::Unknown)
    }

    /// Whether the program may have started on the node in this try.
    pub(super) fn has_run(&self) -> bool {
        self.wave != 0 && self.may_have_run && self.reason != reasons::REJECTED
    }

    /// Whether the target keeps a place under the limits although it is not running.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.state() != TargetState::Running && (self.is_missing || self.settles_at != 0)
    }

    /// When the target's timer expires. It has at most one: for a connected node, or for a silent one.
    pub(crate) fn timer(&self) -> Option<u64> {
        Some(self.silent_at.max(self.settles_at)).filter(|at| *at != 0)
    }

    /// Whether the leader may try to start the target.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        self.state() == TargetState::Pending && !self.is_offline && !self.is_blocked
    }

    /// Whether a retry would make the target pending again.
    #[must_use]
    pub fn is_retriable(&self) -> bool {
        // Deliberate bug for the fault harness: a retry takes `once` targets that have run.
        let is_spent = self.is_once && self.may_have_run && !palyra_fault::planted("rollout-once-retried");
        let is_other_machine = [reasons::REVOKED, reasons::PAIRED_AGAIN].contains(&self.reason.as_str());
        self.state() > TargetState::Succeeded && !is_spent && !is_other_machine && !self.is_superseded
    }

    /// The group in which the target occupies a place.
    pub(crate) fn place(&self) -> Option<&str> {
        self.group.as_deref().filter(|_| !self.is_blocked)
    }

    /// The group in which the target waits for a place.
    pub(crate) fn blocked_in(&self) -> Option<&str> {
        self.group.as_deref().filter(|_| self.is_blocked)
    }

    /// Gives up the target's place in its group, or its wait for one.
    pub(super) fn leave_group(&mut self) {
        (self.group, self.is_blocked) = (None, false);
    }

    /// Stops keeping a place for the target's node, which has returned, has stayed connected, or is given up.
    pub(super) fn release_place(&mut self) {
        if self.is_held() {
            self.leave_group();
        }
        (self.is_missing, self.settles_at) = (false, 0);
    }

    /// Gives the target a final state.
    pub(super) fn end(&mut self, state: TargetState, reason: &str, now: u64) {
        self.set_state(state);
        (self.reason, self.ended_at, self.silent_at) = (reason.to_owned(), now, 0);
        if !self.is_held() {
            self.leave_group();
        }
        if state == TargetState::Skipped {
            self.wave = 0;
        }
    }

    /// Makes the target pending again.
    pub(super) fn requeue(&mut self, is_offline: bool) {
        let is_missing = self.is_missing && is_offline;
        *self = Target {
            device_id: self.device_id,
            name: std::mem::take(&mut self.name),
            is_offline,
            tries: self.tries,
            may_have_run: self.may_have_run,
            is_once: self.is_once,
            is_missing,
            group: self.group.take().filter(|_| is_missing),
            failed_in: self.failed_in,
            is_superseded: self.is_superseded,
            aim: self.aim,
            tries_at_aim: self.tries_at_aim,
            delivered: self.delivered.take(),
            ..Target::default()
        };
    }
}

/// The numbers of a rollout's targets.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Counts {
    /// Pending targets.
    #[prost(uint32, tag = "1")]
    pub pending: u32,
    /// Running targets.
    #[prost(uint32, tag = "2")]
    pub running: u32,
    /// Targets that succeeded.
    #[prost(uint32, tag = "3")]
    pub succeeded: u32,
    /// Targets that failed.
    #[prost(uint32, tag = "4")]
    pub failed: u32,
    /// Targets with an unknown outcome.
    #[prost(uint32, tag = "5")]
    pub unknown: u32,
    /// Skipped targets.
    #[prost(uint32, tag = "6")]
    pub skipped: u32,
    /// Pending targets whose node has no session.
    #[prost(uint32, tag = "7")]
    pub offline: u32,
    /// Pending targets that wait for a place in their group.
    #[prost(uint32, tag = "8")]
    pub blocked: u32,
    /// Targets that fail unless their node reconnects.
    #[prost(uint32, tag = "9")]
    pub silent: u32,
    /// Targets that fill a wave.
    #[prost(uint32, tag = "10")]
    pub started: u32,
    /// Targets that a retry would take.
    #[prost(uint32, tag = "11")]
    pub retriable: u32,
    /// Queued targets that were started before. They go first, so that a retry cannot spread a failure to new nodes.
    #[prost(uint32, tag = "12")]
    pub retried: u32,
    /// Targets that keep a place although they are not running: missing and settling ones.
    #[prost(uint32, tag = "13")]
    pub held: u32,
    /// Finished targets that keep their place until their node has stayed connected.
    #[prost(uint32, tag = "14")]
    pub settling: u32,
    /// Targets of a deployment that are stuck.
    #[prost(uint32, tag = "15")]
    pub stuck: u32,
    /// Targets of a deployment that succeeded, and whose node has changed.
    #[prost(uint32, tag = "16")]
    pub proved: u32,
}

/// The numbers of targets that failed, were retried, and have neither succeeded nor failed again. A retry accepts no
/// failure, so they keep new targets from starting.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Retries {
    /// Those that are running, or are pending on a connected node.
    #[prost(uint32, tag = "1")]
    pub active: u32,
    /// Those that wait for their node to connect.
    #[prost(uint32, tag = "2")]
    pub offline: u32,
    /// Those that were skipped. They count as failures.
    #[prost(uint32, tag = "3")]
    pub skipped: u32,
}

impl Retries {
    /// Adds a target (`by` is 1) or removes it (`by` is -1), for a rollout with this number of resumes.
    pub(crate) fn count(&mut self, target: &Target, resumes: u32, by: i32) {
        let counter = match target.state() {
            _ if target.failed_in <= resumes => return,
            TargetState::Pending if target.is_offline => &mut self.offline,
            TargetState::Pending | TargetState::Running => &mut self.active,
            TargetState::Skipped => &mut self.skipped,
            _ => return,
        };
        *counter = counter.saturating_add_signed(by);
    }
}

impl Counts {
    /// The number of all targets.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.pending + self.running + self.succeeded + self.failures() + self.skipped
    }

    /// The number of targets that count towards the failure threshold.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.failed + self.unknown
    }

    /// The number of targets that the leader may try to start.
    #[must_use]
    pub fn queued(&self) -> u32 {
        self.pending - self.offline - self.blocked
    }

    /// Whether a target may have its turn now: it is queued, and no retried target has to go before it.
    #[must_use]
    pub fn is_next(&self, target: &Target) -> bool {
        target.is_queued() && (self.retried == 0 || target.tries > 0)
    }

    /// Adds a target (`by` is 1) or removes it (`by` is -1).
    pub(crate) fn count(&mut self, target: &Target, by: i32) {
        let is_pending = target.state() == TargetState::Pending;
        let is_success = target.state() == TargetState::Succeeded;
        let of_state = match target.state() {
            TargetState::Pending => &mut self.pending,
            TargetState::Running => &mut self.running,
            TargetState::Succeeded => &mut self.succeeded,
            TargetState::Failed => &mut self.failed,
            TargetState::Unknown => &mut self.unknown,
            TargetState::Skipped => &mut self.skipped,
        };
        let counters = [
            (of_state, true),
            (&mut self.offline, is_pending && target.is_offline),
            (&mut self.blocked, target.is_blocked),
            (&mut self.silent, target.silent_at != 0),
            (&mut self.started, target.wave != 0 && !target.lacks_evidence),
            (&mut self.held, target.is_held()),
            (&mut self.settling, target.settles_at != 0),
            (&mut self.stuck, target.is_stuck),
            (
                &mut self.proved,
                target.tries_at_aim > 0 && is_success && !target.lacks_evidence,
            ),
            (&mut self.retriable, target.is_retriable()),
            (&mut self.retried, target.is_queued() && target.tries > 0),
        ];
        for (counter, _) in counters.into_iter().filter(|(_, applies)| *applies) {
            *counter = counter.saturating_add_signed(by);
        }
    }
}

/// A result or a log tail. A rollout stores equal ones once, under their digest.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Output {
    /// The data. It is only the start if it is shorter than `size`.
    #[prost(bytes = "bytes", tag = "1")]
    pub bytes: Bytes,
    /// The size of the whole data.
    #[prost(uint32, tag = "2")]
    pub size: u32,
    /// The error that the node reported.
    #[prost(message, optional, tag = "3")]
    pub error: Option<Failure>,
}

//! The commands of rollouts, and the reply to [`Report`].

use bytes::Bytes;

use super::{Action, Command, Pace};
use crate::Feature;
use crate::dispatch::Complete;
use crate::ids::{Digest, Id};
use crate::policy::PolicyDecision;
use crate::reject::Reject;

/// The nodes that a rollout is for.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Selection {
    /// A label selector. If it and `nodes` are both empty, all nodes are selected.
    #[prost(string, tag = "1")]
    pub selector: String,
    /// The device ids of nodes that were named one by one. Only [`Start`] carries them.
    #[prost(message, repeated, tag = "2")]
    pub nodes: Vec<Id>,
    /// Whether the nodes were named one by one. Apply sets this field.
    #[prost(bool, tag = "3")]
    pub is_named: bool,
    /// The rollout is cancelled if it selects more nodes than this at first; 0 sets no such limit.
    #[prost(uint32, tag = "4")]
    pub max_targets: u32,
    /// The teams that the rollout belongs to. It reaches only their nodes. Needs feature level 6.
    #[prost(message, optional, tag = "5")]
    pub teams: Option<crate::teams::Teams>,
}

/// Starts a rollout that acts as the caller. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Start {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
    /// The rollout's name. If it is empty, the name is the schedule's or capability's, followed by a number.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The capability that each target runs.
    #[prost(string, tag = "3")]
    pub capability: String,
    /// The capability's input, at most `limits::PAYLOAD` bytes.
    #[prost(bytes = "bytes", tag = "4")]
    pub input: Bytes,
    /// The nodes to run it on.
    #[prost(message, required, tag = "5")]
    pub selection: Selection,
    /// Whether nodes that match the selector later are added too.
    #[prost(bool, tag = "6")]
    pub follows: bool,
    /// The limits on how fast targets start.
    #[prost(message, required, tag = "7")]
    pub pace: Pace,
    /// The schedule that starts the rollout; empty if there is none.
    #[prost(string, tag = "8")]
    pub schedule: String,
    /// The input files of every target, which the actor has uploaded.
    #[prost(message, repeated, tag = "9")]
    pub files: Vec<crate::files::File>,
    /// The bundle that the rollout changes, as `NAME` or `NAME@VERSION`, for the journal. Needs feature level 6.
    #[prost(string, tag = "10")]
    pub bundle: String,
    /// The newest version of that bundle that the operator was told the rollout would replace; empty if there is none.
    /// The leader leaves a node with a newer version alone. Needs feature level 6.
    #[prost(string, tag = "11")]
    pub replaces_up_to: String,
    /// The rollout of the schedule's last occurrence, whose missing nodes keep their places. Needs feature level 6.
    #[prost(message, optional, tag = "12")]
    pub previous: Option<Id>,
    /// The values in the input that the machine enforces, for the journal. Needs feature level 7.
    #[prost(string, tag = "13")]
    pub parameters: String,
}

/// Adds nodes that match the selector, ignoring those that are targets already or are not trusted. Actor: replica.
/// Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Enlist {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
    /// The device ids, at most `limits::TARGET_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub nodes: Vec<Id>,
    /// While selecting: the highest device id that was examined, or `None` if all were, which completes the selection.
    #[prost(message, optional, tag = "3")]
    pub selected_to: Option<Id>,
}

/// Starts or skips queued targets, as far as the pace allows, and ignores the rest. Actor: replica. Reply: `Counted`,
/// the number of targets that changed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Release {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
    /// The targets, at most `limits::JOB_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub candidates: Vec<Candidate>,
    /// The current version of the access policy, whether or not one is in force.
    #[prost(uint64, tag = "3")]
    pub policy_version: u64,
    /// The leader's findings about the rollout. It is required from feature level 6.
    #[prost(message, optional, tag = "4")]
    pub review: Option<Review>,
}

/// The facts about a rollout that apply cannot find itself, because it reads neither inputs nor all rollouts.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Review {
    /// The open or newer rollouts that change the same thing in another way.
    #[prost(message, repeated, tag = "1")]
    pub overlapping: Vec<super::Overlap>,
    /// [`super::Totals::started`] when the leader looked. The command is rejected if a rollout has started since.
    #[prost(uint64, tag = "2")]
    pub started: u64,
    /// The owner's role with which the policy was evaluated. The command is rejected if it has changed.
    #[prost(int32, tag = "3")]
    pub role: i32,
    /// Whether the rollout installs the bundle that declares its check.
    #[prost(bool, tag = "4")]
    pub brings_check: bool,
}

/// A target to start, with the access policy's decision for the rollout's owner.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Candidate {
    /// The target's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// If a policy is in force: the hash of the node's attributes that it was evaluated with.
    #[prost(message, optional, tag = "2")]
    pub attributes: Option<Digest>,
    /// If a policy is in force: whether it allows both the capability and the check.
    #[prost(bool, tag = "3")]
    pub allowed: bool,
    /// Whether the node no longer matches the selector that the rollout follows.
    #[prost(bool, tag = "4")]
    pub is_unselected: bool,
    /// Whether the job would downgrade the node although the operator was not told.
    #[prost(bool, tag = "5")]
    pub is_newer: bool,
    /// Whether the node reports the version that the job installs. Such a target needs no place in a wave.
    #[prost(bool, tag = "6")]
    pub is_current: bool,
    /// For a deployment: whether another deployment of the bundle selects the node too.
    #[prost(bool, tag = "7")]
    pub has_conflict: bool,
    /// For a deployment: whether the node lacks a setting or a secret that the bundle needs.
    #[prost(bool, tag = "8")]
    pub is_unconfigured: bool,
    /// For a deployment: whether the node gets another revision for now.
    #[prost(bool, tag = "9")]
    pub must_wait: bool,
    /// For a deployment: see [`super::Target::aim`].
    #[prost(fixed64, tag = "10")]
    pub aim: u64,
}

/// Records the results of rollouts' dispatches, which nodes sent to one replica. Actor: replica. Reply: `Reported`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Report {
    /// The results, at most `limits::JOB_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub results: Vec<NodeResult>,
}

/// One node's result in a [`Report`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct NodeResult {
    /// The node that sent the result, as the replica authenticated it.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The result.
    #[prost(message, required, tag = "2")]
    pub complete: Complete,
}

/// The reply to [`Report`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Reported {
    /// One answer for each result, in order.
    #[prost(message, repeated, tag = "1")]
    pub answers: Vec<ResultAnswer>,
}

/// The answer to one result in a [`Report`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ResultAnswer {
    /// Why the result was not recorded; `None` if it was.
    #[prost(message, optional, tag = "1")]
    pub reject: Option<Reject>,
}

/// Applies what has become due: silence timeouts, the end of a soak time, the time limit, and the next batch of a
/// sweep. Actor: replica. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Advance {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
}

/// Deletes a batch of a finished rollout's rows, and finally the rollout. Actor: replica. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Prune {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
}

/// Declares the commands with which an operator changes a rollout.
macro_rules! changes {
    ($($(#[$doc:meta])* $name:ident $(with $decision:ident)?;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        pub struct $name {
            /// The rollout's id.
            #[prost(message, required, tag = "1")]
            pub rollout_id: Id,
            /// The reason for the change; may be empty.
            #[prost(string, tag = "2")]
            pub reason: String,
            $(
                /// The access policy's decision for the caller, if a policy is in force. Needs feature level 6.
                #[prost(message, optional, boxed, tag = "3")]
                pub $decision: Option<Box<PolicyDecision>>,
            )?
        }
    )*};
}

changes! {
    /// Pauses a rollout. Actor: any operator. Reply: `Done`.
    Pause;
    /// Resumes a paused rollout, and accepts its failures and missing nodes. Actor: its owner or an admin. Reply:
    /// `Done`.
    Resume with policy_decision;
    /// Cancels a rollout. Actor: any operator. Reply: `Done`.
    Cancel;
    /// Makes the retriable targets pending, and lets the rollout run. A finished rollout then acts as the caller.
    /// Actor: its owner or an admin. Reply: `Done`.
    Retry with policy_decision;
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Rollouts(Command { action: Some(action) }) = command else {
        return 0;
    };
    match action {
        Action::Start(it) if !it.parameters.is_empty() => Feature::JournalParameters.level(),
        Action::Start(it) => {
            let has_versions = !it.bundle.is_empty() || !it.replaces_up_to.is_empty();
            Feature::OrderedChanges.level_if(has_versions || it.previous.is_some())
        }
        Action::Release(it) => Feature::OrderedChanges.level_if(it.review.is_some()),
        Action::Resume(Resume { policy_decision, .. }) | Action::Retry(Retry { policy_decision, .. }) => {
            Feature::CallerRights.level_if(policy_decision.is_some())
        }
        _ => 0,
    }
}

//! Approvals and grants. An [`Approval`] is a request that a person allows or denies; a [`Grant`] permits one run.
//!
//! Each pending pairing request has a pending approval with the same id. A *standing* decision also covers later runs.
//!
//! Invariants: an approval is decided once, before it expires. Under the four-eyes rule, operators may deny but not
//! allow their own request, or a pairing with a code that they minted. A grant becomes active only through an allowed
//! approval, and starts one run, once, before it expires; with a [`GrantScope`], only the run that the approver saw. A
//! standing decision never covers another operator, tool or session, or a higher risk. It stops applying when it
//! expires, its requester is removed or its approver loses the right to decide. The deadline index holds exactly the
//! grant approvals that are pending or standing.

mod approved_run;
mod connections;
mod decide;
mod grants;
mod pairings;
mod queries;
mod rollouts;
mod rules;
mod schedules;
mod store;
mod summary;
#[cfg(test)]
mod tests;

pub(crate) use approved_run::check_not_of_task;
pub use approved_run::{GrantScope, RunSize, run_of_approval, task_of_session};
pub use connections::PortAccess;
pub(crate) use connections::{
    covering_access, open_access, request_access, withdraw_access, withdraw_all_access,
};
pub(crate) use decide::{uphold, void};
pub(crate) use grants::{
    create as create_grant, end_session, operator_gone, revoke as revoke_grant, use_grant,
};
pub(crate) use pairings::{check_pairing, close_pairing, open_pairing};
pub use queries::{
    approval, approval_status, approvals, approvals_by_prefix, approvals_by_state, due_approvals, due_grants,
    grant, grant_of_run, grant_status, grants, grants_by_prefix, grants_by_state, next_due, policy, totals,
};
pub use rollouts::{RolloutScope, rollout_needs_approval};
pub(crate) use rollouts::{check_rollout_retry, on_rollout_end, on_rollout_stop, open_for_rollout};
pub(crate) use rules::apply;
pub use schedules::allows_schedule;
pub(crate) use schedules::{end_of_schedule, grant_for_schedule, open_for_schedule};
pub(crate) use store::{approval_due, grant_due, live_key, standing_key};
pub(crate) use summary::summary_of;
pub use summary::terms;

pub use crate::commands::approvals::{Action, Command};
use crate::ids::Id;
use crate::runs::StartRun;

/// The kind of request that an approval decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Subject {
    /// A pairing request.
    Pairing = 0,
    /// A grant.
    Grant = 1,
    /// A schedule of runs. The schedule stores the approval's id.
    Schedule = 2,
    /// A rollout above the policy's number of targets.
    Rollout = 3,
    /// Connections to ports of nodes, for a time.
    Connection = 4,
}

named!(Subject);

/// The risk level of a request, as stated by the requester.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Risk {
    /// Low risk.
    Low = 0,
    /// Medium risk.
    Medium = 1,
    /// High risk.
    High = 2,
    /// The highest risk level.
    Critical = 3,
}

named!(Risk);

/// The state of an approval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ApprovalState {
    /// Waiting for a person to decide.
    Pending = 0,
    /// An approver allowed the request.
    Allowed = 1,
    /// An approver denied the request.
    Denied = 2,
    /// Nobody decided in time.
    Expired = 3,
    /// The request was cancelled, or a decision that covers later requests was withdrawn.
    Withdrawn = 4,
}

named!(ApprovalState);

/// Which requests a decision covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Scope {
    /// Only this request.
    Once = 0,
    /// Later requests by the same operator for the same tool in the same session, until the decision expires.
    Session = 1,
    /// Later requests by the same operator for the same tool, until the decision expires.
    Timeboxed = 2,
}

named!(Scope);

/// The text and options shown to the approver.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Prompt {
    /// A one-line title.
    #[prost(string, tag = "1")]
    pub title: String,
    /// The risk level.
    #[prost(enumeration = "Risk", tag = "2")]
    pub risk: i32,
    /// A description of what will happen if the request is allowed.
    #[prost(string, tag = "3")]
    pub summary: String,
    /// The choices offered to the approver.
    #[prost(message, repeated, tag = "4")]
    pub options: Vec<PromptOption>,
}

/// A choice offered to the approver.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PromptOption {
    /// Short name, such as `allow-once`.
    #[prost(string, tag = "1")]
    pub id: String,
    /// The text shown to the approver.
    #[prost(string, tag = "2")]
    pub label: String,
    /// Whether this choice allows the request.
    #[prost(bool, tag = "3")]
    pub allow: bool,
    /// Which requests this choice covers.
    #[prost(enumeration = "Scope", tag = "4")]
    pub scope: i32,
}

/// A request that a person must allow or deny.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Approval {
    /// The approval's id. For a pairing, this equals the pairing request's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The kind of request.
    #[prost(enumeration = "Subject", tag = "2")]
    pub subject: i32,
    /// The id of the pairing request, grant or rollout.
    #[prost(message, required, tag = "3")]
    pub subject_id: Id,
    /// The text and options shown to the approver.
    #[prost(message, required, tag = "4")]
    pub prompt: Prompt,
    /// The approval's state.
    #[prost(enumeration = "ApprovalState", tag = "5")]
    pub state: i32,
    /// The requesting operator; for a pairing, the operator who minted the code.
    #[prost(string, tag = "6")]
    pub requested_by: String,
    /// When the approval was requested.
    #[prost(uint64, tag = "7")]
    pub requested_at: u64,
    /// The deadline for a decision (exclusive).
    #[prost(uint64, tag = "8")]
    pub expires_at: u64,
    /// The actor that decided the approval.
    #[prost(string, tag = "9")]
    pub decided_by: String,
    /// When the approval was decided; 0 if undecided.
    #[prost(uint64, tag = "10")]
    pub decided_at: u64,
    /// The reason for the decision.
    #[prost(string, tag = "11")]
    pub reason: String,
    /// Which requests the decision covers.
    #[prost(enumeration = "Scope", tag = "12")]
    pub scope: i32,
    /// When the decision stops covering later requests; 0 if it covers only this request.
    #[prost(uint64, tag = "13")]
    pub valid_until: u64,
    /// The session named in the request; may be empty.
    #[prost(string, tag = "14")]
    pub session: String,
    /// The requested tool; empty for a pairing.
    #[prost(string, tag = "15")]
    pub tool: String,
    /// The number of grants that depend on this approval.
    #[prost(uint64, tag = "16")]
    pub covered: u64,
    /// Whether this is a standing decision: allowed, and still covering further requests.
    #[prost(bool, tag = "17")]
    pub standing: bool,
    /// When the approval may be deleted, because grants cannot depend on it after that; 0 while pending.
    #[prost(uint64, tag = "18")]
    pub over_at: u64,
    /// The tool's secrets at the time of the request.
    #[prost(message, repeated, tag = "23")]
    pub secrets: Vec<crate::vault::Usage>,
    /// The scope of the requested run. If `None`, the summary in the prompt is the requester's own text.
    #[prost(message, optional, boxed, tag = "30")]
    pub binding: Option<Box<GrantScope>>,
    /// The requester's own text, if the summary was generated from the run.
    #[prost(string, tag = "31")]
    pub note: String,
    /// The rollout as its approver sees it.
    #[prost(message, optional, boxed, tag = "32")]
    pub rollout: Option<Box<RolloutScope>>,
    /// The connections as their approver sees them.
    #[prost(message, optional, boxed, tag = "33")]
    pub access: Option<Box<PortAccess>>,
    /// The API token with which the requester asked; empty for a person, and below feature level 7.
    #[prost(string, tag = "34")]
    pub requested_by_token: String,
    /// The API token with which the approver decided; empty for a person, and below feature level 7.
    #[prost(string, tag = "35")]
    pub decided_by_token: String,
    /// The operator who has taken the decision over from its approver, so that it outlives them; empty if none has.
    #[prost(string, tag = "36")]
    pub upheld_by: String,
    /// The teams that may see and decide the approval.
    #[prost(message, optional, tag = "70")]
    pub teams: Option<crate::teams::Teams>,
}

impl Approval {
    /// The digest of the run, rollout or connections that the approval is bound to.
    #[must_use]
    pub fn digest(&self) -> Option<crate::ids::Digest> {
        let of_run = self.binding.as_deref().map(GrantScope::digest);
        of_run
            .or_else(|| self.rollout.as_deref().map(RolloutScope::digest))
            .or_else(|| self.access.as_deref().map(PortAccess::digest))
    }
}

/// The state of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum GrantState {
    /// Waiting for its approval.
    Pending = 0,
    /// The run may be started.
    Active = 1,
    /// The run was started.
    Used = 2,
    /// The approval was denied.
    Denied = 3,
    /// The grant was revoked, or its operator was removed.
    Revoked = 4,
    /// The approval was not decided in time, or the run was not started in time.
    Expired = 5,
}

named!(GrantState);

/// Permission to start one run.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Grant {
    /// The grant's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The id of the permitted run.
    #[prost(message, required, tag = "2")]
    pub run_id: Id,
    /// The permitted tool.
    #[prost(string, tag = "3")]
    pub tool: String,
    /// The operator's session name; may be empty.
    #[prost(string, tag = "4")]
    pub session: String,
    /// The name of the requesting operator. Only this operator may use the grant.
    #[prost(string, tag = "5")]
    pub requested_by: String,
    /// The approval that the grant depends on.
    #[prost(message, required, tag = "6")]
    pub approval_id: Id,
    /// The grant's state.
    #[prost(enumeration = "GrantState", tag = "7")]
    pub state: i32,
    /// When the grant was requested.
    #[prost(uint64, tag = "8")]
    pub created_at: u64,
    /// When the grant expires (exclusive).
    #[prost(uint64, tag = "9")]
    pub expires_at: u64,
    /// The actor that denied, revoked or expired the grant.
    #[prost(string, tag = "10")]
    pub ended_by: String,
    /// The reason why the grant was denied, revoked or expired.
    #[prost(string, tag = "11")]
    pub reason: String,
    /// Whether the grant was allowed by an earlier decision that also covers later requests.
    #[prost(bool, tag = "12")]
    pub covered: bool,
    /// When the run was started, even if the grant was revoked later; 0 if unused.
    #[prost(uint64, tag = "13")]
    pub used_at: u64,
    /// When the grant was used, denied, revoked or expired; 0 while pending or active.
    #[prost(uint64, tag = "14")]
    pub ended_at: u64,
    /// The secrets that the run may use.
    #[prost(message, repeated, tag = "19")]
    pub secrets: Vec<crate::vault::Usage>,
    /// The only run that the grant may start. If `None`, the grant allows any parameters and network access.
    #[prost(message, optional, boxed, tag = "30")]
    pub binding: Option<Box<GrantScope>>,
}

/// The cluster-wide approval policy. Defaults apply until an admin sets it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Policy {
    /// The four-eyes rule: operators may not allow their own requests.
    #[prost(bool, tag = "1")]
    pub four_eyes: bool,
    /// How long a grant's approval waits for a decision, in milliseconds.
    #[prost(uint64, tag = "2")]
    pub timeout: u64,
    /// How long a decision may cover later requests, in milliseconds; 0 disables such standing decisions.
    #[prost(uint64, tag = "3")]
    pub max_timebox: u64,
    /// When the policy was set; 0 if never.
    #[prost(uint64, tag = "4")]
    pub set_at: u64,
    /// The actor that set the policy.
    #[prost(string, tag = "5")]
    pub set_by: String,
    /// Whether to reject grants that are not bound to a specific run. In [`SetPolicy`], `None` keeps the current
    /// setting, because older clients omit this field.
    #[prost(bool, optional, tag = "6")]
    pub forbid_unbound: Option<bool>,
    /// A rollout with more targets than this needs a second person's approval; `None` if no rollout does. In
    /// [`SetPolicy`], `None` keeps the current setting and a negative number removes it. Needs feature level 5.
    #[prost(int32, optional, tag = "7")]
    pub rollouts_above: Option<i32>,
    /// The ports to which a connection needs a second person's approval: their names with commas, or `all`. In
    /// [`SetPolicy`], `None` keeps the current setting and `off` removes it. Needs feature level 6.
    #[prost(string, optional, tag = "8")]
    pub connections: Option<String>,
}

/// Index entry that maps a run to its grant.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GrantOfRun {
    /// The grant's id.
    #[prost(message, required, tag = "1")]
    pub grant_id: Id,
}

/// Cluster-wide counters of approvals and grants.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// The number of pending approvals.
    #[prost(uint64, tag = "1")]
    pub pending: u64,
    /// The number of stored approvals.
    #[prost(uint64, tag = "2")]
    pub approvals: u64,
    /// The number of stored grants.
    #[prost(uint64, tag = "3")]
    pub grants: u64,
}

/// Requests a grant. If a standing decision covers it, the grant is active at once and expires no later than that
/// decision; otherwise it waits for its own approval. A run has one grant, which can be replaced only if it was never
/// used and is now unusable. Actor: operator. Reply: `GrantCreated`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CreateGrant {
    /// The grant's id.
    #[prost(message, required, tag = "1")]
    pub grant_id: Id,
    /// The run's id.
    #[prost(message, required, tag = "2")]
    pub run_id: Id,
    /// The tool to run.
    #[prost(string, tag = "3")]
    pub tool: String,
    /// The operator's session name; may be empty.
    #[prost(string, tag = "4")]
    pub session: String,
    /// The grant's lifetime in milliseconds, within which the run must start; 0 means `limits::GRANT_TTL`.
    #[prost(uint64, tag = "5")]
    pub ttl_ms: u64,
    /// The requester's note to the approver. It does not restrict the run.
    #[prost(string, tag = "6")]
    pub summary: String,
    /// The risk level shown to the approver.
    #[prost(enumeration = "Risk", tag = "7")]
    pub risk: i32,
    /// The id for the approval, if one is needed.
    #[prost(message, required, tag = "8")]
    pub approval_id: Id,
    /// The only run that the grant may start; its id and tool must match. `None` allows any. Needs feature level 5.
    #[prost(message, optional, boxed, tag = "9")]
    pub run: Option<Box<StartRun>>,
}

/// Revokes a pending, active or used grant. A started run continues unless `cancel_run` is set. Repeating the command
/// only cancels the run. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeGrant {
    /// The grant to revoke.
    #[prost(message, required, tag = "1")]
    pub grant_id: Id,
    /// The reason for the revocation.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// Also cancel the run that the grant started.
    #[prost(bool, tag = "3")]
    pub cancel_run: bool,
}

/// Allows or denies a grant's approval. Pairings have their own commands. Under the four-eyes rule, the requester may
/// deny but not allow. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Decide {
    /// The approval to decide.
    #[prost(message, required, tag = "1")]
    pub approval_id: Id,
    /// True to allow the request, false to deny it.
    #[prost(bool, tag = "2")]
    pub allow: bool,
    /// Which requests the decision covers.
    #[prost(enumeration = "Scope", tag = "3")]
    pub scope: i32,
    /// How long the decision covers later requests, in milliseconds; 0 means one hour.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// The reason for the decision.
    #[prost(string, tag = "5")]
    pub reason: String,
}

/// Expires the listed approvals, standing decisions and grants that are past their deadline, and ignores the rest.
/// Actor: system or a replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Expire {
    /// The approvals to expire, at most `limits::EXPIRE_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub approvals: Vec<Id>,
    /// The grants to expire, at most `limits::EXPIRE_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub grants: Vec<Id>,
}

/// Sets the approval policy. Pending approvals keep their deadlines. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetPolicy {
    /// The new policy. The state machine fills in `set_at` and `set_by`.
    #[prost(message, required, tag = "1")]
    pub policy: Policy,
}

/// Withdraws a grant's pending approval or a standing decision, and revokes the unused grants that depend on it. Actor:
/// operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Withdraw {
    /// The approval to withdraw.
    #[prost(message, required, tag = "1")]
    pub approval_id: Id,
    /// The reason for the withdrawal.
    #[prost(string, tag = "2")]
    pub reason: String,
}

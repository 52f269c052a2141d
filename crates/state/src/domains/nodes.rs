//! Nodes: each paired machine's capabilities and status ([`Node`]), and the replica that holds its [`Session`].
//!
//! Heartbeats stay in the memory of the connected replica, and trust is in `identity`. Invariants: a node has at most
//! one session; its epochs strictly increase, because an epoch is the log index of the attach; a session is closed by
//! the next attach, a detach that names its epoch, or revocation; the due index holds exactly the nodes whose status
//! will change with time.

mod cordon;
mod labelling;
mod losses;
mod machine_facts;
pub(crate) mod outages;
mod rules;
mod status;

pub use cordon::{Cordon, Cordoned, Uncordon};
pub(crate) use labelling::set_labels;
pub use labelling::{Label, has_labels, labels, merge_labels, operator_labels, selectable};
pub(crate) use losses::check_losses;
pub use losses::{Losses, is_selected_by};
pub(crate) use machine_facts::forget_facts;
pub use machine_facts::{Facts, ReportFacts, degraded, facts, reported_facts};
pub use outages::{Outages, with_outages};
pub(crate) use rules::{apply, close_session, count_ban, count_device};
pub(crate) use status::forget;
pub use status::{
    Condition, ConditionKind, NodeStatus, SessionCount, Truth, by_status, due, next_due, session_count,
};

use std::collections::BTreeMap;

pub use crate::commands::nodes::{Action, Command};
use crate::ids::Id;
pub use crate::inventory::ReportInventory;
use crate::read::Read;
pub use crate::schemas::ReportSchemas;
use crate::tables;

/// Whether a capability is safe to run twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Effect {
    /// Must not run twice. If it is unknown whether the dispatch ran, it finishes as `session_lost`.
    Once = 0,
    /// May be run again.
    Idempotent = 1,
}

named!(Effect);

/// Something that a node can be asked to do.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Capability {
    /// The capability's name, unique on its node and matching `[a-z0-9][a-z0-9._-]{0,62}`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Whether the capability is safe to run twice.
    #[prost(enumeration = "Effect", tag = "2")]
    pub effect: i32,
    /// How long the node lets one invocation run, in milliseconds; 0 means until the dispatch's deadline.
    #[prost(uint64, tag = "3")]
    pub timeout_ms: u64,
    /// The maximum number of concurrent invocations; 0 means only the node's limit applies.
    #[prost(uint32, tag = "4")]
    pub max_concurrency: u32,
    /// Whether a person at the machine must confirm each invocation.
    #[prost(bool, tag = "5")]
    pub local_mediation: bool,
    /// A human-readable description.
    #[prost(string, tag = "6")]
    pub description: String,
    /// The maximum number of waiting dispatches; 0 means only the node's limit applies.
    #[prost(uint32, tag = "7")]
    pub queue_limit: u32,
    /// The attempt limit of an idempotent capability. With 0, a dispatch is retried only if its session is lost.
    #[prost(uint32, tag = "8")]
    pub max_attempts: u32,
    /// The backoff before the second attempt, in milliseconds. Doubles with each attempt.
    #[prost(uint64, tag = "9")]
    pub backoff_ms: u64,
    /// The failures to retry; if empty, transient failures are retried.
    #[prost(string, repeated, tag = "10")]
    pub retry_on: Vec<String>,
    /// The files that a job takes and produces; `None` if there are none. Needs feature level 5.
    #[prost(message, optional, boxed, tag = "11")]
    pub files: Option<Box<crate::files::Declared>>,
}

/// One live authenticated connection of a node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Session {
    /// The log index of the `Attach` command that opened the session.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Replica that holds the connection.
    #[prost(uint64, tag = "2")]
    pub replica_id: u64,
    /// When the session was attached.
    #[prost(uint64, tag = "3")]
    pub attached_at: u64,
    /// The transport in use: `stream`, `quic` or `poll`.
    #[prost(string, tag = "4")]
    pub transport: String,
    /// Why the node is not using its preferred transport; empty if it is.
    #[prost(string, tag = "30")]
    pub fallback: String,
}

/// A member of the fleet.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Node {
    /// The device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// Operating system and architecture, `linux/x86_64`.
    #[prost(string, tag = "2")]
    pub platform: String,
    /// Version of the agent.
    #[prost(string, tag = "3")]
    pub agent_version: String,
    /// The node's capabilities, sorted by name.
    #[prost(message, repeated, tag = "4")]
    pub capabilities: Vec<Capability>,
    /// The labels that the node claims. [`labels`] returns the effective ones.
    #[prost(btree_map = "string, string", tag = "5")]
    pub labels: BTreeMap<String, String>,
    /// When the node first registered.
    #[prost(uint64, tag = "6")]
    pub registered_at: u64,
    /// Increases with each change of the node's registration, from 1.
    #[prost(uint64, tag = "7")]
    pub generation: u64,
    /// The live session, if there is one.
    #[prost(message, optional, tag = "8")]
    pub session: Option<Session>,
    /// The node's status.
    #[prost(enumeration = "NodeStatus", tag = "9")]
    pub status: i32,
    /// When the status last changed.
    #[prost(uint64, tag = "10")]
    pub status_since: u64,
    /// The reason for the current status.
    #[prost(string, tag = "11")]
    pub status_reason: String,
    /// Epoch of the newest session, live or ended; 0 when there was none.
    #[prost(uint64, tag = "12")]
    pub last_epoch: u64,
    /// How many milliseconds the node may be offline before its status becomes `Gone`. 0 uses the cluster's default,
    /// and `limits::NEVER` means no limit.
    #[prost(uint64, tag = "20")]
    pub lost_after: u64,
    /// The conditions that explain the status, one of each kind.
    #[prost(message, repeated, tag = "21")]
    pub conditions: Vec<Condition>,
    /// When the node was last seen, as recorded when its latest session closed; 0 if never or while connected.
    #[prost(uint64, tag = "22")]
    pub last_seen_at: u64,
    /// When the status will change unless the node attaches; 0 if it will not.
    #[prost(uint64, tag = "23")]
    pub due_at: u64,
    /// The maximum number of concurrent dispatches; 0 means `limits::BOUND_PER_DEVICE`.
    #[prost(uint32, tag = "35")]
    pub max_concurrency: u32,
    /// The maximum number of waiting dispatches; 0 means `limits::OPEN_PER_DEVICE`.
    #[prost(uint32, tag = "36")]
    pub queue_limit: u32,
    /// Set while the node is cordoned and gets no new work.
    #[prost(message, optional, boxed, tag = "40")]
    pub cordon: Option<Box<Cordoned>>,
}

impl Node {
    /// The capability with this name.
    #[must_use]
    pub fn capability(&self, name: &str) -> Option<&Capability> {
        self.capabilities
            .iter()
            .find(|capability| capability.name == name)
    }
}

/// Registers a node's platform, capabilities and labels. Idempotent. Actor: that node. Reply: `Registered`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Register {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// Operating system and architecture.
    #[prost(string, tag = "2")]
    pub platform: String,
    /// Version of the agent.
    #[prost(string, tag = "3")]
    pub agent_version: String,
    /// The capabilities that the node offers.
    #[prost(message, repeated, tag = "4")]
    pub capabilities: Vec<Capability>,
    /// User-defined labels.
    #[prost(btree_map = "string, string", tag = "5")]
    pub labels: BTreeMap<String, String>,
    /// How many milliseconds the node may be offline before its status becomes `Gone`. 0 uses the cluster's default,
    /// and `limits::NEVER` means no limit.
    #[prost(uint64, tag = "10")]
    pub lost_after: u64,
    /// The maximum number of concurrent dispatches; 0 means the highest allowed.
    #[prost(uint32, tag = "13")]
    pub max_concurrency: u32,
    /// The maximum number of waiting dispatches; 0 means the highest allowed.
    #[prost(uint32, tag = "14")]
    pub queue_limit: u32,
}

/// Opens a node's session, closes its previous one, and moves its open dispatches to the new session. Actor: that node.
/// Reply: `Attached`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Attach {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// Replica that holds the connection.
    #[prost(uint64, tag = "2")]
    pub replica_id: u64,
    /// The transport in use: `stream`, `quic` or `poll`.
    #[prost(string, tag = "3")]
    pub transport: String,
    /// Dispatches that the node has begun, or has finished without an accepted result.
    #[prost(message, repeated, tag = "4")]
    pub held: Vec<Id>,
    /// The attempt number of each dispatch in `held`, in the same order. Missing or 0 means the current attempt.
    #[prost(uint32, repeated, tag = "9")]
    pub held_attempts: Vec<u32>,
    /// Why the node is not using its preferred transport; empty if it is.
    #[prost(string, tag = "30")]
    pub fallback: String,
}

/// Closes a session if it is still the node's current one. The node's status becomes `Offline` if the node sent this
/// command, and `Suspect` otherwise. Actor: that node, its replica, or system. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Detach {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The session's epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The reason for closing: `disconnected`, `silent` or `draining`.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Closes up to `limit` sessions that a lost replica held. Actor: system or a replica. Reply: `Counted`; a count equal
/// to `limit` means that more may remain.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DetachReplica {
    /// The lost replica.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The maximum number of sessions to close, up to `limits::DETACH_BATCH`; 0 means that limit.
    #[prost(uint32, tag = "2")]
    pub limit: u32,
    /// Close only sessions up to this epoch, sparing nodes that have reconnected since; 0 closes all.
    #[prost(uint64, tag = "3")]
    pub up_to_epoch: u64,
    /// The reason for closing the sessions.
    #[prost(string, tag = "4")]
    pub reason: String,
    /// Milliseconds that the nodes have to reconnect before they become offline; 0 means `limits::SUSPECT_FOR`.
    #[prost(uint64, tag = "5")]
    pub suspect_for: u64,
    /// Milliseconds since the replica was last seen, which is also used as the last-seen time of its nodes.
    #[prost(uint64, tag = "6")]
    pub silent_for: u64,
}

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum How {
    /// The session broke without notice, so the node becomes suspect.
    Lost = 0,
    /// The node announced that it was leaving, so it becomes offline.
    Left = 1,
    /// The replica redirected the node to another replica. The node stays online if it reconnects in time.
    Moving = 2,
}

/// Describes the closing of one session.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SessionEnd {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The session's epoch; when the node has another session, nothing happens.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The reason for closing: `disconnected`, `silent` or `draining`.
    #[prost(string, tag = "3")]
    pub reason: String,
    /// How the session ended, which decides the node's next status.
    #[prost(enumeration = "How", tag = "4")]
    pub how: i32,
    /// Milliseconds since the node was last seen.
    #[prost(uint64, tag = "5")]
    pub silent_for: u64,
}

/// Closes a batch of one replica's sessions. Actor: that replica, or system. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DetachMany {
    /// The sessions to close, at most `limits::DETACH_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub ends: Vec<SessionEnd>,
    /// Milliseconds that the nodes have to reconnect before they become offline; 0 means `limits::SUSPECT_FOR`.
    #[prost(uint64, tag = "2")]
    pub suspect_for: u64,
    /// The default for how many milliseconds a node may be offline before its status becomes `Gone`. 0 means
    /// `limits::LOST_AFTER`, and `limits::NEVER` means no limit.
    #[prost(uint64, tag = "3")]
    pub lost_after: u64,
}

/// Advances the status of each listed node whose timer has expired (`Suspect` to `Offline`, `Offline` to `Gone`).
/// Actor: system or a replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lapse {
    /// The nodes to check, at most `limits::LAPSE_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub ids: Vec<Id>,
    /// The default time in milliseconds until an offline node becomes `Gone`, as in [`DetachMany::lost_after`].
    #[prost(uint64, tag = "2")]
    pub lost_after: u64,
}

/// The node with this device id.
#[must_use]
pub fn node(r: &dyn Read, device_id: Id) -> Option<Node> {
    tables::NODES.get(r, device_id)
}

/// Up to `limit` nodes in device id order, starting after `after`.
#[must_use]
pub fn nodes(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Node> {
    tables::NODES.page(r, (), after, limit)
}

/// The device ids of the nodes whose sessions this replica holds, starting after `after`.
#[must_use]
pub fn sessions_of(r: &dyn Read, replica_id: u64, after: Option<Id>, limit: usize) -> Vec<Id> {
    tables::SESSIONS_OF.ids(r, replica_id, after, limit)
}

/// Cluster-wide counters of nodes and devices.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// Registered nodes.
    #[prost(uint64, tag = "1")]
    pub nodes: u64,
    /// The number of online nodes.
    #[prost(uint64, tag = "2")]
    pub online: u64,
    /// Devices, revoked ones included.
    #[prost(uint64, tag = "3")]
    pub devices: u64,
    /// The number of nodes with the status `suspect`, which means that they just lost their session.
    #[prost(uint64, tag = "20")]
    pub suspect: u64,
    /// The number of nodes with the status `gone`.
    #[prost(uint64, tag = "21")]
    pub gone: u64,
    /// The number of removed devices that are still banned.
    #[prost(uint64, tag = "30")]
    pub bans: u64,
}

/// The counters of nodes and devices.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    tables::NODE_TOTALS.get(r, ()).unwrap_or_default()
}

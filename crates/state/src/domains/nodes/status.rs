//! A node's status ([`NodeStatus`]), the [`Condition`]s that explain it, and the indexes derived from both.
//!
//! Deadlines use the state machine's clock. Invariants: only [`turn`] changes a status, so indexes and counters stay
//! consistent with it; a condition's `since` changes only when its `truth` value does.

use super::{Node, node, totals};
use crate::ids::Id;
use crate::read::Read;
use crate::tables;
use crate::txn::Txn;

/// The connection status of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum NodeStatus {
    /// No session, and none is expected soon.
    Offline = 0,
    /// Has a session, or is being redirected from one replica to another.
    Online = 1,
    /// The session broke without notice; the node may reconnect at any moment.
    Suspect = 2,
    /// The node has been offline for longer than `lost_after`, so no work is queued for it.
    Gone = 3,
}

impl NodeStatus {
    /// All statuses.
    pub const ALL: [NodeStatus; 4] = [
        NodeStatus::Online,
        NodeStatus::Suspect,
        NodeStatus::Offline,
        NodeStatus::Gone,
    ];

    /// The status's stable name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Parses a status's name.
    #[must_use]
    pub fn parse(text: &str) -> Option<NodeStatus> {
        NodeStatus::ALL.into_iter().find(|status| status.as_str() == text)
    }
}

/// The type of a node condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
pub enum ConditionKind {
    /// The node has registered its platform and capabilities.
    Registered = 0,
    /// A replica holds a session with the node.
    Connected = 1,
    /// The node is sending heartbeats, as far as the cluster knows.
    Responsive = 2,
}

named!(ConditionKind);

/// Whether a condition holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
pub enum Truth {
    /// It is currently unknown whether the condition holds.
    Unknown = 0,
    /// The condition holds.
    True = 1,
    /// The condition does not hold.
    False = 2,
}

named!(Truth);

/// One observation that explains a node's status, like a Kubernetes condition.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Condition {
    /// The condition's type.
    #[prost(enumeration = "ConditionKind", tag = "1")]
    pub kind: i32,
    /// Whether the condition holds.
    #[prost(enumeration = "Truth", tag = "2")]
    pub truth: i32,
    /// The reason, as a stable machine-readable word.
    #[prost(string, tag = "3")]
    pub reason: String,
    /// A human-readable message; may be empty.
    #[prost(string, tag = "4")]
    pub message: String,
    /// When `truth` last changed.
    #[prost(uint64, tag = "5")]
    pub since: u64,
}

/// Up to `limit` nodes with this status, in device id order, starting after `after`.
#[must_use]
pub fn by_status(r: &dyn Read, status: NodeStatus, after: Option<Id>, limit: usize) -> Vec<Node> {
    let ids = tables::NODES_BY_STATUS.ids(r, status as u32, after, limit);
    ids.into_iter().filter_map(|id| node(r, id)).collect()
}

/// The number of sessions that this replica holds, according to the replicated state.
#[must_use]
pub fn session_count(r: &dyn Read, replica_id: u64) -> u64 {
    tables::SESSION_COUNTS
        .get(r, replica_id)
        .unwrap_or_default()
        .sessions
}

/// Up to `limit` nodes whose status change is due at `now`, earliest first.
#[must_use]
pub fn due(r: &dyn Read, now: u64, limit: usize) -> Vec<Id> {
    tables::NODES_DUE.due(r, now, limit)
}

/// The earliest time at which a node's status change is due, which is when the sweeper must run next.
#[must_use]
pub fn next_due(r: &dyn Read) -> Option<u64> {
    tables::NODES_DUE.next_due(r)
}

/// How many sessions one replica holds.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SessionCount {
    /// The number of sessions.
    #[prost(uint64, tag = "1")]
    pub sessions: u64,
}

/// Initialises a new node as offline and adds it to the indexes.
pub(super) fn insert(txn: &mut Txn<'_>, new: &mut Node) {
    new.set_status(NodeStatus::Offline);
    new.status_since = txn.now;
    new.status_reason = "registered".to_owned();
    let now = txn.now;
    say(new, now, ConditionKind::Registered, Truth::True, "registered", "");
    say(new, now, ConditionKind::Connected, Truth::False, "registered", "");
    say(
        new,
        now,
        ConditionKind::Responsive,
        Truth::Unknown,
        "registered",
        "",
    );
    txn.mark(&tables::NODES_BY_STATUS, (new.status as u32, new.device_id));
    let mut sums = totals(txn);
    sums.nodes += 1;
    txn.put(&tables::NODE_TOTALS, (), &sums);
}

/// Deletes the node of a revoked device, which has no session or waiting work.
pub(crate) fn forget(txn: &mut Txn<'_>, id: Id) {
    let Some(old) = node(txn, id) else { return };
    if old.due_at != 0 {
        txn.delete(&tables::NODES_DUE, (old.due_at, id));
    }
    txn.delete(&tables::NODES_BY_STATUS, (old.status as u32, id));
    count(txn, old.status(), NodeStatus::Offline);
    let mut sums = totals(txn);
    sums.nodes -= 1;
    txn.put(&tables::NODE_TOTALS, (), &sums);
    txn.delete(&tables::NODES, id);
    super::forget_facts(txn, id);
    crate::inventory::forget(txn, id);
    crate::failures::forget(txn, id);
    crate::schemas::retain(txn, id, &|_| false);
}

/// Changes a node's status and updates its indexes, counters and conditions. The status changes again at `due_at`,
/// unless that is 0. The caller must store the record.
pub(super) fn turn(txn: &mut Txn<'_>, node: &mut Node, to: NodeStatus, reason: &str, due_at: u64) {
    let (id, from) = (node.device_id, node.status());
    let due = |at: u64| (at != 0).then_some((at, id));
    txn.reindex(&tables::NODES_DUE, due(node.due_at), due(due_at));
    node.due_at = due_at;
    txn.reindex(
        &tables::NODES_BY_STATUS,
        Some((from as u32, id)),
        Some((to as u32, id)),
    );
    if from != to {
        count(txn, from, to);
        node.set_status(to);
        node.status_since = txn.now;
    }
    node.status_reason = reason.to_owned();
    judge(node, txn.now);
}

fn count(txn: &mut Txn<'_>, from: NodeStatus, to: NodeStatus) {
    let mut sums = totals(txn);
    for (status, step) in [(from, -1), (to, 1)] {
        let counter = match status {
            NodeStatus::Online => &mut sums.online,
            NodeStatus::Suspect => &mut sums.suspect,
            NodeStatus::Gone => &mut sums.gone,
            NodeStatus::Offline => continue,
        };
        *counter = counter.saturating_add_signed(step);
    }
    txn.put(&tables::NODE_TOTALS, (), &sums);
}

/// Derives the conditions from status, session and reason.
fn judge(node: &mut Node, now: u64) {
    let reason = node.status_reason.clone();
    let (connected, place) = match &node.session {
        Some(session) => (
            Truth::True,
            format!("replica {}, {}", session.replica_id, session.transport),
        ),
        None => (Truth::False, String::new()),
    };
    let (responsive, why) = match node.status() {
        NodeStatus::Online if node.session.is_some() => (Truth::True, "heartbeats"),
        NodeStatus::Online => (Truth::Unknown, "moving"),
        NodeStatus::Suspect => (Truth::Unknown, "session_ended"),
        NodeStatus::Offline => (Truth::False, "offline"),
        NodeStatus::Gone => (Truth::False, "gone"),
    };
    say(node, now, ConditionKind::Connected, connected, &reason, &place);
    say(node, now, ConditionKind::Responsive, responsive, why, "");
}

fn say(node: &mut Node, now: u64, kind: ConditionKind, truth: Truth, reason: &str, message: &str) {
    let known = node.conditions.iter().position(|known| known.kind() == kind);
    let since = known
        .map(|at| &node.conditions[at])
        .filter(|known| known.truth() == truth)
        .map_or(now, |known| known.since);
    let said = Condition {
        kind: kind as i32,
        truth: truth as i32,
        reason: reason.to_owned(),
        message: message.to_owned(),
        since,
    };
    match known {
        Some(at) => node.conditions[at] = said,
        None => node.conditions.push(said),
    }
}

/// Adds `step` to a replica's session count.
pub(super) fn count_session(txn: &mut Txn<'_>, replica_id: u64, step: i64) {
    let sessions = session_count(txn, replica_id).saturating_add_signed(step);
    if sessions == 0 {
        txn.delete(&tables::SESSION_COUNTS, replica_id);
    } else {
        txn.put(&tables::SESSION_COUNTS, replica_id, &SessionCount { sessions });
    }
}

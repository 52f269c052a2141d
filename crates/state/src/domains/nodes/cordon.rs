//! Cordoning of nodes. A cordoned node gets no new dispatches or leases, but keeps those that it has.
//!
//! Invariants: only an operator can lift a cordon, and registering or reconnecting does not; a worker is cordoned
//! exactly when its node is.

use super::{Node, node};
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{check, limits, runs, tables, workers};

/// The record of a cordon.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Cordoned {
    /// When the node was cordoned.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// The operator who cordoned the node, in the `Display` form of `Actor`.
    #[prost(string, tag = "2")]
    pub by: String,
    /// The reason for the cordon; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Stops a node from getting new work. An existing cordon is left unchanged. Actor: an operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cordon {
    /// The node to cordon.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The reason for the cordon; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Lifts the cordon of a node, if it has one. Actor: an operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Uncordon {
    /// The node to uncordon.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The reason for lifting the cordon; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

pub(super) fn cordon(txn: &mut Txn<'_>, command: &Cordon) -> Result<Reply, Reject> {
    let id = command.device_id;
    let mut found = target(txn, id, &command.reason)?;
    if found.cordon.is_none() {
        found.cordon = Some(Box::new(Cordoned {
            at: txn.now,
            by: txn.actor.to_string(),
            reason: command.reason.clone(),
        }));
        txn.put(&tables::NODES, id, &found);
        txn.emit("node.cordoned", id, [("reason", command.reason.clone())]);
        workers::on_cordon(txn, id, true);
    }
    Ok(Reply::done())
}

pub(super) fn uncordon(txn: &mut Txn<'_>, command: &Uncordon) -> Result<Reply, Reject> {
    let id = command.device_id;
    let mut found = target(txn, id, &command.reason)?;
    if found.cordon.take().is_some() {
        txn.put(&tables::NODES, id, &found);
        txn.emit("node.uncordoned", id, [("reason", command.reason.clone())]);
        workers::on_cordon(txn, id, false);
        runs::fill(txn, id);
    }
    Ok(Reply::done())
}

fn target(txn: &Txn<'_>, id: Id, reason: &str) -> Result<Node, Reject> {
    check::text("the reason", reason, limits::REASON_MAX)?;
    node(txn, id).ok_or_else(|| Reject::new(Code::NodeUnknown, [&id]))
}

//! The journal rows of byte streams: [`OpenStream`] and [`CloseStream`].
//!
//! The relaying replica has authorised the target. From feature level 6, [`ports`] keeps a record of each open stream,
//! and checks a stream to a node's port again.

use crate::ids::Id;
use crate::reject::Reject;
use crate::txn::Txn;
use crate::{check, limits, policy, ports};

/// Identifies a stream and its target.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Stream {
    /// The stream's id, which is the subject of its rows.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The node at the other end.
    #[prost(message, required, tag = "2")]
    pub device_id: Id,
    /// The run whose port is the target, if there is one.
    #[prost(message, optional, tag = "3")]
    pub run_id: Option<Id>,
    /// The node's port that is the target; empty for a run. Needs feature level 6.
    #[prost(string, tag = "4")]
    pub port: String,
    /// Whether the state has a record of the stream while it is open. Needs feature level 6.
    #[prost(bool, tag = "5")]
    pub has_record: bool,
    /// The unit whose log is the target, if there is one. Needs feature level 7.
    #[prost(string, tag = "6")]
    pub unit: String,
}

/// Records that an operator opens a stream. The replica relays no byte before this is committed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct OpenStream {
    /// The stream.
    #[prost(message, required, tag = "1")]
    pub stream: Stream,
    /// The replica that relays the bytes.
    #[prost(uint64, tag = "2")]
    pub replica_id: u64,
    /// The operator's address.
    #[prost(string, tag = "3")]
    pub source: String,
}

/// Records the end of a stream.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CloseStream {
    /// The stream.
    #[prost(message, required, tag = "1")]
    pub stream: Stream,
    /// The name of the operator who opened the stream.
    #[prost(string, tag = "2")]
    pub operator: String,
    /// The bytes relayed from the operator to the node.
    #[prost(uint64, tag = "3")]
    pub bytes_to_node: u64,
    /// The bytes relayed from the node to the operator.
    #[prost(uint64, tag = "4")]
    pub bytes_from_node: u64,
    /// How long the stream was open, in milliseconds.
    #[prost(uint64, tag = "5")]
    pub duration_ms: u64,
    /// One word that says why the stream ended.
    #[prost(string, tag = "6")]
    pub reason: String,
}

impl Stream {
    pub(crate) fn details(&self) -> [(&'static str, String); 4] {
        let run = self.run_id.map(|id| id.to_string());
        [
            ("device", self.device_id.to_string()),
            ("run", run.unwrap_or_default()),
            ("port", self.port.clone()),
            ("unit", self.unit.clone()),
        ]
    }
}

pub(super) fn open(txn: &mut Txn<'_>, command: &OpenStream) -> Result<(), Reject> {
    check::id("the stream id", command.stream.id)?;
    check::text("the source", &command.source, limits::NAME_MAX)?;
    check::text("the unit", &command.stream.unit, limits::NAME_MAX)?;
    let approval = ports::open(txn, command)?.map(|id| id.to_string());
    let [device, run, port, unit] = command.stream.details();
    let [token, role, ..] = policy::audit(txn, None);
    let replica = ("replica", command.replica_id.to_string());
    let detail = [
        device,
        run,
        port,
        unit,
        ("approval", approval.unwrap_or_default()),
        replica,
        ("source", command.source.clone()),
        token,
        role,
    ];
    txn.emit("stream.opened", command.stream.id, detail);
    Ok(())
}

pub(super) fn close(txn: &mut Txn<'_>, command: &CloseStream) -> Result<(), Reject> {
    check::id("the stream id", command.stream.id)?;
    check::filled("the operator", &command.operator, limits::NAME_MAX)?;
    check::filled("the reason", &command.reason, limits::NAME_MAX)?;
    // The leader has already recorded the end of a stream whose replica it has lost.
    if command.stream.has_record && ports::remove(txn, command.stream.id).is_none() {
        return Ok(());
    }
    let [device, run, port, unit] = command.stream.details();
    let detail = [
        device,
        run,
        port,
        unit,
        ("operator", command.operator.clone()),
        ("bytes_to_node", command.bytes_to_node.to_string()),
        ("bytes_from_node", command.bytes_from_node.to_string()),
        ("duration_ms", command.duration_ms.to_string()),
        ("reason", command.reason.clone()),
    ];
    txn.emit("stream.closed", command.stream.id, detail);
    Ok(())
}

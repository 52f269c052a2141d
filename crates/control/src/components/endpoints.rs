//! The list of replicas that nodes were told last.

use std::sync::Mutex;

use palyra_platform::Instant;

/// The last answer, and when it was made.
#[derive(Debug, Default)]
pub(crate) struct Told(pub(crate) Mutex<Option<(Instant, Vec<Endpoint>)>>);

/// Where a replica is reached from outside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The replica.
    pub replica_id: u64,
    /// gRPC for nodes and operators, `host:port`.
    pub node_addr: String,
    /// Enrolment, `host:port`.
    pub enrol_addr: String,
    /// QUIC for nodes, `host:port`; empty when it does not listen for it.
    pub quic_addr: String,
}

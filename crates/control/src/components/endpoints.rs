//! [`Endpoint`], the client-facing addresses of a replica, and the cached list of them.

use std::sync::Arc;

use palyra_platform::Instant;

use crate::base::sync::Mutex;

/// The last list of endpoints, and when it was built.
#[derive(Debug, Default)]
pub(crate) struct EndpointCache(pub(crate) Mutex<Option<(Instant, Arc<[Endpoint]>)>>);

/// The addresses at which clients reach a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The replica.
    pub replica_id: u64,
    /// gRPC for nodes and operators, `host:port`.
    pub node_addr: String,
    /// Enrolment, `host:port`.
    pub enrol_addr: String,
    /// QUIC for nodes, `host:port`. Empty if the replica does not serve QUIC.
    pub quic_addr: String,
    /// The public port or its load balancer, `host:port`. Empty if there is none.
    pub public_addr: String,
    /// Whether the replica is a standby or a spare, which serves no node.
    pub is_passive: bool,
}

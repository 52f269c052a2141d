//! Converts endpoints, trust bundles and certificate times, which several services share, to protobuf messages.

pub(crate) use palyra_control::convert::{chain, millis};
use palyra_control::{CertificateTimes, Endpoint};
use palyra_pki::TrustBundle;
use palyra_proto::node::v1 as node;
use palyra_proto::pairing::v1 as pairing;

pub(crate) fn node_endpoints(endpoints: Vec<Endpoint>) -> Vec<node::NodeEndpoint> {
    endpoints
        .into_iter()
        .map(|endpoint| node::NodeEndpoint {
            replica_id: endpoint.replica_id,
            node_addr: endpoint.node_addr,
            enrol_addr: endpoint.enrol_addr,
            quic_addr: endpoint.quic_addr,
            public_addr: endpoint.public_addr,
            passive: endpoint.is_passive,
        })
        .collect()
}

pub(crate) fn trust_bundle(trust: &TrustBundle, endpoints: Vec<Endpoint>) -> Option<pairing::TrustBundle> {
    Some(pairing::TrustBundle {
        cluster_id: trust.cluster_id().to_owned(),
        trust_domain: trust.trust_domain().to_string(),
        roots: trust.roots().iter().map(|root| root.to_vec().into()).collect(),
        endpoints: endpoints
            .into_iter()
            .map(|endpoint| pairing::Endpoint {
                replica_id: endpoint.replica_id,
                node_addr: endpoint.node_addr,
                enrol_addr: endpoint.enrol_addr,
                quic_addr: endpoint.quic_addr,
                public_addr: endpoint.public_addr,
            })
            .collect(),
    })
}

/// Converts a certificate's renewal and expiry times to their protobuf form.
pub(crate) fn certificate_times(times: CertificateTimes) -> node::CertificateTimes {
    let millis = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    node::CertificateTimes {
        renew_in_ms: millis(times.renew_in),
        expires_in_ms: millis(times.expires_in),
        life_ms: millis(times.life),
    }
}

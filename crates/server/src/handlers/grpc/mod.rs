//! The gRPC services. [`Gateway`] maps wire messages to calls on `palyra-control`, which makes all decisions.
//!
//! Each handler identifies the caller by the connection's certificate before it looks at the request. All errors are
//! converted by [`crate::base::status`].

mod encoded;
mod enrol;
mod join;
mod node;
mod operators;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use palyra_control::{Control, EnrolSource, Error, Refusal};
use palyra_pki::{PeerIdentity, Role as CertificateRole};
use palyra_proto::cluster::v1::join_service_server::JoinServiceServer;
use palyra_proto::node::v1::node_service_server::NodeServiceServer;
use palyra_proto::pairing::v1::enrol_service_server::EnrolServiceServer;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};
use tonic::{Request, Status};
use tonic_health::server::HealthReporter;

pub(crate) use encoded::Encoded;
pub(crate) use operators::call;

use crate::base::{convert, status};
use crate::handlers::nodeplane::NodePlane;
use crate::net::listener::Peer;

/// The maximum response size. It exceeds the request limit because a list page has up to 1,000 entries.
const ANSWER: usize = 16 << 20;

/// The state shared by all gRPC services. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Gateway {
    control: Control,
    nodes: NodePlane,
}

impl Gateway {
    /// Creates the gRPC gateway for a control plane.
    pub(crate) fn new(control: Control) -> Gateway {
        control.take_screenshots_with(crate::handlers::devtools::screenshot);
        control.serve_mcp_with(crate::handlers::mcp::serve);
        let nodes = NodePlane::new(control.clone());
        Gateway { control, nodes }
    }

    /// Builds the services for nodes and operators, and the reporter that sets the health service's status. `message`
    /// is the maximum request size in bytes.
    pub(crate) fn node_routes(&self, message: usize) -> anyhow::Result<(Routes, HealthReporter)> {
        let (reporter, health) = tonic_health::server::health_reporter();
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(palyra_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()?;
        let nodes = NodeServiceServer::new(self.clone())
            .max_decoding_message_size(message)
            .max_encoding_message_size(ANSWER);
        let routes = operators::routes(self.control.clone(), message)
            .add_service(nodes)
            .add_service(self.require_admission(health.max_decoding_message_size(message)))
            .add_service(self.require_admission(reflection.max_decoding_message_size(message)));
        Ok((routes, reporter))
    }

    /// The services of the enrolment listener.
    pub(crate) fn enrol_routes(&self) -> Routes {
        Routes::new(EnrolServiceServer::new(self.clone()).max_decoding_message_size(ENROL))
            .add_service(JoinServiceServer::new(self.clone()).max_decoding_message_size(ENROL))
    }

    /// Restricts a generic service, such as health or reflection, to known operators and nodes, so that it also rejects
    /// revoked certificates.
    fn require_admission<S>(&self, service: S) -> InterceptedService<S, impl Interceptor + Clone + use<S>> {
        let gateway = self.clone();
        InterceptedService::new(service, move |request: Request<()>| {
            let peer = identity(&request)?;
            let known = match peer.id.role() {
                CertificateRole::Operator => gateway.control.admit_operator_local(&peer),
                _ => gateway.control.admit_node(&peer),
            };
            known.map(|_| request).map_err(|error| gateway.fail(error))
        })
    }

    fn fail(&self, error: Error) -> Status {
        status::status(&error, self.control.replica_id())
    }

    fn enrol_source<T>(&self, request: &Request<T>) -> Result<EnrolSource, Status> {
        let peer = connection(request)?;
        let end_point = peer.end_point.ok_or_else(|| {
            self.fail(
                Refusal::Protocol {
                    cause: "enrolment calls must use the enrolment listener",
                }
                .into(),
            )
        })?;
        Ok(EnrolSource {
            connection: peer.id,
            address: peer.source.ip().to_string(),
            end_point,
        })
    }
}

/// The maximum enrolment request size. Unauthenticated clients send only a CSR, a proof and a few names.
const ENROL: usize = 64 * 1024;

/// The connection that a request came on.
fn connection<T>(request: &Request<T>) -> Result<Arc<Peer>, Status> {
    let found = request.extensions().get::<Arc<Peer>>();
    found
        .cloned()
        .ok_or_else(|| Status::internal("E1015: the request has no connection information"))
}

/// Returns the identity in the request's client certificate.
fn identity<T>(request: &Request<T>) -> Result<PeerIdentity, Status> {
    let peer = connection(request)?;
    peer.identity
        .clone()
        .ok_or_else(|| Status::unauthenticated("E1001: this call requires a client certificate"))
}

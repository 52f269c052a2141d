//! Calls every node and operator method with every kind of caller, to test that access depends only on the caller's
//! role and registration, not on the request.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use http::Request;
use palyra_pki::PeerIdentity;
use palyra_state::access::Role;
use palyra_state::rights::permissions;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::Gateway;
use crate::net::listener::Peer;
use crate::services::testing::{Fixture, removal};

/// The callers that may use a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum For {
    Nodes,
    Operators(Role),
}

const NODES: &[&str] = &[
    "palyra.egress.v1.ProxyService/FindProxies",
    "palyra.egress.v1.ProxyService/GetChallenge",
    "palyra.egress.v1.ProxyService/AttestProxy",
    "palyra.egress.v1.ProxyService/GetTerms",
    "palyra.egress.v1.ProxyService/GetInjections",
    "palyra.egress.v1.ProxyService/ReportRefusal",
    "palyra.node.v1.NodeService/Register",
    "palyra.node.v1.NodeService/Session",
    "palyra.node.v1.NodeService/Poll",
    "palyra.node.v1.NodeService/Report",
    "palyra.node.v1.NodeService/ReportFacts",
    "palyra.node.v1.NodeService/ReportSchemas",
    "palyra.node.v1.NodeService/ReportInventory",
    "palyra.node.v1.NodeService/GetSaveOrder",
    "palyra.node.v1.NodeService/Renew",
    "palyra.node.v1.NodeService/StreamEvents",
];
/// The standard gRPC health and reflection methods.
const OTHERS: &[&str] = &[
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/Watch",
    "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];

fn methods() -> Vec<(&'static str, For)> {
    let operators = palyra_control::calls::ALL
        .iter()
        .map(|(path, role)| (&path[1..], For::Operators(*role)));
    operators
        .chain(NODES.iter().map(|path| (*path, For::Nodes)))
        .collect()
}

/// Returns the methods declared in the `.proto` files, except those served on other listeners.
fn declared() -> BTreeSet<String> {
    let pool = prost_reflect::DescriptorPool::decode(palyra_proto::DESCRIPTORS).unwrap();
    let mut found = BTreeSet::new();
    for service in pool.services() {
        if ![
            "EnrolService",
            "JoinService",
            "LoginService",
            "Peer",
            "PipelineService",
        ]
        .contains(&service.name())
        {
            found.extend(
                service
                    .methods()
                    .map(|method| format!("{}/{}", service.full_name(), method.name())),
            );
        }
    }
    found
}

fn routes(fixture: &Fixture) -> Routes {
    let gateway = Gateway::new(fixture.control.clone());
    gateway.node_routes(1 << 20).unwrap().0
}

/// Calls a method with an empty message. Returns the error code, or an empty string on success.
async fn call(routes: &Routes, path: &str, who: &PeerIdentity) -> String {
    let peer = Arc::new(Peer {
        identity: Some(who.clone()),
        source: "192.0.2.1:1".parse().unwrap(),
        is_public: false,
        id: 1,
        guard: OnceLock::from(1),
        end_point: None,
        cancel: tokio_util::sync::CancellationToken::new(),
        large: Arc::new(tokio::sync::Semaphore::new(crate::net::inbound_limit::LARGE)),
    });
    let request = Request::post(format!("/{path}"))
        .header("content-type", "application/grpc")
        .extension(peer)
        .body(axum::body::Body::from(vec![0; 5]))
        .unwrap();
    let answer = routes.clone().oneshot(request);
    let answer = tokio::time::timeout(std::time::Duration::from_secs(20), answer);
    let answer = answer.await.unwrap().unwrap();
    let status = Status::from_header_map(answer.headers());
    let message = status
        .map(|status| status.message().to_owned())
        .unwrap_or_default();
    message.split(':').next().unwrap_or_default().to_owned()
}

#[test]
fn every_declared_grpc_method_has_an_access_rule() {
    let listed: BTreeSet<String> = methods().iter().map(|(path, _)| (*path).to_owned()).collect();
    assert_eq!(listed, declared());
}

#[tokio::test]
async fn each_grpc_method_rejects_callers_without_the_required_role() {
    let fixture = Fixture::new().await;
    let routes = routes(&fixture);
    let callers = [
        (fixture.operator("vera", "viewer").await, Role::Viewer),
        (fixture.operator("otto", "operator").await, Role::Operator),
        (fixture.admin.clone(), Role::Admin),
    ];
    for (path, who) in methods() {
        for (caller, role) in &callers {
            let code = call(&routes, path, caller).await;
            let refused = match who {
                For::Nodes => code == "E1001",
                For::Operators(needed) if *role < needed => code == "E0206",
                For::Operators(_) => {
                    let admitted = !matches!(code.as_str(), "E1001" | "E0206" | "E0303" | "E0304");
                    assert!(admitted, "{path} refuses {role:?} with {code}");
                    continue;
                }
            };
            assert!(refused, "{path} answers {role:?} with {code:?}");
        }
        let expected = if who == For::Nodes { "E0303" } else { "E1001" };
        let code = call(&routes, path, &fixture.unknown_node).await;
        assert_eq!(
            code, expected,
            "{path}, with a node's certificate that nobody recorded"
        );
    }
    for path in OTHERS {
        assert_eq!(call(&routes, path, &fixture.admin).await, "", "{path}");
        assert_eq!(
            call(&routes, path, &fixture.unknown_node).await,
            "E0303",
            "{path}"
        );
    }
}

#[tokio::test]
async fn removed_operator_is_rejected_by_every_method() {
    let fixture = Fixture::new().await;
    let routes = routes(&fixture);
    let gone = fixture.operator("gone", "admin").await;
    let admin = fixture
        .control
        .admit_operator(&fixture.admin, permissions::CONFIGURE)
        .unwrap();
    fixture
        .control
        .remove_operator(&admin, removal("gone"))
        .await
        .unwrap();
    let paths = methods().into_iter().map(|(path, _)| path);
    for path in paths.chain(OTHERS.iter().copied()) {
        let code = call(&routes, path, &gone).await;
        assert!(
            matches!(code.as_str(), "E0207" | "E0304" | "E1001"),
            "{path} answers {code:?}"
        );
    }
}

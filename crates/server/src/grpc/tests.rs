//! Calls every node and operator method with every kind of caller, to test that access depends only on the caller's
//! role and registration, not on the request.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use http::Request;
use palyra_control::{Control, ControlConfig, Keys, Limits, Timings, found};
use palyra_pki::ca::HostNames;
use palyra_pki::seal::Purpose;
use palyra_pki::tls::SharedIdentity;
use palyra_pki::{
    Authority, IssuedCert, Kek, KeyPair, PeerIdentity, Role as CertificateRole, Root, SpiffeId, TrustBundle,
    TrustDomain,
};
use palyra_proto::access::v1::{AddOperatorRequest, RemoveOperatorRequest};
use palyra_replica::testing::Bus;
use palyra_replica::{Replica, ReplicaConfig};
use palyra_state::access::Role;
use palyra_state::cluster::{Addresses, Genesis};
use palyra_state::identity::NewCertificate;
use palyra_state::{Actor, Envelope, Fingerprint, Id};
use palyra_storage::{Disk, Engine, MemEngine};
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::Gateway;
use crate::listener::Peer;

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
        if !["EnrolService", "JoinService", "LoginService", "Peer"].contains(&service.name()) {
            found.extend(
                service
                    .methods()
                    .map(|method| format!("{}/{}", service.full_name(), method.name())),
            );
        }
    }
    found
}

fn rng(out: &mut [u8]) {
    palyra_platform::fill_random(out);
}

fn csr() -> Vec<u8> {
    KeyPair::generate(&mut rng).unwrap().make_csr().unwrap()
}

pub(crate) fn addition(name: &str, role: &str, csr: Vec<u8>) -> AddOperatorRequest {
    AddOperatorRequest {
        name: name.to_owned(),
        role: role.to_owned(),
        csr: csr.into(),
        ..AddOperatorRequest::default()
    }
}

pub(crate) fn removal(name: &str) -> RemoveOperatorRequest {
    RemoveOperatorRequest {
        name: name.to_owned(),
        ..RemoveOperatorRequest::default()
    }
}

fn recorded(issued: &IssuedCert, authority: u64) -> NewCertificate {
    NewCertificate {
        der: issued.der.clone().into(),
        spki: Fingerprint::from_bytes(issued.spki_sha256),
        serial: issued.serial.as_bytes()[..16].to_vec().into(),
        not_before: issued.not_before_ms,
        not_after: issued.not_after_ms,
        authority,
        authority_number: 0,
    }
}

/// The gRPC services of a single-replica cluster, and test callers.
pub(crate) struct Fixture {
    pub(crate) control: Control,
    pub(crate) replica: Replica,
    routes: Routes,
    pub(crate) admin: PeerIdentity,
    /// The admin's certificate chain and key, for TLS clients.
    pub(crate) admin_identity: Arc<SharedIdentity>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) trust: TrustBundle,
    /// A node identity whose certificate the cluster's CA signed, but which is not registered.
    unknown_node: PeerIdentity,
    _bus: Arc<Bus>,
}

impl Fixture {
    pub(crate) async fn new() -> Fixture {
        Fixture::on(Arc::new(MemEngine::open(&Disk::new("r1")).unwrap())).await
    }

    pub(crate) async fn on(engine: Arc<dyn Engine>) -> Fixture {
        let cluster_id = Id::from_bytes(palyra_platform::new_ulid_bytes());
        let name = cluster_id.to_string();
        let domain = TrustDomain::for_cluster(&name).unwrap();
        let now = palyra_platform::wall_ms();
        let none = HostNames::default();
        let root = Root::create(&name, &domain, now, &mut rng).unwrap();
        let key = KeyPair::generate(&mut rng).unwrap();
        let signed = root
            .sign_authority(&key.make_csr().unwrap(), 1, now, &mut rng)
            .unwrap();
        let authority = Authority::new(signed.der.clone(), key).unwrap();
        let issue = |role, id: &str, csr: Vec<u8>| {
            let id = SpiffeId::new(domain.clone(), role, id).unwrap();
            authority
                .issue_from_csr(&csr, &id, 3_600_000, &none, now, &mut rng)
                .unwrap()
        };
        let admin_key = KeyPair::generate(&mut rng).unwrap();
        let operator = issue(CertificateRole::Operator, "root", admin_key.make_csr().unwrap());
        let node = issue(CertificateRole::Node, "01JD7ZB2C4D6E8F0G1H3J5K7M9", csr());
        let replica_id = SpiffeId::replica(domain.clone(), 1).unwrap();
        let replica = root
            .issue_from_csr(&csr(), &replica_id, 3_600_000, &none, now, &mut rng)
            .unwrap();
        let kek = Kek::generate(&mut rng);
        let sealed = kek
            .seal(Purpose::RootKey, name.as_bytes(), root.key().to_pkcs8(), &mut rng)
            .unwrap();
        let genesis = Genesis {
            cluster_id,
            trust_domain: domain.to_string(),
            root_cert_der: root.der().to_vec().into(),
            root_key_sealed: sealed.into(),
            replica_name: "r1".to_owned(),
            addresses: Addresses {
                peer: "127.0.0.1:7444".to_owned(),
                node: "127.0.0.1:7441".to_owned(),
                enrol: "127.0.0.1:7442".to_owned(),
                metrics: "127.0.0.1:7445".to_owned(),
                ..Addresses::default()
            },
            authority_cert_der: signed.der.into(),
            replica_certificate: recorded(&replica, 0),
            operator_name: "root".to_owned(),
            operator_certificate: recorded(&operator, 1),
        };
        let bus = Bus::new();
        let keys = Keys {
            authority: crate::startup::copy(&authority).unwrap(),
            kek,
        };
        let (control, replica) = start(&bus, engine, cluster_id, domain.clone(), keys, genesis).await;
        let chain = vec![operator.der.clone(), authority.der().to_vec()];
        Fixture {
            routes: Gateway::new(control.clone()).node_routes(1 << 20).unwrap().0,
            control,
            replica,
            admin: PeerIdentity::from_der(&operator.der).unwrap(),
            admin_identity: SharedIdentity::new(chain, &admin_key).unwrap(),
            authority: Arc::new(authority),
            trust: TrustBundle::new(&name, domain, vec![root.der().to_vec()]).unwrap(),
            unknown_node: PeerIdentity::from_der(&node.der).unwrap(),
            _bus: bus,
        }
    }

    pub(crate) async fn operator(&self, name: &str, role: &str) -> PeerIdentity {
        let admin = self.control.admit_operator(&self.admin, Role::Admin).unwrap();
        let added = self
            .control
            .add_operator(&admin, addition(name, role, csr()))
            .await
            .unwrap();
        PeerIdentity::from_der(&added.chain[0]).unwrap()
    }

    /// Calls a method with an empty message. Returns the error code, or an empty string on success.
    async fn call(&self, path: &str, who: &PeerIdentity) -> String {
        let peer = Arc::new(Peer {
            identity: Some(who.clone()),
            source: "192.0.2.1:1".parse().unwrap(),
            is_public: false,
            id: 1,
            guard: OnceLock::from(1),
            end_point: None,
            cancel: tokio_util::sync::CancellationToken::new(),
            large: Arc::new(tokio::sync::Semaphore::new(crate::inbound_limit::LARGE)),
        });
        let request = Request::post(format!("/{path}"))
            .header("content-type", "application/grpc")
            .extension(peer)
            .body(axum::body::Body::from(vec![0; 5]))
            .unwrap();
        let answer = self.routes.clone().oneshot(request);
        let answer = tokio::time::timeout(std::time::Duration::from_secs(20), answer);
        let answer = answer.await.unwrap().unwrap();
        let status = Status::from_header_map(answer.headers());
        let message = status
            .map(|status| status.message().to_owned())
            .unwrap_or_default();
        message.split(':').next().unwrap_or_default().to_owned()
    }
}

async fn start(
    bus: &Arc<Bus>,
    engine: Arc<dyn Engine>,
    cluster_id: Id,
    domain: TrustDomain,
    keys: Keys,
    genesis: Genesis,
) -> (Control, Replica) {
    let replica = Replica::open(ReplicaConfig::new(1, cluster_id), engine, bus.transport(1))
        .await
        .unwrap();
    let config = ControlConfig {
        replica_id: 1,
        cluster_id,
        trust_domain: domain,
        version: "test".to_owned(),
        timings: Timings::default(),
        limits: Limits::default(),
    };
    let control = Control::start(config, replica.clone(), keys);
    bus.attach(1, replica.peer_service());
    replica.start();
    let id = Id::from_bytes(palyra_platform::new_ulid_bytes());
    found(&replica, Envelope::new(id, Actor::System, genesis))
        .await
        .unwrap();
    // A replica rejects all callers until its first contact with a quorum.
    while control.check_fresh().is_err() {
        control.read(None).await.unwrap();
        tokio::task::yield_now().await;
    }
    (control, replica)
}

#[test]
fn every_declared_grpc_method_has_an_access_rule() {
    let listed: BTreeSet<String> = methods().iter().map(|(path, _)| (*path).to_owned()).collect();
    assert_eq!(listed, declared());
}

#[tokio::test]
async fn each_grpc_method_rejects_callers_without_the_required_role() {
    let fixture = Fixture::new().await;
    let callers = [
        (fixture.operator("vera", "viewer").await, Role::Viewer),
        (fixture.operator("otto", "operator").await, Role::Operator),
        (fixture.admin.clone(), Role::Admin),
    ];
    for (path, who) in methods() {
        for (caller, role) in &callers {
            let code = fixture.call(path, caller).await;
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
        let code = fixture.call(path, &fixture.unknown_node).await;
        assert_eq!(
            code, expected,
            "{path}, with a node's certificate that nobody recorded"
        );
    }
    for path in OTHERS {
        assert_eq!(fixture.call(path, &fixture.admin).await, "", "{path}");
        assert_eq!(fixture.call(path, &fixture.unknown_node).await, "E0303", "{path}");
    }
}

#[tokio::test]
async fn removed_operator_is_rejected_by_every_method() {
    let fixture = Fixture::new().await;
    let gone = fixture.operator("gone", "admin").await;
    let admin = fixture
        .control
        .admit_operator(&fixture.admin, Role::Admin)
        .unwrap();
    fixture
        .control
        .remove_operator(&admin, removal("gone"))
        .await
        .unwrap();
    let paths = methods().into_iter().map(|(path, _)| path);
    for path in paths.chain(OTHERS.iter().copied()) {
        let code = fixture.call(path, &gone).await;
        assert!(
            matches!(code.as_str(), "E0207" | "E0304" | "E1001"),
            "{path} answers {code:?}"
        );
    }
}

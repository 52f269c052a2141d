//! [`Fixture`] starts a single-replica cluster without sockets, for the unit tests of this layer and those above it.

use std::sync::Arc;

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
use palyra_state::cluster::{Addresses, Genesis};
use palyra_state::identity::NewCertificate;
use palyra_state::rights::permissions;
use palyra_state::{Actor, Envelope, Fingerprint, Id};
use palyra_storage::{Disk, Engine, MemEngine};

use crate::data_dir::key_store;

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

/// A single-replica cluster, and test callers.
pub(crate) struct Fixture {
    pub(crate) control: Control,
    pub(crate) replica: Replica,
    pub(crate) admin: PeerIdentity,
    /// The admin's certificate chain and key, for TLS clients.
    pub(crate) admin_identity: Arc<SharedIdentity>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) trust: TrustBundle,
    /// A node identity whose certificate the cluster's CA signed, but which is not registered.
    pub(crate) unknown_node: PeerIdentity,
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
            authority: key_store::copy(&authority).unwrap(),
            kek,
        };
        let (control, replica) = start(&bus, engine, cluster_id, domain.clone(), keys, genesis).await;
        let chain = vec![operator.der.clone(), authority.der().to_vec()];
        Fixture {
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
        let admin = self
            .control
            .admit_operator(&self.admin, permissions::CONFIGURE)
            .unwrap();
        let added = self
            .control
            .add_operator(&admin, addition(name, role, csr()))
            .await
            .unwrap();
        PeerIdentity::from_der(&added.chain[0]).unwrap()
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
        pinned_level: None,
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

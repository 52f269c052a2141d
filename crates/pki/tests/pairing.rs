//! Tests complete pairings without sockets, including man-in-the-middle attempts.
#![allow(clippy::unwrap_used, missing_docs)]

mod kit;

use kit::seeded;
use palyra_pki::ca::{HostNames, NODE_VALIDITY_MS};
use palyra_pki::chain::{Usage, verify_chain};
use palyra_pki::pin::{self, PinError, PinVerifier};
use palyra_pki::ticket::Secret;
use palyra_pki::transcript::{Opening, check_fetch_token, fetch_token_hash};
use palyra_pki::{
    Authority, Kek, KeyPair, Method, Pin, Purpose, Role, Root, SpiffeId, Ticket, Transcript, TrustBundle,
    TrustDomain, sha256,
};
use rustls_pki_types::CertificateDer;

const NOW: u64 = 1_795_262_400_000;
const CLUSTER: &str = "01JD7Z8QK3M5N7P9R1S3T5V7X9";
const CODE: &str = "01JD7ZA1B2C3D4E5F6G7H8J9K0";
const DEVICE: &str = "01JD7ZB2C4D6E8F0G1H3J5K7M9";

struct Cluster {
    authority: Authority,
    bundle: TrustBundle,
    domain: TrustDomain,
    kek: Kek,
}

fn cluster() -> Cluster {
    let mut rng = seeded(1);
    let domain = TrustDomain::for_cluster(CLUSTER).unwrap();
    let root = Root::create(CLUSTER, &domain, NOW, &mut rng).unwrap();
    let key = KeyPair::generate(&mut rng).unwrap();
    let issued = root
        .sign_authority(&key.make_csr().unwrap(), 1, NOW, &mut rng)
        .unwrap();
    Cluster {
        authority: Authority::new(issued.der, key).unwrap(),
        bundle: TrustBundle::new(CLUSTER, domain.clone(), vec![root.der().to_vec()]).unwrap(),
        domain,
        kek: Kek::generate(&mut rng),
    }
}

fn opening(method: Method, end_point: u8, csr: &[u8]) -> Opening<'static> {
    Opening {
        cluster_id: CLUSTER,
        method,
        code_id: CODE,
        node_id: DEVICE,
        server_end_point: [end_point; 32],
        csr_sha256: sha256(csr),
        node_nonce: [2; 32],
        server_nonce: [3; 32],
    }
}

/// One side's transcript and key after the exchange.
struct Side {
    transcript: Transcript,
    key: Vec<u8>,
}

/// Runs a PIN pairing. `seen` and `csrs` give the server certificate and signing request that each side sees.
fn pin_pairing(
    cluster: &Cluster,
    typed: &str,
    seen: (u8, u8),
    csrs: (&[u8], &[u8]),
) -> Result<(Side, Side), PinError> {
    let mut rng = seeded(2);
    let minted = pin::mint(&Pin::parse("48219034").unwrap(), CODE, &mut rng).unwrap();
    let stored = cluster
        .kek
        .seal(Purpose::PinVerifier, CODE.as_bytes(), minted.to_bytes(), &mut rng)
        .unwrap();
    let opened = cluster
        .kek
        .open(Purpose::PinVerifier, CODE.as_bytes(), &stored)
        .unwrap();
    let verifier = PinVerifier::from_bytes(&opened).unwrap();

    let typed = Pin::parse(typed).unwrap();
    let node = Transcript::new(&opening(Method::Pin, seen.0, csrs.0)).unwrap();
    let server = Transcript::new(&opening(Method::Pin, seen.1, csrs.1)).unwrap();
    let (client_state, ke1) = pin::client_begin(&typed, &mut rng)?;
    let (server_state, ke2) = pin::server_begin(&verifier, CODE, server.context(), &ke1, &mut rng)?;
    let (ke3, node_key) = pin::client_finish(client_state, &typed, node.context(), &ke2, &mut rng)?;
    let server_key = pin::server_finish(server_state, &ke3)?;
    let (node, server) = (node.with_messages(&ke1, &ke2), server.with_messages(&ke1, &ke2));
    Ok((
        Side {
            transcript: node,
            key: node_key.to_vec(),
        },
        Side {
            transcript: server,
            key: server_key.to_vec(),
        },
    ))
}

#[test]
fn pin_pairing_yields_valid_node_certificate() {
    let cluster = cluster();
    let mut rng = seeded(3);
    let key = KeyPair::generate(&mut rng).unwrap();
    let csr = key.make_csr().unwrap();
    let (node, server) = pin_pairing(&cluster, "4821 9034", (7, 7), (&csr, &csr)).unwrap();

    let proof = node.transcript.node_proof(&node.key);
    assert!(server.transcript.check_node_proof(&server.key, &proof));
    let answer = server
        .transcript
        .server_proof(&server.key, &cluster.bundle.digest());
    assert!(
        node.transcript
            .check_server_proof(&node.key, &cluster.bundle.digest(), &answer)
    );
    assert_eq!(node.transcript.sas(&node.key), server.transcript.sas(&server.key));
    let stored = fetch_token_hash(server.transcript.fetch_token(&server.key).as_slice());
    assert!(check_fetch_token(
        node.transcript.fetch_token(&node.key).as_slice(),
        &stored
    ));

    let id = SpiffeId::new(cluster.domain.clone(), Role::Node, DEVICE).unwrap();
    let names = HostNames::default();
    let issued = cluster
        .authority
        .issue_from_csr(&csr, &id, NODE_VALIDITY_MS, &names, NOW, &mut rng)
        .unwrap();
    assert_eq!(issued.spki_sha256, key.spki_sha256());
    let chain = [issued.der, cluster.authority.der().to_vec()].map(CertificateDer::from);
    let peer = verify_chain(&chain, &cluster.bundle, Usage::Client, &[Role::Node], NOW).unwrap();
    assert_eq!(peer.id, id);
}

#[test]
fn pake_fails_when_relayed_between_two_tls_connections() {
    let cluster = cluster();
    // The node sees the relay's certificate, the server its own; the PIN is right and the bytes are
    // untouched.
    let relayed = pin_pairing(&cluster, "48219034", (8, 7), (b"csr", b"csr"));
    assert_eq!(relayed.map(drop).unwrap_err(), PinError::WrongPin);
}

#[test]
fn pake_fails_when_signing_request_is_swapped() {
    let cluster = cluster();
    let swapped = pin_pairing(&cluster, "48219034", (7, 7), (b"the node's", b"somebody's"));
    assert_eq!(swapped.map(drop).unwrap_err(), PinError::WrongPin);
}

#[test]
fn node_detects_a_fake_server_that_guessed_the_wrong_pin() {
    let mut rng = seeded(4);
    let typed = Pin::parse("48219034").unwrap();
    let node = Transcript::new(&opening(Method::Pin, 8, b"csr")).unwrap();
    // A fake server must register a guessed PIN and respond from that verifier.
    let guess = pin::mint(&Pin::parse("00000000").unwrap(), CODE, &mut rng).unwrap();
    let (state, ke1) = pin::client_begin(&typed, &mut rng).unwrap();
    let (_, ke2) = pin::server_begin(&guess, CODE, node.context(), &ke1, &mut rng).unwrap();
    let finished = pin::client_finish(state, &typed, node.context(), &ke2, &mut rng);
    assert_eq!(finished.map(drop).unwrap_err(), PinError::WrongPin);
}

#[test]
fn ticket_proof_is_bound_to_connection_and_signing_request() {
    let cluster = cluster();
    let ticket = Ticket {
        cluster_id: CLUSTER.to_owned(),
        id: CODE.to_owned(),
        secret: Secret::generate(&mut seeded(5)),
        root_pin: palyra_pki::identity::spki_sha256(&cluster.bundle.roots()[0]).unwrap(),
        endpoints: vec!["127.0.0.1:7442".to_owned()],
    };
    let read = Ticket::parse(&ticket.to_text().unwrap()).unwrap();
    let (theirs, ours) = (ticket.key(), read.key());
    let at = |end_point, csr: &[u8]| Transcript::new(&opening(Method::Ticket, end_point, csr)).unwrap();
    let proof = at(7, b"csr").node_proof(ours.as_slice());
    assert!(at(7, b"csr").check_node_proof(theirs.as_slice(), &proof));
    assert!(
        !at(8, b"csr").check_node_proof(theirs.as_slice(), &proof),
        "relayed"
    );
    assert!(
        !at(7, b"another").check_node_proof(theirs.as_slice(), &proof),
        "another key"
    );
    let as_pin = Transcript::new(&opening(Method::Pin, 7, b"csr")).unwrap();
    assert!(
        !as_pin.check_node_proof(theirs.as_slice(), &proof),
        "another method"
    );
    let mut replayed = opening(Method::Ticket, 7, b"csr");
    replayed.server_nonce = [4; 32];
    let replayed = Transcript::new(&replayed).unwrap();
    assert!(
        !replayed.check_node_proof(theirs.as_slice(), &proof),
        "another connection's nonce"
    );
}

/// Key files stay in images for years. These values follow from section 9 of the protocol page, and never change.
#[test]
fn enrolment_key_text_and_proof_match_their_golden_values() {
    use palyra_pki::enrolment::{Exchange, KeyFile};
    let text = "palyra-ticket.AgAAABowMUFSWjNOREVLVFNWNFJSRkZRNjlHNUZBVgAAABowMUFSWjNOREVLVFNWNFJSRkZRNjlH\
                NUZBVgAAABAHBwcHBwcHBwcHBwcHBwcHAAAAIAkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJAAAAB3IxOjc0NDJ0ex9L";
    let file = KeyFile::parse(text).unwrap();
    assert_eq!(
        (file.to_text().unwrap().as_str(), file.server_pin),
        (text, [9; 32])
    );
    let exchange = Exchange {
        cluster_id: &file.cluster_id,
        key_id: &file.id,
        device_id: &file.id,
        device_name: "till",
        server_end_point: [1; 32],
        csr: b"csr",
        node_nonce: [2; 32],
    };
    let proof = "9780b7a53fe14cdf086f506c7fc3cf941c93622e917997feb9ef00db55b040b6";
    assert_eq!(hex::encode(file.prove(&exchange)), proof);
    assert_eq!(file.sas(&file.id, &[5; 32]), "571 246");
}

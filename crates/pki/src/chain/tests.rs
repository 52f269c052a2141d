//! Tests chain verification with one defect at a time: issuer, time, usage, name or role.

use super::*;
use crate::ca::{AUTHORITY_VALIDITY_MS, BACKDATE_MS, HostNames, NODE_VALIDITY_MS};
use crate::testing::{CLUSTER, Cluster, DEVICE, NOW, Seeded, cluster};
use crate::{Authority, KeyPair, SpiffeId};

fn leaf(cluster: &Cluster, id: &str) -> Vec<CertificateDer<'static>> {
    let mut rng = Seeded::new(77);
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let id = SpiffeId::parse(&format!("spiffe://{}/{id}", cluster.domain)).unwrap();
    let issued = cluster
        .authority
        .issue_from_csr(&csr, &id, NODE_VALIDITY_MS, &HostNames::default(), NOW, &mut rng)
        .unwrap();
    [
        issued.der,
        cluster.authority.der().to_vec(),
        cluster.root.der().to_vec(),
    ]
    .map(CertificateDer::from)
    .to_vec()
}

fn node() -> String {
    format!("node/{DEVICE}")
}

fn check(chain: &[CertificateDer<'_>], cluster: &Cluster, now: u64) -> Result<PeerIdentity, ChainError> {
    verify_chain(chain, &cluster.bundle, Usage::Client, &[Role::Node], now)
}

#[test]
fn certificate_chain_is_accepted_only_within_its_validity_period() {
    let cluster = cluster(1);
    let chain = leaf(&cluster, &node());
    assert_eq!(check(&chain, &cluster, NOW).unwrap().id.id(), DEVICE);
    assert!(
        check(&chain[..2], &cluster, NOW).is_ok(),
        "the root need not be presented"
    );
    let (first, last) = (NOW - BACKDATE_MS, NOW + NODE_VALIDITY_MS);
    assert!(check(&chain, &cluster, first).is_ok());
    assert!(check(&chain, &cluster, last).is_ok());
    let early = check(&chain, &cluster, first - 1000).unwrap_err();
    assert_eq!(
        early,
        ChainError::NotYetValid {
            not_before_ms: first,
            now_ms: first - 1000
        }
    );
    let late = check(&chain, &cluster, last + 1000).unwrap_err();
    assert_eq!(
        late,
        ChainError::Expired {
            not_after_ms: last,
            now_ms: last + 1000
        }
    );
}

#[test]
fn certificate_from_another_cluster_with_the_same_names_is_rejected() {
    let (ours, theirs) = (cluster(1), cluster(2));
    assert_eq!(ours.domain, theirs.domain);
    let refused = check(&leaf(&theirs, &node()), &ours, NOW).unwrap_err();
    let unknown = ChainError::UnknownIssuer {
        cluster_id: CLUSTER.to_owned(),
    };
    assert_eq!(refused, unknown);
    // The other cluster's leaf with our intermediate CA: the names match, but the signature does not.
    let mut mixed = leaf(&theirs, &node());
    mixed[1] = CertificateDer::from(ours.authority.der().to_vec());
    let refused = check(&mixed, &ours, NOW).unwrap_err();
    assert_eq!(refused, unknown);
    let lone = check(&leaf(&ours, &node())[..1], &ours, NOW).unwrap_err();
    assert_eq!(lone, unknown);
}

#[test]
fn certificate_chain_with_wrong_role_usage_or_length_is_rejected() {
    let cluster = cluster(1);
    let chain = leaf(&cluster, "operator/ann");
    let refused = verify_chain(
        &chain,
        &cluster.bundle,
        Usage::Client,
        &[Role::Node, Role::Worker],
        NOW,
    );
    let expected = "node or worker".to_owned();
    assert_eq!(
        refused.unwrap_err(),
        ChainError::WrongRole {
            found: Role::Operator,
            expected
        }
    );
    let refused = verify_chain(&chain, &cluster.bundle, Usage::Server, &[Role::Operator], NOW);
    assert_eq!(refused.unwrap_err(), ChainError::WrongUsage);
    assert_eq!(check(&[], &cluster, NOW).unwrap_err(), ChainError::Length(0));
    let long = [chain.clone(), chain.clone(), chain.clone()].concat();
    assert_eq!(check(&long, &cluster, NOW).unwrap_err(), ChainError::Length(9));
    let large = vec![CertificateDer::from(vec![0x30; MAX_CERTIFICATE + 1])];
    assert!(matches!(
        check(&large, &cluster, NOW),
        Err(ChainError::Identity(IdentityError::TooLarge(_)))
    ));
    let junk = vec![CertificateDer::from(b"junk".to_vec())];
    assert!(check(&junk, &cluster, NOW).is_err());
}

#[test]
fn intermediate_ca_cannot_issue_cas_or_act_as_leaf() {
    let mut rng = Seeded::new(5);
    let cluster = cluster(1);
    // Build a CA signed by an intermediate CA by hand, because this crate cannot issue one.
    let key = KeyPair::generate(&mut rng).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    params
        .distinguished_name
        .push(rcgen::DnType::OrganizationName, cluster.domain.as_str());
    let ours = CertificateDer::from(cluster.authority.der().to_vec());
    let ca_key: &KeyPair = cluster.authority.key();
    let issuer = rcgen::Issuer::from_ca_cert_der(&ours, ca_key).unwrap();
    let forged = params.signed_by(&key, &issuer).unwrap().der().to_vec();
    let rogue = Authority::new(forged, key).unwrap();
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let id = SpiffeId::new(cluster.domain.clone(), Role::Node, DEVICE).unwrap();
    let made = rogue
        .issue_from_csr(&csr, &id, 1000, &HostNames::default(), NOW, &mut rng)
        .unwrap();
    let chain = [made.der, rogue.der().to_vec(), ours.to_vec()].map(CertificateDer::from);
    assert!(check(&chain, &cluster, NOW).is_err());
    assert!(check(&[ours], &cluster, NOW).is_err(), "an authority is no leaf");
}

/// Signs a leaf with arbitrary names and usages, bypassing this crate's checks.
fn crafted(
    cluster: &Cluster,
    uris: &[&str],
    usages: &[rcgen::ExtendedKeyUsagePurpose],
) -> Vec<CertificateDer<'static>> {
    let mut params = rcgen::CertificateParams::default();
    params.extended_key_usages = usages.to_vec();
    let uri = |uri: &&str| {
        let text = format!("spiffe://{}/{uri}", cluster.domain);
        rcgen::SanType::URI(text.try_into().unwrap())
    };
    params.subject_alt_names = uris.iter().map(uri).collect();
    let ours = CertificateDer::from(cluster.authority.der().to_vec());
    let ca_key: &KeyPair = cluster.authority.key();
    let issuer = rcgen::Issuer::from_ca_cert_der(&ours, ca_key).unwrap();
    let key = KeyPair::generate(&mut Seeded::new(78)).unwrap();
    let leaf = params.signed_by(&key, &issuer).unwrap();
    vec![leaf.der().clone(), ours]
}

#[test]
fn leaf_certificate_needs_exactly_one_uri_name_and_the_right_key_usage() {
    use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    let cluster = cluster(1);
    let node = node();
    let at = |uris: &[&str], usages: &[_]| check(&crafted(&cluster, uris, usages), &cluster, NOW);
    assert!(at(&[&node], &[ClientAuth]).is_ok());
    for usages in [&[][..], &[ServerAuth], &[Any]] {
        assert_eq!(at(&[&node], usages), Err(ChainError::WrongUsage), "{usages:?}");
    }
    let names = |error| Err(ChainError::Identity(error));
    let two = [node.as_str(), "operator/ann"];
    assert_eq!(at(&two, &[ClientAuth]), names(IdentityError::ManyUriSans(2)));
    assert_eq!(
        at(&[&node, &node], &[ClientAuth]),
        names(IdentityError::ManyUriSans(2))
    );
    assert_eq!(at(&[], &[ClientAuth]), names(IdentityError::NoUriSan));
    assert!(matches!(
        at(&["root/1"], &[ClientAuth]),
        Err(ChainError::Identity(_))
    ));
    let server = crafted(&cluster, &["replica/1"], &[ClientAuth]);
    let served = verify_chain(&server, &cluster.bundle, Usage::Server, &[Role::Replica], NOW);
    assert_eq!(served, Err(ChainError::WrongUsage));
}

#[test]
fn chain_is_rejected_after_issuer_expires() {
    let cluster = cluster(1);
    let mut rng = Seeded::new(79);
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let id = SpiffeId::new(cluster.domain.clone(), Role::Node, DEVICE).unwrap();
    let end = cluster.authority.not_after_ms();
    let names = HostNames::default();
    let late = cluster
        .authority
        .issue_from_csr(&csr, &id, NODE_VALIDITY_MS, &names, end - 1000, &mut rng)
        .unwrap();
    let chain = [late.der, cluster.authority.der().to_vec()].map(CertificateDer::from);
    assert!(check(&chain, &cluster, end - 1000).is_ok());
    let refused = check(&chain, &cluster, end + 1000).unwrap_err();
    assert!(matches!(refused, ChainError::Expired { .. }), "{refused}");
}

#[test]
fn certificate_from_another_trust_domain_is_rejected() {
    let mut rng = Seeded::new(6);
    let cluster = cluster(1);
    let chain = leaf(&cluster, &node());
    let other = TrustDomain::new("other.internal").unwrap();
    let roots = vec![cluster.root.der().to_vec()];
    let bundle = TrustBundle::new(CLUSTER, other, roots).unwrap();
    let refused = verify_chain(&chain, &bundle, Usage::Client, &[Role::Node], NOW).unwrap_err();
    assert!(matches!(refused, ChainError::WrongDomain { .. }), "{refused}");
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let authority = cluster.root.sign_authority(&csr, 2, NOW, &mut rng).unwrap();
    assert_eq!(authority.not_after_ms, NOW + AUTHORITY_VALIDITY_MS);
}

#[test]
fn pinned_verification_accepts_only_pinned_root() {
    let (ours, theirs) = (cluster(1), cluster(2));
    let mut rng = Seeded::new(7);
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let id = SpiffeId::replica(ours.domain.clone(), 1).unwrap();
    let names = HostNames::from_hosts(["127.0.0.1"]);
    let issued = ours
        .root
        .issue_from_csr(&csr, &id, NODE_VALIDITY_MS, &names, NOW, &mut rng)
        .unwrap();
    let root = CertificateDer::from(ours.root.der().to_vec());
    let chain = [CertificateDer::from(issued.der), root.clone()];
    let (peer, found) = verify_pinned(&chain, &ours.root.pin(), CLUSTER, NOW).unwrap();
    assert_eq!((peer.id, found), (id, root));
    assert_eq!(
        verify_pinned(&chain, &theirs.root.pin(), CLUSTER, NOW),
        Err(ChainError::PinMismatch)
    );
    assert_eq!(
        verify_pinned(&chain[..1], &ours.root.pin(), CLUSTER, NOW),
        Err(ChainError::PinMismatch)
    );
    // Another cluster's leaf with our root appended to the chain.
    let mut stranger = leaf(&theirs, "replica/1");
    stranger[2] = chain[1].clone();
    assert!(verify_pinned(&stranger, &ours.root.pin(), CLUSTER, NOW).is_err());
    let node = leaf(&ours, &node());
    assert!(
        verify_pinned(&node, &ours.root.pin(), CLUSTER, NOW).is_err(),
        "a node is no server"
    );
}

#[test]
fn trust_bundle_requires_a_valid_list_of_root_cas() {
    let (ours, theirs) = (cluster(1), cluster(2));
    let roots = vec![ours.root.der().to_vec(), theirs.root.der().to_vec()];
    let both = TrustBundle::new(CLUSTER, ours.domain.clone(), roots).unwrap();
    assert_ne!(both.digest(), ours.bundle.digest());
    assert!(verify_chain(&leaf(&theirs, &node()), &both, Usage::Client, &[Role::Node], NOW).is_ok());
    let none = TrustBundle::new(CLUSTER, ours.domain.clone(), vec![]);
    assert!(matches!(none, Err(ChainError::Bundle(_))));
    let many = vec![ours.root.der().to_vec(); MAX_ROOTS + 1];
    assert!(matches!(
        TrustBundle::new(CLUSTER, ours.domain.clone(), many),
        Err(ChainError::Bundle(_))
    ));
    let no_authority = vec![leaf(&ours, &node())[0].to_vec()];
    let refused = TrustBundle::new(CLUSTER, ours.domain.clone(), no_authority);
    assert!(matches!(refused, Err(ChainError::Bundle(_))));
}

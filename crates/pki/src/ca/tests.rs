//! Tests certificate issuance: names come from the arguments, keys from the request, and expiry is capped.

use super::*;
use crate::testing::{CLUSTER, DEVICE, NOW, Seeded, cluster};
use crate::{PeerIdentity, TrustBundle};

fn node(domain: &TrustDomain) -> SpiffeId {
    SpiffeId::new(domain.clone(), Role::Node, DEVICE).unwrap()
}

#[test]
fn leaf_certificate_has_the_requested_identity_and_validity() {
    let mut rng = Seeded::new(9);
    let cluster = cluster(1);
    let key = KeyPair::generate(&mut rng).unwrap();
    let id = node(&cluster.domain);
    let issued = cluster
        .authority
        .issue_from_csr(
            &key.make_csr().unwrap(),
            &id,
            NODE_VALIDITY_MS,
            &HostNames::default(),
            NOW,
            &mut rng,
        )
        .unwrap();
    let peer = PeerIdentity::from_der(&issued.der).unwrap();
    assert_eq!(peer.id, id);
    assert_eq!(peer.spki_sha256, key.spki_sha256());
    assert_eq!(
        (issued.not_before_ms, issued.not_after_ms),
        (NOW - BACKDATE_MS, NOW + NODE_VALIDITY_MS)
    );
    assert_eq!(
        (peer.not_before_ms, peer.not_after_ms),
        (issued.not_before_ms, issued.not_after_ms)
    );
    assert_eq!(
        (&peer.serial, peer.fingerprint),
        (&issued.serial, issued.fingerprint)
    );
    assert_eq!(issued.serial.len(), 32);
    let parsed = parse_certificate(&issued.der).unwrap();
    let usage = parsed.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.client_auth && !usage.server_auth && !usage.any);
    assert!(!parsed.is_ca());
}

#[test]
fn only_public_key_is_taken_from_signing_request() {
    let mut rng = Seeded::new(10);
    let cluster = cluster(1);
    let key = KeyPair::generate(&mut rng).unwrap();
    let mut greedy = CertificateParams::default();
    greedy.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    greedy.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    greedy.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    greedy.subject_alt_names = vec![SanType::URI("spiffe://td/operator/root".try_into().unwrap())];
    greedy
        .distinguished_name
        .push(DnType::CommonName, "operator root");
    let csr = greedy.serialize_request(&key).unwrap();
    let id = node(&cluster.domain);
    let names = HostNames::default();
    let issued = cluster
        .authority
        .issue_from_csr(csr.der(), &id, 1000, &names, NOW, &mut rng)
        .unwrap();
    let parsed = parse_certificate(&issued.der).unwrap();
    assert_eq!(PeerIdentity::from_der(&issued.der).unwrap().id, id);
    assert!(!parsed.is_ca());
    assert!(!parsed.subject().to_string().contains("operator"));
    assert!(!parsed.extended_key_usage().unwrap().unwrap().value.server_auth);
}

#[test]
fn leaf_certificate_does_not_outlive_its_issuer() {
    let mut rng = Seeded::new(11);
    let cluster = cluster(1);
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let (id, names) = (node(&cluster.domain), HostNames::default());
    let end = cluster.authority.not_after_ms();
    assert_eq!(end, NOW + AUTHORITY_VALIDITY_MS);
    let late = cluster
        .authority
        .issue_from_csr(&csr, &id, DAY_MS, &names, end - 1000, &mut rng)
        .unwrap();
    assert_eq!(late.not_after_ms, end);
    let over = cluster
        .authority
        .issue_from_csr(&csr, &id, DAY_MS, &names, end, &mut rng)
        .unwrap_err();
    assert_eq!(
        over,
        CaError::IssuerExpired {
            not_after_ms: end,
            now_ms: end
        }
    );
    let never = cluster
        .authority
        .issue_from_csr(&csr, &id, u64::MAX, &names, NOW, &mut rng)
        .unwrap();
    assert_eq!(never.not_after_ms, end);
}

#[test]
fn ca_rejects_invalid_certificate_requests() {
    let mut rng = Seeded::new(12);
    let cluster = cluster(1);
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let stranger = SpiffeId::parse("spiffe://other.internal/operator/ann").unwrap();
    let none = HostNames::default();
    let refused = cluster
        .authority
        .issue_from_csr(&csr, &stranger, 1, &none, NOW, &mut rng)
        .unwrap_err();
    assert!(matches!(refused, CaError::OtherDomain { .. }), "{refused}");
    let listens = HostNames::from_hosts(["127.0.0.1"]);
    let id = node(&cluster.domain);
    let refused = cluster
        .authority
        .issue_from_csr(&csr, &id, 1, &listens, NOW, &mut rng)
        .unwrap_err();
    assert!(matches!(refused, CaError::Names(_)), "{refused}");
    let replica = SpiffeId::replica(cluster.domain.clone(), 1).unwrap();
    for bad in ["", "a b", "*.example.org", "x/y", &"h".repeat(254)] {
        let names = HostNames {
            dns: vec![bad.to_owned()],
            ips: vec![],
        };
        assert!(
            cluster
                .root
                .issue_from_csr(&csr, &replica, 1, &names, NOW, &mut rng)
                .is_err(),
            "{bad:?}"
        );
    }
    let many = HostNames {
        dns: vec!["a".to_owned(); MAX_NAMES + 1],
        ips: vec![],
    };
    assert!(
        cluster
            .root
            .issue_from_csr(&csr, &replica, 1, &many, NOW, &mut rng)
            .is_err()
    );
    let junk = cluster
        .authority
        .issue_from_csr(b"junk", &id, 1, &none, NOW, &mut rng)
        .unwrap_err();
    assert_eq!(junk, CaError::Key(KeyError::CsrMalformed));
}

#[test]
fn replica_certificate_lists_its_listen_hosts() {
    let names = HostNames::from_hosts([
        "0.0.0.0",
        "127.0.0.1",
        "[::1]",
        "r1.example.org",
        "localhost",
        "127.0.0.1",
    ]);
    assert_eq!(names.dns, ["localhost", "r1.example.org"]);
    assert_eq!(
        names.ips,
        ["127.0.0.1".parse::<IpAddr>().unwrap(), "::1".parse().unwrap()]
    );
    let mut rng = Seeded::new(13);
    let cluster = cluster(1);
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    let id = SpiffeId::replica(cluster.domain.clone(), 1).unwrap();
    let issued = cluster
        .root
        .issue_from_csr(&csr, &id, DAY_MS, &names, NOW, &mut rng)
        .unwrap();
    let parsed = parse_certificate(&issued.der).unwrap();
    let usage = parsed.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.client_auth && usage.server_auth);
    assert_eq!(
        parsed
            .subject_alternative_name()
            .unwrap()
            .unwrap()
            .value
            .general_names
            .len(),
        5
    );
}

#[test]
fn loading_a_ca_fails_for_a_wrong_key_or_a_non_ca_certificate() {
    let mut rng = Seeded::new(14);
    let cluster = cluster(1);
    let other = KeyPair::generate(&mut rng).unwrap();
    assert_eq!(
        Authority::new(cluster.authority.der().to_vec(), other).unwrap_err(),
        CaError::KeyMismatch
    );
    let key = KeyPair::generate(&mut rng).unwrap();
    let id = node(&cluster.domain);
    let csr = key.make_csr().unwrap();
    let names = HostNames::default();
    let leaf = cluster
        .authority
        .issue_from_csr(&csr, &id, DAY_MS, &names, NOW, &mut rng)
        .unwrap();
    assert_eq!(
        Authority::new(leaf.der, key).unwrap_err(),
        CaError::NotAnAuthority
    );
    let again = Root::open(
        cluster.root.der().to_vec(),
        KeyPair::from_pkcs8(cluster.root.key().to_pkcs8()).unwrap(),
    );
    assert_eq!(
        again.unwrap().pin(),
        crate::identity::spki_sha256(cluster.root.der()).unwrap()
    );
    assert!(Root::create(CLUSTER, &cluster.domain, u64::MAX, &mut rng).is_err());
}

#[test]
fn cross_signed_intermediate_ca_is_valid_under_both_root_cas() {
    use crate::chain::{Usage, verify_chain};
    use crate::credential::to_rustls;
    let cluster = cluster(1);
    let mut rng = Seeded::new(77);
    let next = Root::create_next("01JD7Z8QK3M5N7P9R1S3T5V7X9", 2, &cluster.domain, NOW, &mut rng).unwrap();
    let again = next
        .certify_authority(cluster.authority.der(), NOW, &mut rng)
        .unwrap();
    assert_eq!(again.spki_sha256, cluster.authority.key().spki_sha256());
    assert!(again.not_after_ms <= cluster.authority.not_after_ms());
    let key = KeyPair::generate(&mut rng).unwrap();
    let id = SpiffeId::new(cluster.domain.clone(), Role::Operator, "ann").unwrap();
    let none = HostNames::default();
    let leaf = cluster
        .authority
        .issue_from_csr(&key.make_csr().unwrap(), &id, 1000, &none, NOW, &mut rng)
        .unwrap();
    let old_root = cluster.bundle.clone();
    let roots = vec![next.der().to_vec()];
    let new_root = TrustBundle::new(old_root.cluster_id(), cluster.domain.clone(), roots).unwrap();
    let check = |chain: &[Vec<u8>], bundle: &TrustBundle| {
        verify_chain(&to_rustls(chain), bundle, Usage::Client, &[Role::Operator], NOW)
    };
    let old_chain = [leaf.der.clone(), cluster.authority.der().to_vec()];
    let both = [
        leaf.der.clone(),
        again.der.clone(),
        cluster.authority.der().to_vec(),
    ];
    check(&both, &old_root).unwrap();
    check(&both, &new_root).unwrap();
    check(&old_chain, &old_root).unwrap();
    check(&old_chain, &new_root).unwrap_err();
    // A verifier that has the cross-signed intermediate CA can complete an old chain.
    let knowing = new_root.clone().with_authorities(vec![again.der.clone()]);
    check(&old_chain, &knowing).unwrap();
    // A known intermediate CA is not trusted without its root.
    let stranger =
        Root::create_next("01JD7Z8QK3M5N7P9R1S3T5V7X9", 3, &cluster.domain, NOW, &mut rng).unwrap();
    let roots = vec![stranger.der().to_vec()];
    let other = TrustBundle::new(old_root.cluster_id(), cluster.domain.clone(), roots).unwrap();
    check(&both, &other.with_authorities(vec![again.der])).unwrap_err();
}

#[test]
fn signed_crl_verifies_and_lists_revoked_serials() {
    use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};
    let cluster = cluster(1);
    let crl = Crl {
        number: 0x80,
        this_update_ms: NOW,
        next_update_ms: NOW + 86_400_000,
        revoked: vec![Revoked {
            serial: vec![0x40, 1, 2],
            revoked_at_ms: NOW,
            reason: RevokedFor::PrivilegeWithdrawn,
        }],
    };
    let der = cluster.authority.sign_crl(&crl).unwrap();
    let (_, read) = CertificateRevocationList::from_der(&der).unwrap();
    let (_, authority) = X509Certificate::from_der(cluster.authority.der()).unwrap();
    read.verify_signature(authority.public_key()).unwrap();
    assert_eq!(read.crl_number().unwrap().to_string(), "128");
    assert_eq!(read.issuer(), authority.subject());
    let listed: Vec<Vec<u8>> = read
        .iter_revoked_certificates()
        .map(|one| one.raw_serial().to_vec())
        .collect();
    assert_eq!(listed, [vec![0x40, 1, 2]]);
    let empty = Crl {
        revoked: Vec::new(),
        ..crl
    };
    assert!(cluster.authority.sign_crl(&empty).is_ok());
}

/// Issues a leaf certificate for the operator `name`.
fn leaf(authority: &Authority, domain: &TrustDomain, name: &str, rng: &mut Seeded) -> IssuedCert {
    let csr = KeyPair::generate(rng).unwrap().make_csr().unwrap();
    let id = SpiffeId::new(domain.clone(), Role::Operator, name).unwrap();
    let none = HostNames::default();
    authority
        .issue_from_csr(&csr, &id, DAY_MS, &none, NOW, rng)
        .unwrap()
}

/// rustls uses the first CRL whose issuer name matches, so intermediate CAs need distinct names.
#[test]
fn rustls_finds_crl_of_each_intermediate_ca() {
    use rustls::server::WebPkiClientVerifier;
    use rustls::{CertificateError, Error, RootCertStore};
    use rustls_pki_types::UnixTime;
    let cluster = cluster(1);
    let mut rng = Seeded::new(78);
    let key = KeyPair::generate(&mut rng).unwrap();
    let csr = key.make_csr().unwrap();
    let second = cluster
        .root
        .sign_next_authority(&csr, 1, 2, NOW, &mut rng)
        .unwrap();
    let second = Authority::new(second.der, key).unwrap();
    let of = |authority: &Authority, name, rng: &mut Seeded| leaf(authority, &cluster.domain, name, rng);
    let good = [
        of(&cluster.authority, "ann", &mut rng),
        of(&second, "ben", &mut rng),
    ];
    let revoked = of(&second, "carl", &mut rng);

    let list = |revoked: Vec<Revoked>| Crl {
        number: 1,
        this_update_ms: NOW - BACKDATE_MS,
        next_update_ms: NOW + DAY_MS,
        revoked,
    };
    let named = Revoked {
        serial: hex::decode(&revoked.serial).unwrap(),
        revoked_at_ms: NOW,
        reason: RevokedFor::PrivilegeWithdrawn,
    };
    let lists = [
        cluster.authority.sign_crl(&list(Vec::new())).unwrap(),
        second.sign_crl(&list(vec![named])).unwrap(),
        cluster.root.sign_crl(&list(Vec::new())).unwrap(),
    ];
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from(cluster.root.der().to_vec()))
        .unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
        .with_crls(lists.map(Into::into))
        .build()
        .unwrap();
    let check = |leaf: &IssuedCert, authority: &Authority| {
        let leaf = CertificateDer::from(leaf.der.as_slice());
        let issuer = CertificateDer::from(authority.der());
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_millis(NOW));
        verifier.verify_client_cert(&leaf, &[issuer], now)
    };
    check(&good[0], &cluster.authority).unwrap();
    check(&good[1], &second).unwrap();
    assert_eq!(
        check(&revoked, &second).unwrap_err(),
        Error::InvalidCertificate(CertificateError::Revoked)
    );
}

#[test]
fn intermediate_ca_keeps_its_subject_and_key_when_signed_again() {
    let cluster = cluster(1);
    let mut rng = Seeded::new(79);
    let key = KeyPair::generate(&mut rng).unwrap();
    let csr = key.make_csr().unwrap();
    let sign = |number, rng: &mut Seeded| cluster.root.sign_next_authority(&csr, 1, number, NOW, rng);
    let third = sign(3, &mut rng).unwrap();
    let late = third.not_after_ms + DAY_MS;
    let name = |der: &[u8]| parse_certificate(der).unwrap().subject().to_string();
    let again = cluster
        .root
        .certify_authority(&third.der, NOW + DAY_MS, &mut rng)
        .unwrap();
    let extended = cluster.root.extend_authority(&third.der, late, &mut rng).unwrap();
    assert_eq!(
        (again.not_after_ms, extended.not_after_ms),
        (third.not_after_ms, late + AUTHORITY_VALIDITY_MS)
    );
    for other in [&again, &extended] {
        assert_eq!(other.spki_sha256, third.spki_sha256);
        assert_eq!(name(&other.der), name(&third.der));
    }
    assert_ne!(name(&third.der), name(&sign(2, &mut rng).unwrap().der));
    assert_ne!(name(&third.der), name(cluster.authority.der()));
    let leaf = leaf(&cluster.authority, &cluster.domain, "ann", &mut rng);
    let refused = cluster.root.certify_authority(&leaf.der, NOW, &mut rng);
    assert_eq!(refused.unwrap_err(), CaError::NotAnAuthority);
}

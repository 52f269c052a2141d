//! Tests certificate renewal against a fake replica with its own CA.

use std::sync::{Arc, Mutex};

use palyra_client::fill_random;
use palyra_pki::ca::HostNames;
use palyra_pki::{Authority, Root, SpiffeId, TrustBundle, TrustDomain};
use tonic::transport::Endpoint;

use super::*;
use crate::identity::fake::Replica;

const DEVICE: &str = "01JD7ZA1B2C3D4E5F6G7H8J9K0";
const CLUSTER: &str = "01JD7ZA1B2C3D4E5F6G7H8J9K1";
const LIFE_MS: u64 = 3_600_000;

struct Issuer {
    root: Root,
    authority: Authority,
    domain: TrustDomain,
}

impl Issuer {
    fn new() -> Arc<Self> {
        let domain = TrustDomain::for_cluster(CLUSTER).unwrap();
        let root = Root::create(CLUSTER, &domain, wall_ms(), &mut fill_random).unwrap();
        let key = KeyPair::generate(&mut fill_random).unwrap();
        let csr = key.make_csr().unwrap();
        let signed = root.sign_authority(&csr, 1, wall_ms(), &mut fill_random).unwrap();
        Arc::new(Self {
            root,
            authority: Authority::new(signed.der, key).unwrap(),
            domain,
        })
    }

    fn chain(&self, device: &str, csr: &[u8], now_ms: u64) -> Vec<Vec<u8>> {
        let id = SpiffeId::new(self.domain.clone(), Role::Node, device).unwrap();
        let names = HostNames::default();
        let leaf = self
            .authority
            .issue_from_csr(csr, &id, LIFE_MS, &names, now_ms, &mut fill_random);
        vec![leaf.unwrap().der, self.authority.der().to_vec()]
    }

    fn credential(&self, now_ms: u64) -> Credential {
        let key = KeyPair::generate(&mut fill_random).unwrap();
        let roots = vec![self.root.der().to_vec()];
        let trust = TrustBundle::new(CLUSTER, self.domain.clone(), roots).unwrap();
        let chain = self.chain(DEVICE, &key.make_csr().unwrap(), now_ms);
        Credential::new(&trust, vec!["127.0.0.1:1".to_owned()], &chain, &key).unwrap()
    }
}

/// The counter and key of each renewal request, in order.
type Asked = Arc<Mutex<Vec<(u64, [u8; 32])>>>;

async fn connection(issuer: &Arc<Issuer>, device: &'static str) -> Connection {
    losing(issuer, device, 0).await.0
}

/// Starts a replica that drops its first `lost` responses. Returns a connection and the recorded requests.
async fn losing(issuer: &Arc<Issuer>, device: &'static str, lost: usize) -> (Connection, Asked) {
    let (asked, replica) = (Asked::default(), Replica::start().await);
    let (issuer, log) = (Arc::clone(issuer), Arc::clone(&asked));
    replica.notes.lock().unwrap().renew = Some(Box::new(move |request: wire::RenewRequest| {
        assert_eq!(request.device_id, DEVICE);
        let key = palyra_pki::keys::check_csr(&request.csr).unwrap().spki_sha256;
        let mut log = log.lock().unwrap();
        log.push((request.counter, key));
        let chain = issuer.chain(device, &request.csr, wall_ms());
        (log.len() > lost).then(|| wire::RenewResponse {
            chain: chain.into_iter().map(Into::into).collect(),
            counter: request.counter,
            ..Default::default()
        })
    }));
    let endpoint = Endpoint::from_shared(format!("http://{}", replica.known(1).node_addr)).unwrap();
    (Connection::Grpc(endpoint.connect().await.unwrap()), asked)
}

fn paired(issuer: &Issuer, dir: &tempfile::TempDir, now_ms: u64) -> (DataDir, TlsCredentials) {
    let data = DataDir::create(&dir.path().join("home")).unwrap();
    data.set_credential(&issuer.credential(now_ms), false).unwrap();
    let credentials = TlsCredentials::open(&data).unwrap();
    (data, credentials)
}

#[tokio::test]
async fn renewed_certificate_replaces_old_one_after_first_session() {
    let (issuer, dir) = (Issuer::new(), tempfile::tempdir().unwrap());
    // Three quarters of the certificate's lifetime have passed.
    let (data, mut credentials) = paired(&issuer, &dir, wall_ms() - LIFE_MS * 3 / 4);
    assert!(credentials.renew_due());
    let old = credentials.describe();
    let outcome = credentials.renew(connection(&issuer, DEVICE).await).await;
    assert!(!credentials.renew_due(), "one renewal at a time");
    assert!(credentials.renewed(outcome), "connect anew with it");
    let new = credentials.describe();
    assert!(new.0 != old.0 && new.1 > old.1);
    let stored = data.credential().unwrap().unwrap().identity().unwrap();
    assert_eq!(
        hex::encode(stored.fingerprint),
        old.0,
        "the old one is in place until the new one was served"
    );
    assert_eq!(
        TlsCredentials::open(&data).unwrap().describe(),
        new,
        "a restart goes on with the new one"
    );
    credentials.served().unwrap();
    let stored = data.credential().unwrap().unwrap().identity().unwrap();
    assert_eq!(hex::encode(stored.fingerprint), new.0);
    assert!(
        data.next_credential().unwrap().is_none() && !credentials.refused(),
        "nothing to fall back on"
    );
}

#[tokio::test]
async fn rejected_renewed_certificate_falls_back_to_old_one() {
    let (issuer, dir) = (Issuer::new(), tempfile::tempdir().unwrap());
    let (data, mut credentials) = paired(&issuer, &dir, wall_ms());
    assert!(!credentials.renew_due(), "it is fresh");
    let old = credentials.describe();
    let outcome = credentials.renew(connection(&issuer, DEVICE).await).await;
    assert!(credentials.renewed(outcome));
    assert!(credentials.refused(), "the old one is there to fall back on");
    assert_eq!(credentials.describe(), old);
    // The rejected certificate stays on disk, because recovery needs its key if the cluster considers it current.
    assert!(data.next_credential().unwrap().is_some());
    assert!(!credentials.refused(), "there is no third");
    credentials.served().unwrap();
    assert_eq!(credentials.describe(), old);
    assert!(
        data.next_credential().unwrap().is_none(),
        "the cluster has let the old one in"
    );
}

#[tokio::test]
async fn certificate_renewal_is_retried_unchanged_after_a_lost_response() {
    let (issuer, dir) = (Issuer::new(), tempfile::tempdir().unwrap());
    let (data, mut credentials) = paired(&issuer, &dir, wall_ms());
    let (connection, asked) = losing(&issuer, DEVICE, 2).await;
    let outcome = credentials.renew(connection.clone()).await;
    assert!(!credentials.renewed(outcome) && !credentials.health().problem.is_empty());
    // Simulate a restart.
    let mut credentials = TlsCredentials::open(&data).unwrap();
    let outcome = credentials.renew(connection.clone()).await;
    assert!(!credentials.renewed(outcome));
    let outcome = credentials.renew(connection.clone()).await;
    assert!(credentials.renewed(outcome));
    assert_eq!(
        (
            credentials.health().counter,
            credentials.health().problem.as_str()
        ),
        (1, "")
    );
    credentials.served().unwrap();
    let outcome = credentials.renew(connection).await;
    assert!(credentials.renewed(outcome));
    let asked = asked.lock().unwrap();
    assert!(
        asked[0] == asked[1] && asked[1] == asked[2],
        "one key, one counter"
    );
    assert_eq!((asked[0].0, asked[3].0), (1, 2));
    assert_ne!(asked[3].1, asked[2].1, "the next one has a key of its own");
}

#[tokio::test]
async fn renewed_credential_survives_crash_before_first_use() {
    let (issuer, dir) = (Issuer::new(), tempfile::tempdir().unwrap());
    let (data, mut credentials) = paired(&issuer, &dir, wall_ms());
    let (connection, asked) = losing(&issuer, DEVICE, 0).await;
    let before = std::fs::read(data.dir().join("identity/credential.json")).unwrap();
    credentials.renew(connection.clone()).await.unwrap();
    drop(credentials);
    // Restart after the credential was stored but before it was used.
    let mut credentials = TlsCredentials::open(&data).unwrap();
    let next = credentials.describe();
    assert_eq!(
        before,
        std::fs::read(data.dir().join("identity/credential.json")).unwrap()
    );
    credentials.served().unwrap();
    assert_eq!(credentials.describe(), next);
    let outcome = credentials.renew(connection).await;
    assert!(credentials.renewed(outcome));
    let counters: Vec<u64> = asked
        .lock()
        .unwrap()
        .iter()
        .map(|(counter, _)| *counter)
        .collect();
    assert_eq!(counters, [1, 2]);
}

#[tokio::test]
async fn node_keeps_its_old_certificate_if_the_renewal_cannot_be_saved() {
    let (issuer, dir) = (Issuer::new(), tempfile::tempdir().unwrap());
    let (data, mut credentials) = paired(&issuer, &dir, wall_ms());
    let (connection, asked) = losing(&issuer, DEVICE, 0).await;
    let old = credentials.describe();
    // A directory in the way makes the write fail, even for root.
    let blocked = data.dir().join("identity/renewal.json.tmp");
    std::fs::create_dir(&blocked).unwrap();
    let outcome = credentials.renew(connection.clone()).await;
    assert_eq!(outcome.as_ref().unwrap_err().code, "N0001");
    assert!(!credentials.renewed(outcome));
    assert!(asked.lock().unwrap().is_empty(), "its key would be lost");
    assert_eq!(credentials.describe(), old);
    std::fs::remove_dir(&blocked).unwrap();
    // The key is saved but the certificate is not. Repeating the same request fetches it later.
    let blocked = data.dir().join("identity/next.json.tmp");
    std::fs::create_dir(&blocked).unwrap();
    let outcome = credentials.renew(connection.clone()).await;
    assert!(!credentials.renewed(outcome));
    std::fs::remove_dir(&blocked).unwrap();
    let outcome = credentials.renew(connection).await;
    assert!(credentials.renewed(outcome));
    let asked = asked.lock().unwrap();
    assert!(asked.len() == 2 && asked[0] == asked[1]);
}

#[tokio::test]
async fn renewed_certificate_for_another_device_or_cluster_is_rejected() {
    let (issuer, dir) = (Issuer::new(), tempfile::tempdir().unwrap());
    let (data, mut credentials) = paired(&issuer, &dir, wall_ms());
    let before = credentials.describe();
    for (other, device) in [(Arc::clone(&issuer), CLUSTER), (Issuer::new(), DEVICE)] {
        let outcome = credentials.renew(connection(&other, device).await).await;
        assert_eq!(outcome.as_ref().unwrap_err().code, "N0504");
        assert!(!credentials.renewed(outcome));
    }
    assert_eq!(credentials.describe(), before);
    assert!(data.next_credential().unwrap().is_none());
}

#[test]
fn new_trust_bundle_is_saved_in_both_current_and_renewed_credentials() {
    let issuer = Issuer::new();
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::create(dir.path()).unwrap();
    data.set_credential(&issuer.credential(wall_ms()), false).unwrap();
    let next = Root::create_next(CLUSTER, 2, &issuer.domain, wall_ms(), &mut fill_random).unwrap();
    let both = vec![issuer.root.der().to_vec(), next.der().to_vec()];
    let mut credentials = TlsCredentials::open(&data).unwrap();
    assert_eq!(credentials.trust_generation(), 0);
    credentials.trust(2, both.clone()).unwrap();
    let stored = data.credential().unwrap().unwrap();
    assert_eq!(
        (stored.trust_generation, stored.trust().unwrap().roots().len()),
        (2, 2)
    );
    // An older bundle is ignored, and an invalid one is rejected.
    credentials.trust(1, both[..1].to_vec()).unwrap();
    assert_eq!(credentials.trust(3, Vec::new()).unwrap_err().code, "N0902");
    assert_eq!(
        credentials.trust(3, vec![b"junk".to_vec()]).unwrap_err().code,
        "N0902"
    );
    assert_eq!(data.credential().unwrap().unwrap(), stored);

    // A renewal that was in flight carries the previous bundle, which is updated before use.
    data.set_credential(&issuer.credential(wall_ms()), true).unwrap();
    assert!(credentials.renewed(Ok(())));
    assert_eq!(credentials.trust_generation(), 2);
    assert_eq!(data.next_credential().unwrap().unwrap().trust_generation, 2);
    // The bundle is also updated after a restart.
    data.set_credential(&issuer.credential(wall_ms()), true).unwrap();
    assert_eq!(TlsCredentials::open(&data).unwrap().trust_generation(), 2);
    credentials.trust(3, both[1..].to_vec()).unwrap();
    for stored in [
        data.credential().unwrap().unwrap(),
        data.next_credential().unwrap().unwrap(),
    ] {
        assert_eq!(
            (stored.trust_generation, stored.trust().unwrap().roots().len()),
            (3, 1)
        );
    }
}

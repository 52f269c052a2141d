//! The simulated cluster's real keys and certificates: the root CA, the KEK, and each replica's intermediate CA.
//!
//! They are the same in every seed and survive replica crashes. Device and operator certificates are placeholders (see
//! `commands`), because only TLS would parse them, and TLS is not simulated.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use palyra_control::Keys;
use palyra_pki::seal::Purpose;
use palyra_pki::{Authority, Entropy, Kek, KeyPair, PeerIdentity, Role, Root, SpiffeId, TrustDomain};
use palyra_platform as platform;
use palyra_state::Id;
use palyra_state::identity::NewCertificate;

use crate::chance::Stream;
use crate::world::EPOCH_MS;

/// The `expect` message for key generation. The inputs are valid, so a failure is a simulator bug.
const SOUND: &str = "keys of a simulated cluster can be made";
/// The cluster id. It is the same in every seed, so keys and certificates are generated only once.
pub(crate) const CLUSTER: Id = Id::from_bytes(*b"a simulated one.");
/// Number of intermediate CAs generated in advance.
const STOCKED: u64 = 6;

/// An intermediate CA's certificate and key.
struct Stored {
    der: Vec<u8>,
    key: Arc<KeyPair>,
}

/// The keys that the parent process generates once for all seeds.
struct Stock {
    domain: TrustDomain,
    root: Root,
    kek: Kek,
    authorities: Vec<Arc<Stored>>,
}

static STOCK: LazyLock<Stock> = LazyLock::new(|| {
    let rng = &mut numbers("root");
    let name = CLUSTER.to_string();
    let domain = TrustDomain::for_cluster(&name).expect(SOUND);
    let root = Root::create(&name, &domain, EPOCH_MS, rng).expect(SOUND);
    Stock {
        authorities: (1..=STOCKED).map(|replica| stored(&root, replica)).collect(),
        kek: Kek::generate(rng),
        domain,
        root,
    }
});

/// Makes signatures deterministic and generates the shared keys. Uses a separate thread, because hash maps derive their
/// keys from a per-thread counter that must be untouched when a seed starts.
pub(crate) fn warm_up() {
    palyra_pki::keys::sign_repeatably();
    let maker = std::thread::spawn(|| {
        LazyLock::force(&STOCK);
    });
    maker.join().expect(SOUND);
}

/// Returns an entropy source that is identical in every seed and process.
fn numbers(purpose: &str) -> impl Entropy + use<> {
    let mut stream = Stream::new(0, purpose);
    move |out: &mut [u8]| {
        for part in out.chunks_mut(8) {
            part.copy_from_slice(&stream.next().to_le_bytes()[..part.len()]);
        }
    }
}

fn stored(root: &Root, replica: u64) -> Arc<Stored> {
    let rng = &mut numbers(&format!("authority {replica}"));
    let key = KeyPair::generate(rng).expect(SOUND);
    let csr = key.make_csr().expect(SOUND);
    let signed = root.sign_authority(&csr, replica, EPOCH_MS, rng).expect(SOUND);
    Arc::new(Stored {
        der: signed.der,
        key: Arc::new(key),
    })
}

/// The cluster's keys and certificates.
#[derive(Default)]
pub(crate) struct Papers {
    /// Intermediate CAs generated on demand, for replica ids above [`STOCKED`].
    more: RefCell<BTreeMap<u64, Arc<Stored>>>,
}

impl Papers {
    /// The cluster's trust domain.
    pub(crate) fn domain(&self) -> &TrustDomain {
        &STOCK.domain
    }

    /// The cluster's KEK.
    pub(crate) fn kek(&self) -> &Kek {
        &STOCK.kek
    }

    /// Returns the root CA's certificate.
    pub(crate) fn root_der(&self) -> Vec<u8> {
        STOCK.root.der().to_vec()
    }

    /// Returns the root CA's key, sealed as it is in the replicated state.
    pub(crate) fn root_key_sealed(&self) -> Vec<u8> {
        let context = CLUSTER.to_string();
        let key = STOCK.root.key().to_pkcs8();
        let sealed = STOCK.kek.seal(
            Purpose::RootKey,
            context.as_bytes(),
            key,
            &mut platform::fill_random,
        );
        sealed.expect(SOUND)
    }

    /// Seals the URL or the secret of the receiver `name`.
    pub(crate) fn seal_for(&self, name: &str, text: &str) -> bytes::Bytes {
        let rng = &mut platform::fill_random;
        let sealed = STOCK
            .kek
            .seal(Purpose::Receiver, name.as_bytes(), text.as_bytes(), rng);
        sealed.expect(SOUND).into()
    }

    fn stored(&self, replica: u64) -> Arc<Stored> {
        let stocked = usize::try_from(replica - 1)
            .ok()
            .and_then(|at| STOCK.authorities.get(at));
        match stocked {
            Some(stored) => Arc::clone(stored),
            None => Arc::clone(
                self.more
                    .borrow_mut()
                    .entry(replica)
                    .or_insert_with(|| stored(&STOCK.root, replica)),
            ),
        }
    }

    /// Returns the certificate of a replica's intermediate CA.
    pub(crate) fn authority(&self, replica: u64) -> Vec<u8> {
        self.stored(replica).der.clone()
    }

    /// Returns the keys that a replica starts with.
    pub(crate) fn keys(&self, replica: u64) -> Keys {
        let stored = self.stored(replica);
        let key = Arc::clone(&stored.key);
        Keys {
            authority: Authority::new(stored.der.clone(), key).expect(SOUND),
            kek: STOCK.kek.clone(),
        }
    }

    /// Builds the peer identity that TLS would pass to the control layer for this certificate.
    pub(crate) fn peer(&self, role: Role, name: &str, certificate: &NewCertificate) -> PeerIdentity {
        PeerIdentity {
            id: SpiffeId::new(STOCK.domain.clone(), role, name).expect(SOUND),
            fingerprint: certificate.fingerprint().to_bytes(),
            serial: hex(&certificate.serial),
            not_before_ms: certificate.not_before,
            not_after_ms: certificate.not_after,
            spki_sha256: certificate.spki.to_bytes(),
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

//! [`KeyStore`], through which the server stores this replica's keys and installs its certificates, and
//! [`Authorities`], the in-memory state of its intermediate CA.
//!
//! A key is durable before its certificate is proposed. Keys never leave this replica, and are sealed before they reach
//! the key store.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use palyra_pki::ca::Described;
use palyra_pki::{Authority, Kek, KeyPair, Keyring};
use tokio::sync::Notify;

use crate::base::sync::Mutex;
use crate::components::acks::Acks;

/// Identifies a key: the SHA-256 of its subject public key info.
pub(crate) type KeyName = [u8; 32];

/// The roots that this replica trusts and the certificates that it presents, according to the replicated state.
#[derive(Debug, Clone)]
pub struct Installed {
    /// The CA rotation step that these certificates belong to.
    pub step: u64,
    /// The trusted root CA certificates in DER, starting with the root that currently signs.
    pub roots: Vec<Vec<u8>>,
    /// The certificates of all intermediate CAs, DER. A peer may omit them from its chain.
    pub authorities: Vec<Vec<u8>>,
    /// The certificates of this replica's intermediate CA, DER, one for each root that signed it.
    pub own: Vec<Vec<u8>>,
    /// This replica's intermediate CA.
    pub authority: Arc<Authority>,
    /// The encrypted private key of this replica's intermediate CA.
    pub key_sealed: Vec<u8>,
}

/// Stores keys durably, and installs trusted roots and certificates. An error is a message, and the caller retries.
pub trait KeyStore: Send + Sync + fmt::Debug {
    /// Stores `installed` durably, and uses it for all new TLS handshakes.
    fn install(&self, installed: &Installed) -> Result<(), String>;

    /// Adds a sealed key to durable storage.
    fn save_key(&self, name: &[u8; 32], sealed: &[u8]) -> Result<(), String>;

    /// Returns all stored keys, sealed.
    fn keys(&self) -> Result<Vec<Vec<u8>>, String>;

    /// Deletes a key that is not needed any more.
    fn forget_key(&self, name: &[u8; 32]) -> Result<(), String>;

    /// Returns the root CAs' certificates that were found at startup. An operator may have extended one.
    fn roots(&self) -> &[Vec<u8>] {
        &[]
    }

    /// Returns the key encryption keys that were found at startup.
    fn keks(&self) -> Keyring;

    /// Stores a key encryption key, so that the next startup finds it too. May block.
    fn store_kek(&self, kek: &Kek) -> Result<(), String>;

    /// Switches to an already stored KEK: re-encrypts the stored keys with it and deletes the other KEKs. May block.
    fn switch_kek(&self, kek: &Kek) -> Result<(), String>;
}

/// A [`KeyStore`] that keeps keys in memory and installs nothing, for a replica without files and sockets.
#[derive(Debug, Default)]
pub struct MemoryKeyStore(Mutex<BTreeMap<KeyName, Vec<u8>>>);

impl KeyStore for MemoryKeyStore {
    fn install(&self, _installed: &Installed) -> Result<(), String> {
        Ok(())
    }

    fn save_key(&self, name: &KeyName, sealed: &[u8]) -> Result<(), String> {
        self.0.lock().insert(*name, sealed.to_vec());
        Ok(())
    }

    fn keys(&self) -> Result<Vec<Vec<u8>>, String> {
        Ok(self.0.lock().values().cloned().collect())
    }

    fn forget_key(&self, name: &KeyName) -> Result<(), String> {
        self.0.lock().remove(name);
        Ok(())
    }

    fn keks(&self) -> Keyring {
        Keyring::default()
    }

    fn store_kek(&self, _kek: &Kek) -> Result<(), String> {
        Ok(())
    }

    fn switch_kek(&self, _kek: &Kek) -> Result<(), String> {
        Ok(())
    }
}

/// The keys of this replica's intermediate CAs, and the certificates that are installed.
pub(crate) struct Authorities {
    pub(crate) key_store: Arc<dyn KeyStore>,
    pub(crate) inside: RwLock<CaState>,
    pub(crate) acks: Mutex<Acks>,
    /// Notified when there are acknowledgements to commit.
    pub(crate) wake: Notify,
    /// A cache of parsed certificates, keyed by DER, because the CA loop reads the same few on every pass.
    described: Mutex<BTreeMap<Vec<u8>, Described>>,
}

/// The capacity of the cache of parsed certificates.
const REMEMBERED: usize = 256;

/// The mutable part of [`Authorities`].
#[derive(Default)]
pub(crate) struct CaState {
    /// All keys by name, loaded on first use.
    pub(crate) keys: Option<BTreeMap<KeyName, HeldKey>>,
    /// The intermediate CA that currently issues certificates, with its number.
    pub(crate) issuing: Option<(u32, Arc<Authority>)>,
    pub(crate) installed: Option<Installed>,
    /// A newly generated key whose certificate is not committed yet.
    pub(crate) pending: Option<KeyName>,
}

/// A key pair, in both plaintext and encrypted form.
pub(crate) struct HeldKey {
    pub(crate) key: Arc<KeyPair>,
    pub(crate) sealed: Vec<u8>,
}

impl fmt::Debug for Authorities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authorities")
    }
}

impl Authorities {
    pub(crate) fn new(key_store: Arc<dyn KeyStore>) -> Authorities {
        Authorities {
            key_store,
            inside: RwLock::new(CaState::default()),
            acks: Mutex::new(Acks::default()),
            wake: Notify::new(),
            described: Mutex::default(),
        }
    }

    /// Parses a CA certificate, using the cache. Returns `None` if it is malformed.
    pub(crate) fn describe(&self, der: &[u8]) -> Option<Described> {
        let mut known = self.described.lock();
        if let Some(described) = known.get(der) {
            return Some(described.clone());
        }
        let described = palyra_pki::ca::describe(der).ok()?;
        if known.len() >= REMEMBERED {
            known.clear();
        }
        known.insert(der.to_vec(), described.clone());
        Some(described)
    }

    /// Whether the intermediate CA with these certificates has expired, or is not valid yet.
    pub(crate) fn is_invalid(&self, own: &[Vec<u8>]) -> bool {
        let first = own.first().and_then(|der| self.describe(der));
        first.is_some_and(|first| {
            !(first.not_before_ms..first.not_after_ms).contains(&palyra_platform::wall_ms())
        })
    }

    /// Returns the SHA-256 of the certificate's public key.
    pub(crate) fn key_of(&self, der: &[u8]) -> Option<KeyName> {
        self.describe(der).map(|described| described.spki_sha256)
    }

    pub(crate) fn read(&self) -> std::sync::RwLockReadGuard<'_, CaState> {
        self.inside.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> std::sync::RwLockWriteGuard<'_, CaState> {
        self.inside.write().unwrap_or_else(PoisonError::into_inner)
    }
}

//! What an authority's rotation needs from outside: somebody who keeps keys, and somebody who shows certificates.
//!
//! What never lives here: files and sockets. Invariants: a key is durable before its certificate is proposed; keys
//! leave this replica for nobody, and are sealed before they reach a [`KeyStore`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use palyra_pki::ca::Described;
use palyra_pki::{Authority, Kek, KeyPair, Keyring};
use tokio::sync::Notify;

use crate::components::acks::Acks;

/// The SHA-256 of a key's subject public key info, by which keys are told apart.
pub(crate) type KeyName = [u8; 32];

/// What this replica trusts and shows, as the state says.
#[derive(Debug, Clone)]
pub struct Installed {
    /// The step of the rotation that this is.
    pub step: u64,
    /// The trusted roots, DER, the one that signs first.
    pub roots: Vec<Vec<u8>>,
    /// The certificates of all authorities, DER: what chains may leave out.
    pub authorities: Vec<Vec<u8>>,
    /// The certificates of this replica's own authority, DER, one for each root that trusts it.
    pub own: Vec<Vec<u8>>,
    /// This replica's own authority.
    pub authority: Arc<Authority>,
    /// Its key, sealed.
    pub key_sealed: Vec<u8>,
}

/// Keeps keys durably, and puts trust and certificates in force.
pub trait KeyStore: Send + Sync + fmt::Debug {
    /// Stores all of it durably, and puts it in force for handshakes that begin from now on.
    ///
    /// # Errors
    /// A sentence about what went wrong; it is tried again.
    fn install(&self, installed: &Installed) -> Result<(), String>;

    /// Stores a sealed key durably, beside the others.
    ///
    /// # Errors
    /// As [`KeyStore::install`].
    fn save_key(&self, name: &[u8; 32], sealed: &[u8]) -> Result<(), String>;

    /// The sealed keys that are stored.
    ///
    /// # Errors
    /// As [`KeyStore::install`].
    fn keys(&self) -> Result<Vec<Vec<u8>>, String>;

    /// Removes a key that is no use any more.
    ///
    /// # Errors
    /// As [`KeyStore::install`].
    fn forget_key(&self, name: &[u8; 32]) -> Result<(), String>;

    /// The key encryption keys that were found at the start.
    fn keks(&self) -> Keyring;

    /// Makes sure that the next start finds this key encryption key too. May block.
    ///
    /// # Errors
    /// As [`KeyStore::install`].
    fn store_kek(&self, kek: &Kek) -> Result<(), String>;

    /// Seals the stored keys, and those that come later, under a key encryption key that is stored, and removes the
    /// other ones. May block.
    ///
    /// # Errors
    /// As [`KeyStore::install`].
    fn switch_kek(&self, kek: &Kek) -> Result<(), String>;
}

/// Keeps keys in memory and shows nothing: for a replica without files and sockets.
#[derive(Debug, Default)]
pub struct MemoryKeyStore(Mutex<BTreeMap<KeyName, Vec<u8>>>);

impl MemoryKeyStore {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<KeyName, Vec<u8>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl KeyStore for MemoryKeyStore {
    fn install(&self, _installed: &Installed) -> Result<(), String> {
        Ok(())
    }

    fn save_key(&self, name: &KeyName, sealed: &[u8]) -> Result<(), String> {
        self.lock().insert(*name, sealed.to_vec());
        Ok(())
    }

    fn keys(&self) -> Result<Vec<Vec<u8>>, String> {
        Ok(self.lock().values().cloned().collect())
    }

    fn forget_key(&self, name: &KeyName) -> Result<(), String> {
        self.lock().remove(name);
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

/// The keys of this replica's authorities, and what is in force.
pub(crate) struct Authorities {
    pub(crate) vault: Arc<dyn KeyStore>,
    pub(crate) inside: RwLock<Inside>,
    pub(crate) acks: Mutex<Acks>,
    /// There is something to write down.
    pub(crate) wake: Notify,
    /// What the certificates say that were looked at: every pass asks about the same few. By their DER.
    described: Mutex<BTreeMap<Vec<u8>, Described>>,
}

/// Certificates of which it is remembered what they say.
const REMEMBERED: usize = 256;

/// What changes.
#[derive(Default)]
pub(crate) struct Inside {
    /// All keys, sealed and open, by name; filled at the first look.
    pub(crate) keys: Option<BTreeMap<KeyName, HeldKey>>,
    /// The authority that issues, and its number.
    pub(crate) issuing: Option<(u32, Arc<Authority>)>,
    pub(crate) installed: Option<Installed>,
    /// A key that was made and is not in the state yet.
    pub(crate) pending: Option<KeyName>,
}

/// A key, in both forms.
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
    pub(crate) fn new(vault: Arc<dyn KeyStore>) -> Authorities {
        Authorities {
            vault,
            inside: RwLock::new(Inside::default()),
            acks: Mutex::new(Acks::default()),
            wake: Notify::new(),
            described: Mutex::default(),
        }
    }

    /// What the certificate of an authority says, if it can be read.
    pub(crate) fn describe(&self, der: &[u8]) -> Option<Described> {
        let mut known = self.described.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Whether an authority with these certificates can issue no more.
    pub(crate) fn has_ended(&self, own: &[Vec<u8>]) -> bool {
        let first = own.first().and_then(|der| self.describe(der));
        first.is_some_and(|first| first.not_after_ms <= palyra_platform::wall_ms())
    }

    /// The name of the key in a certificate.
    pub(crate) fn key_of(&self, der: &[u8]) -> Option<KeyName> {
        self.describe(der).map(|described| described.spki_sha256)
    }

    pub(crate) fn read(&self) -> std::sync::RwLockReadGuard<'_, Inside> {
        self.inside.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> std::sync::RwLockWriteGuard<'_, Inside> {
        self.inside.write().unwrap_or_else(PoisonError::into_inner)
    }
}

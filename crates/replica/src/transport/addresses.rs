//! [`AddressBook`] holds the network addresses of the other replicas.
//!
//! The replicated state is the source of truth, and the caller copies it here. A file cache lets a restarted replica
//! find its peers before it has a leader. A replica that restarts at a new address cannot be reached by the leader to
//! update the state, so the book also keeps hints from peers and fallback addresses from the operator. Addresses are
//! not trusted: the TLS handshake verifies the peer's identity.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tokio::sync::watch;

use super::peers_cache;

use crate::MutexExt;

/// Maximum number of address hints kept per replica. The oldest is dropped first.
const HEARD: usize = 4;
/// Maximum number of replicas for which address hints are kept.
const REPLICAS: usize = 64;
/// Maximum length of an address in bytes: a DNS name and a port.
const LONGEST: usize = 261;

/// Addresses of peers, `host:port`, by replica id.
#[derive(Debug, Default)]
pub struct AddressBook {
    entries: Mutex<Addresses>,
    cache: Option<PathBuf>,
    /// Increases when a new address hint arrives or this replica's own address is set.
    news: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Addresses {
    /// The addresses in the replicated state.
    known: BTreeMap<u64, String>,
    /// Address hints that are not in the state, newest last.
    heard: BTreeMap<u64, Vec<String>>,
    /// Fallback addresses to try for any replica.
    named: Vec<String>,
    /// The fallback address at which each replica presented its certificate.
    seen: BTreeMap<u64, String>,
    own: String,
}

impl Addresses {
    /// Returns a replica's address from the state, followed by its hints.
    fn places(&self, id: u64) -> Vec<String> {
        let mut places: Vec<String> = self.known.get(&id).cloned().into_iter().collect();
        for heard in self.heard.get(&id).into_iter().flatten() {
            if !places.contains(heard) {
                places.push(heard.clone());
            }
        }
        places
    }

    /// Adds an address hint. Returns true if it was new and accepted.
    fn hear(&mut self, id: u64, address: &str) -> bool {
        let fits = (1..=LONGEST).contains(&address.len());
        let is_known = self.known.get(&id).is_some_and(|known| known == address);
        if !fits || is_known || (self.heard.len() >= REPLICAS && !self.heard.contains_key(&id)) {
            return false;
        }
        let heard = self.heard.entry(id).or_default();
        if heard.iter().any(|known| known == address) {
            return false;
        }
        if heard.len() == HEARD {
            heard.remove(0);
        }
        heard.push(address.to_owned());
        true
    }
}

impl AddressBook {
    /// Creates an empty address book without a cache file.
    #[must_use]
    pub fn new() -> Arc<AddressBook> {
        Arc::new(AddressBook::default())
    }

    /// Loads a book from `file` and saves every change to it. If the file is unreadable, the book starts empty and the
    /// next change replaces the file.
    #[must_use]
    pub fn cached(file: PathBuf) -> Arc<AddressBook> {
        let known = peers_cache::load(&file).unwrap_or_default();
        Arc::new(AddressBook {
            entries: Mutex::new(Addresses {
                known,
                ..Addresses::default()
            }),
            cache: Some(file),
            news: watch::Sender::new(0),
        })
    }

    /// Returns a replica's address according to the replicated state.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<String> {
        self.entries.locked().known.get(&id).cloned()
    }

    /// Returns all addresses from the replicated state.
    #[must_use]
    pub fn all(&self) -> BTreeMap<u64, String> {
        self.entries.locked().known.clone()
    }

    /// Sets a replica's address. Connections to its previous address are not reused.
    pub fn set(&self, id: u64, address: impl Into<String>) {
        let address = address.into();
        let mut entries = self.entries.locked();
        if entries.known.get(&id) != Some(&address) {
            entries.known.insert(id, address);
            self.keep(&entries);
        }
    }

    /// Replaces all addresses. Forgets replicas that are not listed, and the hints for replicas whose address changed.
    pub fn replace(&self, all: BTreeMap<u64, String>) {
        let mut entries = self.entries.locked();
        if entries.known != all {
            let Addresses { known, heard, .. } = &mut *entries;
            heard.retain(|id, _| known.get(id) == all.get(id));
            *known = all;
            self.keep(&entries);
        }
    }

    /// Sets the address that this replica advertises to its peers.
    pub fn set_own(&self, address: impl Into<String>) {
        self.entries.locked().own = address.into();
        self.news.send_modify(|count| *count += 1);
    }

    /// This replica's advertised address, or an empty string if it is not set.
    #[must_use]
    pub fn own(&self) -> String {
        self.entries.locked().own.clone()
    }

    /// Sets fallback addresses to try for any replica that is not at its known addresses.
    pub fn look_also_at(&self, addresses: Vec<String>) {
        self.entries.locked().named = addresses;
    }

    /// Returns the fallback addresses set by [`Self::look_also_at`].
    #[must_use]
    pub fn looks_also_at(&self) -> Vec<String> {
        self.entries.locked().named.clone()
    }

    /// Adds an address hint for a replica. The transport tries it too, and verifies the certificate as usual.
    pub fn hear(&self, id: u64, address: &str) {
        if self.entries.locked().hear(id, address) {
            tracing::info!(replica = id, address, "received a new address hint for a replica");
            self.news.send_modify(|count| *count += 1);
        }
    }

    /// Returns each replica's address hints, without the addresses from the state.
    #[must_use]
    pub fn heard(&self) -> BTreeMap<u64, Vec<String>> {
        self.entries.locked().heard.clone()
    }

    /// Returns all addresses of each replica, from the state and from hints.
    #[must_use]
    pub fn everywhere(&self) -> BTreeMap<u64, Vec<String>> {
        let entries = self.entries.locked();
        let ids = entries.known.keys().chain(entries.heard.keys());
        ids.map(|id| (*id, entries.places(*id))).collect()
    }

    /// Returns a watch that changes when a new address is learned.
    #[must_use]
    pub fn news(&self) -> watch::Receiver<u64> {
        self.news.subscribe()
    }

    /// Returns the addresses to dial for a replica: first its own, then the fallback addresses.
    pub(super) fn places(&self, id: u64) -> [Vec<String>; 2] {
        let entries = self.entries.locked();
        [entries.places(id), entries.named.clone()]
    }

    /// Records that a replica presented its certificate at a fallback address.
    pub(super) fn saw(&self, id: u64, address: String) {
        self.entries.locked().seen.insert(id, address);
    }

    /// Turns the fallback address at which a replica was seen into a hint, after it has answered a peer request. A
    /// certificate alone is not enough, because the replica's other ports present it too.
    pub fn answered(&self, id: u64) {
        let seen = self.entries.locked().seen.remove(&id);
        if let Some(address) = seen {
            self.hear(id, &address);
        }
    }

    fn keep(&self, entries: &Addresses) {
        if let Some(file) = &self.cache
            && let Err(error) = peers_cache::store(file, &entries.known)
        {
            tracing::warn!(file = %file.display(), %error, "the cache of peer addresses cannot be written");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn address_hints_are_kept_until_the_replicated_address_changes() {
        let book = AddressBook::new();
        book.replace(BTreeMap::from([(1, "old:1".to_owned()), (2, "r2:1".to_owned())]));
        let news = book.news();
        book.hear(1, "new:1");
        assert!(news.has_changed().unwrap());
        let news = book.news();
        book.hear(1, "new:1");
        book.hear(2, "r2:1");
        book.hear(2, "");
        assert!(!news.has_changed().unwrap(), "all of it is known, or nothing");
        assert_eq!(book.everywhere()[&1], ["old:1", "new:1"]);
        // When the address in the state changes, the older hints are dropped.
        book.replace(BTreeMap::from([(1, "new:1".to_owned()), (2, "r2:1".to_owned())]));
        assert_eq!(book.everywhere()[&1], ["new:1"]);
        for port in 1..=9 {
            book.hear(1, &format!("newer:{port}"));
        }
        assert_eq!(book.heard()[&1].last().unwrap(), "newer:9");
        assert_eq!(book.heard()[&1].len(), HEARD);
    }

    #[test]
    fn fallback_address_is_remembered_only_after_the_peer_responds() {
        let book = AddressBook::new();
        book.look_also_at(vec!["there:1".to_owned()]);
        book.saw(1, "there:1".to_owned());
        assert!(book.heard().is_empty());
        book.answered(1);
        assert_eq!(book.heard()[&1], ["there:1"]);
    }
}

//! The key encryption keys that this replica has in memory.
//!
//! Invariant: no key is dropped while the process runs, so a view from before a rekey stays readable.

use palyra_pki::{Kek, Keyring, Purpose};
use palyra_state::{Read, vault};
use zeroize::Zeroizing;

use crate::base::error::Error;
use crate::base::sync::Mutex;

/// The KEKs that this replica started with, generated, or fetched from a peer.
pub(crate) struct HeldKeks {
    first: Kek,
    ring: Mutex<Keyring>,
}

impl HeldKeks {
    pub(crate) fn new(first: Kek, mut ring: Keyring) -> HeldKeks {
        ring.add(&first);
        HeldKeks {
            first,
            ring: Mutex::new(ring),
        }
    }

    /// The key that this replica started with.
    pub(crate) fn first(&self) -> &Kek {
        &self.first
    }

    pub(crate) fn add(&self, kek: &Kek) {
        self.ring.lock().add(kek);
    }

    pub(crate) fn get(&self, id: &str) -> Option<Kek> {
        self.ring.lock().get(id).cloned()
    }

    /// Returns the KEKs in memory, plus the older KEKs that are stored in the replicated state.
    pub(crate) fn all(&self, view: &dyn Read) -> Keyring {
        let mut ring = self.ring.lock().clone();
        ring.add_predecessors(&vault::keks(view).predecessors);
        ring
    }

    /// Returns the current KEK. If it is not fetched yet, fails with `Unavailable`, so that clients try another
    /// replica.
    pub(crate) fn current(&self, view: &dyn Read) -> Result<Kek, Error> {
        match vault::keks(view).current.as_str() {
            "" => Ok(self.first.clone()),
            id => self.get(id).ok_or(Error::Unavailable { leader_hint: None }),
        }
    }

    /// Decrypts a blob with whichever KEK encrypted it.
    pub(crate) fn open(
        &self,
        view: &dyn Read,
        purpose: Purpose,
        context: &[u8],
        blob: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, Error> {
        let opened = self.ring.lock().open(purpose, context, blob);
        let opened = opened.or_else(|_| self.all(view).open(purpose, context, blob));
        opened.or_else(|error| {
            self.current(view)?;
            Err(Error::Internal(format!("{}: {error}", context.escape_ascii())))
        })
    }
}

//! When each token was last used at this replica. A use costs the log nothing, and a restart forgets it.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use palyra_state::Fingerprint;

/// Ended tokens are not looked for among fewer entries than this.
const FIRST_SWEEP: usize = 1_024;

/// The last uses, by the token's key.
#[derive(Debug, Default)]
pub(crate) struct TokenUses(Mutex<Uses>);

#[derive(Debug, Default)]
struct Uses {
    at_ms: BTreeMap<Fingerprint, u64>,
    /// The number of entries that the last sweep left.
    swept_to: usize,
}

impl TokenUses {
    /// Notes a use. Whenever the entries have doubled, those of tokens that no longer exist are dropped.
    pub(crate) fn note(&self, key: Fingerprint, now_ms: u64, exists: impl Fn(Fingerprint) -> bool) {
        let mut uses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if uses.at_ms.len() >= FIRST_SWEEP.max(2 * uses.swept_to) {
            uses.at_ms.retain(|key, _| exists(*key));
            uses.swept_to = uses.at_ms.len();
        }
        uses.at_ms.insert(key, now_ms);
    }

    /// The last use of each key; 0 where there was none.
    pub(crate) fn of(&self, keys: &[Fingerprint]) -> Vec<u64> {
        let uses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        keys.iter()
            .map(|key| uses.at_ms.get(key).copied().unwrap_or(0))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_tokens_are_dropped_and_live_ones_kept() {
        let (uses, key) = (TokenUses::default(), |number: usize| {
            Fingerprint::of(&number.to_be_bytes())
        });
        for number in 0..=FIRST_SWEEP {
            uses.note(key(number), 7, |known| known == key(0));
        }
        assert_eq!(uses.of(&[key(0), key(1), key(FIRST_SWEEP)]), [7, 0, 7]);
    }
}

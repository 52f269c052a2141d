//! [`TokenUses`]: when each token was last used at this replica. Kept in memory only, so a restart forgets it.

use std::collections::BTreeMap;

use palyra_state::Fingerprint;

use crate::base::sync::Mutex;

/// The number of entries at which the first sweep for deleted tokens runs.
const FIRST_SWEEP: usize = 1_024;

/// The last uses, by the token's key.
#[derive(Debug, Default)]
pub(crate) struct TokenUses(Mutex<Uses>);

#[derive(Debug, Default)]
struct Uses {
    at_ms: BTreeMap<Fingerprint, u64>,
    /// The number of entries that remained after the last cleanup.
    swept_to: usize,
}

impl TokenUses {
    /// Records a use of a token. Each time the map doubles in size, the entries of deleted tokens are dropped.
    pub(crate) fn note(&self, key: Fingerprint, now_ms: u64, exists: impl Fn(Fingerprint) -> bool) {
        let mut uses = self.0.lock();
        if uses.at_ms.len() >= FIRST_SWEEP.max(2 * uses.swept_to) {
            uses.at_ms.retain(|key, _| exists(*key));
            uses.swept_to = uses.at_ms.len();
        }
        uses.at_ms.insert(key, now_ms);
    }

    /// The last use of each key; 0 where there was none.
    pub(crate) fn of(&self, keys: &[Fingerprint]) -> Vec<u64> {
        let uses = self.0.lock();
        keys.iter()
            .map(|key| uses.at_ms.get(key).copied().unwrap_or(0))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_usage_cleanup_drops_only_deleted_tokens() {
        let (uses, key) = (TokenUses::default(), |number: usize| {
            Fingerprint::of(&number.to_be_bytes())
        });
        for number in 0..=FIRST_SWEEP {
            uses.note(key(number), 7, |known| known == key(0));
        }
        assert_eq!(uses.of(&[key(0), key(1), key(FIRST_SWEEP)]), [7, 0, 7]);
    }
}

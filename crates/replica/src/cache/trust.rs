//! [`TrustChanges`] counts changes to device and certificate records, so that a node's access check can be cached.
//!
//! Records share a fixed number of counters. So one node's renewal or revocation makes few other nodes check again.
//!
//! Invariant: a counter increases after the write, so that a reader never caches a check of the older state.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use palyra_state::{Fingerprint, Id, Writes, tables};

/// The number of counters.
const SHARDS: usize = 1 << 14;

/// The counters. The last one counts replacements of the whole state.
pub(crate) struct TrustChanges(Box<[AtomicU32]>);

/// Returns the counter of a key that ends in a device id or a fingerprint, whose last bytes are random.
fn shard(key: &[u8]) -> usize {
    let last = key.last_chunk().copied().unwrap_or_default();
    usize::from(u16::from_be_bytes(last)) % SHARDS
}

impl TrustChanges {
    pub(crate) fn new() -> TrustChanges {
        TrustChanges((0..=SHARDS).map(|_| AtomicU32::new(1)).collect())
    }

    /// Returns the counters that these writes change.
    pub(crate) fn touched_by(writes: &Writes) -> Vec<usize> {
        let of_table = |tag: u8| writes.range(vec![tag]..vec![tag + 1]).map(|(key, _)| shard(key));
        tables::TRUST.into_iter().flat_map(of_table).collect()
    }

    pub(crate) fn count(&self, touched: Vec<usize>) {
        for shard in touched {
            self.0[shard].fetch_add(1, SeqCst);
        }
    }

    pub(crate) fn count_replacement(&self) {
        self.count(vec![SHARDS]);
    }

    /// Returns a number that changes whenever the record of this device or of this certificate does.
    pub(crate) fn of(&self, device_id: Id, certificate: Fingerprint) -> u64 {
        let shards = [
            shard(&device_id.to_bytes()),
            shard(&certificate.to_bytes()),
            SHARDS,
        ];
        shards
            .into_iter()
            .map(|at| u64::from(self.0[at].load(SeqCst)))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_records_and_a_new_state_void_a_nodes_check() {
        let id = |number: u128| Id::from_bytes(number.to_be_bytes());
        let changes = TrustChanges::new();
        let certificate = Fingerprint::from_bytes([7; 32]);
        let voids = |key| {
            let before = changes.of(id(1), certificate);
            changes.count(TrustChanges::touched_by(&[(key, None)].into()));
            changes.of(id(1), certificate) != before
        };
        assert!(voids(tables::DEVICES.key(id(1))) && voids(tables::CERTIFICATES.key(certificate)));
        assert!(!voids(tables::DEVICES.key(id(2))) && !voids(tables::NODES.key(id(1))));
        let before = changes.of(id(1), certificate);
        changes.count_replacement();
        assert_ne!(changes.of(id(1), certificate), before);
    }
}

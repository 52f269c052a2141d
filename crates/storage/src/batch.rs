//! A [`Batch`] is a list of operations that an engine applies atomically.
//!
//! Both engines iterate over [`Batch::ops`], so they interpret a batch in the same way.

use bytes::Bytes;

use crate::engine::Family;
use crate::error::{EngineError, Result};

/// The maximum bytes of keys and values in one batch. Callers stay well below it, and it is small enough not to strain
/// a memtable or a write-ahead log record.
pub const MAX_BATCH_BYTES: usize = 64 * 1024 * 1024;

/// One operation of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a key.
    Put {
        /// The column family to write to.
        family: Family,
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Removes a key, if it is there.
    Delete {
        /// The column family to delete from.
        family: Family,
        /// The key.
        key: Bytes,
    },
    /// Removes all keys `from <= key < to`.
    DeleteRange {
        /// The column family to delete from.
        family: Family,
        /// The first key.
        from: Bytes,
        /// The exclusive end of the range; greater than `from`.
        to: Bytes,
    },
}

/// A list of operations that are applied atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    ops: Vec<Op>,
    bytes: usize,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Batch::default()
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) -> &mut Self {
        let (key, value) = (key.into(), value.into());
        self.bytes += key.len() + value.len();
        self.ops.push(Op::Put { family, key, value });
        self
    }

    /// Removes `key`.
    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) -> &mut Self {
        let key = key.into();
        self.bytes += key.len();
        self.ops.push(Op::Delete { family, key });
        self
    }

    /// Removes `from <= key < to`; an empty or reversed range removes nothing.
    pub fn delete_range(
        &mut self,
        family: Family,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
    ) -> &mut Self {
        let (from, to) = (from.into(), to.into());
        if from < to {
            self.bytes += from.len() + to.len();
            self.ops.push(Op::DeleteRange { family, from, to });
        }
        self
    }

    /// Appends the operations of `later` to this batch, so that both are committed together.
    pub fn append(&mut self, later: Batch) {
        self.bytes += later.bytes;
        self.ops.extend(later.ops);
    }

    /// The operations, first to last.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn check_size(&self) -> Result<()> {
        match self.bytes > MAX_BATCH_BYTES {
            true => Err(EngineError::TooLarge {
                bytes: self.bytes,
                limit: MAX_BATCH_BYTES,
            }),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_batch_counts_its_bytes_and_ignores_empty_delete_ranges() {
        let mut batch = Batch::new();
        batch
            .put(Family::Log, &b"k"[..], &b"value"[..])
            .delete(Family::Meta, &b"gone"[..]);
        batch
            .delete_range(Family::State, &b"b"[..], &b"a"[..])
            .delete_range(Family::State, &b"a"[..], &b"a"[..]);
        assert_eq!((batch.len(), batch.bytes()), (2, 10));
        let mut first = Batch::new();
        first.delete_range(Family::State, &b"a"[..], &b"b"[..]);
        first.append(batch);
        assert_eq!((first.len(), first.bytes()), (3, 12));
        assert!(matches!(first.ops()[0], Op::DeleteRange { .. }));
    }
}

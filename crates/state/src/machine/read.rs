//! [`Read`], the state machine's view of storage, and [`MemRead`], an in-memory version for tests and simulation.
//!
//! Reads are infallible: on a disk error the storage layer halts the replica, so no entry is ever half applied.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::teams::Teams;

/// An entry's changes in key order: a value to store, or `None` to delete the key.
pub type Writes = BTreeMap<Vec<u8>, Option<Bytes>>;

/// A callback that receives keys and values in order, and returns whether to continue.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// An ordered view of the state.
pub trait Read {
    /// The value under `key`.
    fn get(&self, key: &[u8]) -> Option<Bytes>;
    /// Visits the keys in `from..to` in ascending order, until the callback breaks.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>);
    /// Visits the keys in `from..to` in descending order, until the callback breaks.
    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>);
    /// If this view shows only the records of some teams: the whole state, and those teams.
    fn behind_lens(&self) -> Option<(&dyn Read, &Teams)> {
        None
    }
}

impl dyn Read + '_ {
    /// The state with the records of all teams. Nothing that is read from it may reach a caller who has teams.
    #[must_use]
    pub fn whole(&self) -> &dyn Read {
        self.behind_lens().map_or(self, |(whole, _)| whole)
    }

    /// The teams to which this view is limited.
    #[must_use]
    pub fn teams(&self) -> Option<&Teams> {
        self.behind_lens().map(|(_, teams)| teams)
    }
}

impl Read for &dyn Read {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        (**self).get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        (**self).scan(from, to, visit);
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        (**self).scan_rev(from, to, visit);
    }

    fn behind_lens(&self) -> Option<(&dyn Read, &Teams)> {
        (**self).behind_lens()
    }
}

/// The state in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemRead {
    map: BTreeMap<Vec<u8>, Bytes>,
}

impl MemRead {
    /// An empty state.
    #[must_use]
    pub fn new() -> MemRead {
        MemRead::default()
    }

    /// Applies an entry's writes.
    pub fn absorb(&mut self, writes: &Writes) {
        for (key, value) in writes {
            match value {
                Some(value) => self.map.insert(key.clone(), value.clone()),
                None => self.map.remove(key),
            };
        }
    }

    /// All keys and values, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> {
        self.map
            .iter()
            .map(|(key, value)| (key.as_slice(), value.as_ref()))
    }

    /// The number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Whether the state has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }
}

impl FromIterator<(Vec<u8>, Bytes)> for MemRead {
    /// Builds a state from key-value pairs.
    fn from_iter<T: IntoIterator<Item = (Vec<u8>, Bytes)>>(pairs: T) -> MemRead {
        MemRead {
            map: pairs.into_iter().collect(),
        }
    }
}

impl Read for MemRead {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.map.get(key).cloned()
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        if from >= to {
            return;
        }
        for (key, value) in self.map.range(from.to_vec()..to.to_vec()) {
            if visit(key, value).is_break() {
                return;
            }
        }
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        if from >= to {
            return;
        }
        for (key, value) in self.map.range(from.to_vec()..to.to_vec()).rev() {
            if visit(key, value).is_break() {
                return;
            }
        }
    }
}

//! [`Table`]: typed reads of the rows that have one tag.

use std::marker::PhantomData;
use std::ops::ControlFlow;

use super::Key;
use crate::ids::Id;
use crate::read::{Read, Visit};

/// A table of `V`.
#[derive(Debug)]
pub struct Table<V> {
    pub(crate) tag: u8,
    name: &'static str,
    value: PhantomData<fn() -> V>,
}

/// The smallest key that sorts after every key with this `prefix`.
fn end_of(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // The prefix consists only of 0xFF bytes, and no table has the tag 0xFF.
    vec![u8::MAX; prefix.len() + 1]
}

impl<V: prost::Message + Default> Table<V> {
    pub(super) const fn new(tag: u8, name: &'static str) -> Table<V> {
        assert!(tag != 0 && tag != u8::MAX);
        Table {
            tag,
            name,
            value: PhantomData,
        }
    }

    pub(super) const fn entry(&self) -> (u8, &'static str) {
        (self.tag, self.name)
    }

    /// The table's name, for display.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The full key of a row, or a key prefix, including the table's tag.
    pub fn key(&self, key: impl Key) -> Vec<u8> {
        let mut out = Vec::with_capacity(48);
        out.push(self.tag);
        key.write(&mut out);
        out
    }

    /// Decodes a stored value. Panics on corrupt data, because continuing would let the replica diverge.
    pub fn decode(&self, bytes: &[u8]) -> V {
        match V::decode(bytes) {
            Ok(value) => value,
            Err(error) => panic!("table {} holds a record that does not decode: {error}", self.name),
        }
    }

    /// The row under `key`.
    pub fn get(&self, r: &dyn Read, key: impl Key) -> Option<V> {
        r.get(&self.key(key)).map(|bytes| self.decode(&bytes))
    }

    /// Reads only the fields of the row that `P` declares, with the same tags and types. Skipping the other fields is
    /// cheaper than decoding them.
    pub(crate) fn part<P: prost::Message + Default>(&self, r: &dyn Read, key: impl Key) -> Option<P> {
        self.parts::<P>().get(r, key)
    }

    /// A view of this table that decodes only the fields that `P` declares.
    pub const fn parts<P: prost::Message + Default>(&self) -> Table<P> {
        Table::new(self.tag, self.name)
    }

    /// Whether there is a row under `key`.
    pub fn has(&self, r: &dyn Read, key: impl Key) -> bool {
        r.get(&self.key(key)).is_some()
    }

    /// Whether the table has no rows.
    pub fn is_empty(&self, r: &dyn Read) -> bool {
        self.suffixes(r, (), 1).is_empty()
    }

    /// Visits the rows whose key starts with `prefix`, resuming after `after`. The callback gets the key without the
    /// prefix.
    pub fn visit(&self, r: &dyn Read, prefix: impl Key, after: Option<&[u8]>, visit: &mut Visit<'_>) {
        let prefix = self.key(prefix);
        let mut from = prefix.clone();
        if let Some(after) = after {
            from.extend_from_slice(after);
            from.push(0); // the smallest key above `after`
        }
        r.scan(&from, &end_of(&prefix), &mut |key, value| {
            visit(&key[prefix.len()..], value)
        });
    }

    /// Rows whose key begins with `prefix`, at most `limit`.
    pub fn list(&self, r: &dyn Read, prefix: impl Key, limit: usize) -> Vec<V> {
        self.page(r, prefix, None::<()>, limit)
    }

    /// Up to `limit` rows whose key starts with `prefix`, starting after `after`.
    pub fn page(&self, r: &dyn Read, prefix: impl Key, after: Option<impl Key>, limit: usize) -> Vec<V> {
        let after = after.map(|after| bytes_of(&after));
        let mut rows = Vec::new();
        self.visit(r, prefix, after.as_deref(), &mut |_, value| {
            if rows.len() >= limit {
                return ControlFlow::Break(());
            }
            rows.push(self.decode(value));
            ControlFlow::Continue(())
        });
        rows
    }

    /// Rows with keys from `first` to `last`, both included, at most `limit`.
    pub fn between(&self, r: &dyn Read, first: impl Key, last: impl Key, limit: usize) -> Vec<V> {
        let mut rows = Vec::new();
        r.scan(&self.key(first), &end_of(&self.key(last)), &mut |_, value| {
            if rows.len() >= limit {
                return ControlFlow::Break(());
            }
            rows.push(self.decode(value));
            ControlFlow::Continue(())
        });
        rows
    }

    /// Rows whose key is an id with a text form that begins with `prefix`, at most `limit`.
    pub(crate) fn by_id_prefix(&self, r: &dyn Read, prefix: &str, limit: usize) -> Vec<V> {
        Id::prefix_range(prefix).map_or_else(Vec::new, |(first, last)| self.between(r, first, last, limit))
    }

    /// Up to `limit` keys that start with `prefix`, with the prefix removed.
    pub fn suffixes(&self, r: &dyn Read, prefix: impl Key, limit: usize) -> Vec<Vec<u8>> {
        let mut found = Vec::new();
        self.visit(r, prefix, None, &mut |key, _| {
            if found.len() >= limit {
                return ControlFlow::Break(());
            }
            found.push(key.to_vec());
            ControlFlow::Continue(())
        });
        found
    }

    /// Up to `limit` ids that follow `prefix` in the keys, starting after `after`.
    pub fn ids(&self, r: &dyn Read, prefix: impl Key, after: Option<Id>, limit: usize) -> Vec<Id> {
        let after = after.map(Id::to_bytes);
        let mut found = Vec::new();
        self.visit(
            r,
            prefix,
            after.as_ref().map(|bytes| bytes.as_slice()),
            &mut |key, _| {
                if found.len() >= limit {
                    return ControlFlow::Break(());
                }
                found.extend(Id::from_slice(key));
                ControlFlow::Continue(())
            },
        );
        found
    }
}

fn bytes_of(key: &impl Key) -> Vec<u8> {
    let mut out = Vec::new();
    key.write(&mut out);
    out
}

//! Index helpers shared by the domains: finding due entries, and moving an entry when its record changes.

use std::ops::{ControlFlow, Range};

use crate::ids::Id;
use crate::read::Read;
use crate::tables::{Key, Present, Table};
use crate::txn::Txn;

/// Queries of an index whose keys are (time, id).
impl Table<Present> {
    /// Up to `limit` ids whose time is at or before `now`, earliest first.
    pub(crate) fn due(&self, r: &dyn Read, now: u64, limit: usize) -> Vec<Id> {
        self.due_keys(r, now, limit)
            .into_iter()
            .map(|(_, id)| id)
            .collect()
    }

    /// Like [`Table::due`], but returns each id with its time.
    pub(crate) fn due_keys(&self, r: &dyn Read, now: u64, limit: usize) -> Vec<(u64, Id)> {
        let mut found = Vec::new();
        self.visit(r, (), None, &mut |key, _| match time_of(key) {
            Some(time) if time <= now && found.len() < limit => {
                found.extend(Id::from_slice(&key[8..]).map(|id| (time, id)));
                ControlFlow::Continue(())
            }
            _ => ControlFlow::Break(()),
        });
        found
    }

    /// The earliest time in the index that lies in `times`. It steps over no deleted keys outside them.
    pub(crate) fn first_in(&self, r: &dyn Read, times: &Range<u64>) -> Option<u64> {
        let mut first = None;
        r.scan(&self.key(times.start), &self.key(times.end), &mut |key, _| {
            first = time_of(&key[1..]);
            ControlFlow::Break(())
        });
        first
    }

    /// The earliest time in the index, which is when a sweeper must run next.
    pub(crate) fn next_due(&self, r: &dyn Read) -> Option<u64> {
        let mut first = None;
        self.visit(r, (), None, &mut |key, _| {
            first = time_of(key);
            ControlFlow::Break(())
        });
        first
    }
}

fn time_of(key: &[u8]) -> Option<u64> {
    key.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

impl Txn<'_> {
    /// Moves a record's index entry; `None` means no entry. An unchanged key is not written.
    pub(crate) fn reindex<K: Key + PartialEq>(
        &mut self,
        table: &Table<Present>,
        before: Option<K>,
        after: Option<K>,
    ) {
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.delete(table, before);
        }
        if let Some(after) = after {
            self.mark(table, after);
        }
    }
}

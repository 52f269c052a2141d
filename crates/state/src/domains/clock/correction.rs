//! [`Correction`] maps the times that were stored with a wrong clock to true ones, in records and in index keys.
//!
//! A record and its index entries must be corrected with the same function. Each function depends only on the value,
//! so both then still agree.

use std::ops::ControlFlow;

use super::SKEW;
use crate::tables::{Key, Present, Table};
use crate::txn::Txn;

/// Larger values mean "never", and are left alone.
const NEVER: u64 = u64::MAX / 2;

/// One step back of log time.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Correction {
    /// How far log time goes back, in milliseconds.
    #[prost(uint64, tag = "1")]
    pub by_ms: u64,
    /// The last time that was recorded before log time jumped. 0 if the jump was not found: all times count as wrong.
    #[prost(uint64, tag = "2")]
    pub last_right: u64,
    /// The first time that was recorded after the jump, or 0.
    #[prost(uint64, tag = "3")]
    pub first_wrong: u64,
    /// The log index of the reset. Apply sets it.
    #[prost(uint64, tag = "4")]
    pub index: u64,
}

impl Correction {
    /// No time that was computed after the jump is earlier than this.
    pub(crate) fn wrong_since(self) -> u64 {
        self.first_wrong.min(self.last_right + self.by_ms)
    }

    /// Corrects an event's time or a deadline. A deadline that the jump has passed stays passed, because the cluster
    /// may have acted on that. The order of all times is kept.
    #[must_use]
    pub fn time(self, time: u64) -> u64 {
        if time >= self.wrong_since() {
            return self.expiry(time);
        }
        time.min(self.wrong_since().saturating_sub(self.by_ms).max(1))
    }

    /// Corrects the expiry of something that only reads compare with the time. If the jump has passed it and the true
    /// time has not, it is valid again.
    #[must_use]
    pub fn expiry(self, time: u64) -> u64 {
        if time == 0 || time < self.wrong_since() || time >= NEVER {
            return time;
        }
        time.saturating_sub(self.by_ms).max(1)
    }

    /// Corrects the end of a period that began at `start`, so that the period keeps its length. An end of 0 stays.
    pub(crate) fn period_end(self, start: u64, end: u64) -> u64 {
        end.saturating_sub(start - self.time(start))
    }

    /// The correction for the expiry of credentials. Log time stands still while a cluster that is ahead is off, so
    /// this assumes the earliest moment at which the jump can have happened.
    pub(crate) fn strict(self) -> Correction {
        Correction {
            by_ms: self.by_ms.max(self.first_wrong.saturating_sub(self.last_right)),
            ..self
        }
    }

    /// Corrects the expiry of a credential from before the jump. It stays if the jump explains the whole error.
    pub(crate) fn earlier_expiry(self, time: u64) -> u64 {
        let gap = self.first_wrong.saturating_sub(self.last_right);
        let unexplained = self.by_ms.saturating_sub(gap);
        if unexplained <= SKEW || time == 0 || time >= NEVER {
            return time;
        }
        // If the gap fits badly, it may be a real outage, in which the credential has really expired.
        let error = if unexplained > gap / 100 {
            self.by_ms
        } else {
            unexplained
        };
        time.saturating_sub(error).max(1)
    }

    /// Corrects the expiry of a credential from before the jump that may have been extended after it.
    pub(crate) fn extendable_expiry(self, time: u64) -> u64 {
        self.expiry(time).min(self.earlier_expiry(time))
    }

    /// Applies [`Correction::time`] to each of these fields.
    pub(crate) fn fields<'a>(self, fields: impl IntoIterator<Item = &'a mut u64>) {
        for field in fields {
            *field = self.time(*field);
        }
    }
}

/// A key as it is stored, without the table's tag.
struct Stored(Vec<u8>);

impl Key for Stored {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }
}

impl Txn<'_> {
    /// Passes every row of a table to `change`, and stores those that it changed. It updates no index.
    pub(crate) fn change_all<V>(&mut self, table: &Table<V>, change: impl Fn(&mut V))
    where
        V: prost::Message + Default + Clone + PartialEq,
    {
        let mut changed = Vec::new();
        table.visit(self, (), None, &mut |key, value| {
            let before = table.decode(value);
            let mut after = before.clone();
            change(&mut after);
            if after != before {
                changed.push((Stored(key.to_vec()), after));
            }
            ControlFlow::Continue(())
        });
        for (key, value) in changed {
            self.put(table, key, &value);
        }
    }

    /// Replaces the time in every key of an index. `offset` is the number of bytes before it.
    pub(crate) fn change_keys(&mut self, table: &Table<Present>, offset: usize, change: &dyn Fn(u64) -> u64) {
        let mut moved = Vec::new();
        for mut key in table.suffixes(self, (), usize::MAX) {
            let Some(before) = key.get(offset..).and_then(<[u8]>::first_chunk).copied() else {
                continue;
            };
            let after = change(u64::from_be_bytes(before)).to_be_bytes();
            if after != before {
                self.delete(table, Stored(key.clone()));
                key[offset..offset + after.len()].copy_from_slice(&after);
                moved.push(Stored(key));
            }
        }
        // Add the new keys last, because one of them may equal an old key.
        for key in moved {
            self.mark(table, key);
        }
    }
}

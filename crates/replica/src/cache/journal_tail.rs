//! [`JournalTail`] caches the newest journal rows for feed subscribers that keep up.
//!
//! Invariants: the rows are a gapless suffix of the journal, and views already show them. A subscriber whose cursor is
//! older gets a cache miss and reads the engine.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use palyra_state::{Cursor, Row};

use crate::MutexExt;

/// Number of rows kept: a few megabytes, or what a busy replica writes in half a second.
const ROWS: usize = 8 * 1024;

/// An in-memory copy of the newest journal rows.
#[derive(Default)]
pub(crate) struct JournalTail(Mutex<Rows>);

#[derive(Default)]
struct Rows {
    /// The cursor of the row just before the oldest cached row.
    before: Cursor,
    rows: VecDeque<Arc<Row>>,
}

impl JournalTail {
    /// Clears the cache after the state is opened or replaced. `last` is that state's newest row.
    pub(crate) fn begin(&self, last: Cursor) {
        let mut tail = self.0.locked();
        tail.before = last;
        tail.rows.clear();
    }

    /// Appends rows that are already written to the engine.
    pub(crate) fn extend(&self, rows: impl IntoIterator<Item = Row>) {
        let mut tail = self.0.locked();
        tail.rows.extend(rows.into_iter().map(Arc::new));
        let surplus = tail.rows.len().saturating_sub(ROWS);
        if let Some(gone) = surplus.checked_sub(1).and_then(|last| tail.rows.get(last)) {
            tail.before = gone.cursor();
            tail.rows.drain(..surplus);
        }
    }

    /// Returns up to `limit` rows after `cursor`, or `None` if some of them were evicted.
    pub(crate) fn after(&self, cursor: Cursor, limit: usize) -> Option<Vec<Arc<Row>>> {
        let tail = self.0.locked();
        if cursor < tail.before {
            return None;
        }
        let from = tail.rows.partition_point(|row| row.cursor() <= cursor);
        Some(tail.rows.range(from..).take(limit).cloned().collect())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn row(index: u64) -> Row {
        Row {
            index,
            ..Row::default()
        }
    }

    fn at(index: u64) -> Cursor {
        Cursor { index, ordinal: 0 }
    }

    fn indexes(journal_tail: &JournalTail, after: u64) -> Option<Vec<u64>> {
        let rows = journal_tail.after(at(after), 3)?;
        Some(rows.iter().map(|row| row.index).collect())
    }

    #[test]
    fn journal_cache_hits_for_recent_cursors_and_misses_for_old_ones() {
        let journal_tail = JournalTail::default();
        journal_tail.begin(at(5));
        assert_eq!(
            indexes(&journal_tail, 4),
            None,
            "row 5 may be one that the follower has not seen"
        );
        assert_eq!(indexes(&journal_tail, 5), Some(vec![]));
        journal_tail.extend([row(7), row(9)]);
        assert_eq!(indexes(&journal_tail, 5), Some(vec![7, 9]));
        assert_eq!(indexes(&journal_tail, 7), Some(vec![9]));
        journal_tail.extend((10..10 + ROWS as u64).map(row));
        assert_eq!(indexes(&journal_tail, 8), None, "7 and 9 have made room");
        assert_eq!(indexes(&journal_tail, 9), Some(vec![10, 11, 12]));
        journal_tail.begin(at(90_000));
        assert_eq!(indexes(&journal_tail, 9), None);
        assert_eq!(indexes(&journal_tail, 90_000), Some(vec![]));
    }
}

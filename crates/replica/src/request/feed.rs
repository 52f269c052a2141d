//! [`Feed`] streams journal rows to a subscriber, using only a cursor and a watch on the applied index.
//!
//! The journal is part of the replicated state, so subscribers see the same rows in the same order on every replica,
//! even if they start late. Subscribers that keep up read from the in-memory [`JournalTail`]. Rows that were trimmed
//! before being read are reported as a gap, never skipped silently.

use openraft::EntryPayload;
use palyra_state::journal::{self, Rows};
use palyra_state::{Cursor, Position, Row};
use palyra_storage::{Engine, Family};
use std::sync::Arc;
use tokio::sync::watch;

use crate::cache::journal_tail::JournalTail;
use crate::store::codec;
use crate::store::machine::Machine;
use crate::store::view::View;

/// Maximum number of rows in one item.
const PAGE: usize = 256;

/// One item of a journal [`Feed`].
#[derive(Clone, Debug, PartialEq)]
pub enum FeedItem {
    /// The next rows, in order; at least one.
    Rows(Vec<Arc<Row>>),
    /// Rows after the subscriber's cursor were trimmed. The feed resumes where the journal is complete.
    Gap {
        /// The first row after the gap.
        first: Cursor,
    },
}

/// A subscription to the journal.
pub struct Feed {
    engine: Arc<dyn Engine>,
    journal_tail: Arc<JournalTail>,
    applied: watch::Receiver<u64>,
    cursor: Cursor,
}

/// Returns the cursor unchanged, except that the `resume-off-by-one` mutant (a deliberate bug) skips one index.
fn resumed(after: Cursor) -> Cursor {
    let late = palyra_fault::planted("resume-off-by-one") && after != Cursor::default();
    Cursor {
        index: after.index + u64::from(late),
        ..after
    }
}

impl Feed {
    pub(crate) fn new(machine: &Machine, after: Cursor) -> Feed {
        Feed {
            engine: Arc::clone(machine.engine()),
            journal_tail: Arc::clone(machine.journal_tail()),
            applied: machine.watch(),
            cursor: resumed(after),
        }
    }

    /// The cursor of the last row returned.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Waits for the next item. Returns `None` after the replica is dropped. Cancel safe.
    pub async fn next(&mut self) -> Option<FeedItem> {
        loop {
            // Mark the index as seen before reading, so that an entry applied during the read wakes the wait below.
            self.applied.borrow_and_update();
            if let Some(item) = self.read() {
                return Some(item);
            }
            self.applied.changed().await.ok()?;
        }
    }

    /// The next item if there is one now.
    pub fn try_next(&mut self) -> Option<FeedItem> {
        self.read()
    }

    /// Used only by a mutant (deliberate bug): returns the rows of the next log entry, even if it is uncommitted.
    fn next_in_log(&self, view: &View) -> Option<Vec<Row>> {
        let index = view.index() + 1;
        let frame = self.engine.get(Family::Log, &index.to_be_bytes()).ok()??;
        let entry = codec::unseal_entry(&frame).ok()?;
        let EntryPayload::Normal(command) = entry.payload else {
            return None;
        };
        let envelope = palyra_state::decode(&command.bytes).ok()?;
        let term = entry.log_id.leader_id.term;
        let position = Position { term, index };
        let applied = palyra_state::apply(view, position, command.at_ms, &envelope, &command.bytes);
        (applied.rows.first()?.cursor() > self.cursor).then_some(applied.rows)
    }

    fn read(&mut self) -> Option<FeedItem> {
        let journal_tail = self.journal_tail.after(self.cursor, PAGE);
        // Mutant (deliberate bug): uncommitted log entries are reported as events.
        let early = palyra_fault::planted("events-before-commit");
        if let Some(rows) = journal_tail.filter(|rows| !early || !rows.is_empty()) {
            self.cursor = rows.last()?.cursor();
            return Some(FeedItem::Rows(rows));
        }
        let view = View::pin(&*self.engine);
        match journal::rows_after(&view, self.cursor, PAGE) {
            Rows::Rows(mut rows) => {
                if rows.is_empty() && early {
                    rows = self.next_in_log(&view).unwrap_or_default();
                }
                self.cursor = rows.last()?.cursor();
                Some(FeedItem::Rows(rows.into_iter().map(Arc::new).collect()))
            }
            Rows::Gap { first } => {
                self.cursor = journal::complete_after(&view);
                Some(FeedItem::Gap { first })
            }
        }
    }
}

//! Following the journal: a cursor and a watch on the applied index, nothing else.
//!
//! Every follower reads the journal that the state holds, so it sees the same rows in the same order on every
//! replica, and misses nothing by coming late. Who keeps up reads the rows as apply made them (`recent`). Rows that
//! were trimmed meanwhile are announced as a gap, never passed over.

use openraft::EntryPayload;
use palyra_state::journal::{self, Rows};
use palyra_state::{Cursor, Position, Row};
use palyra_storage::{Engine, Family};
use std::sync::Arc;
use tokio::sync::watch;

use crate::codec;
use crate::machine::Machine;
use crate::recent::Recent;
use crate::view::View;

/// Rows handed over at a time.
const PAGE: usize = 256;

/// What a follower of the journal gets.
#[derive(Clone, Debug, PartialEq)]
pub enum FeedItem {
    /// The next rows, in order; at least one.
    Rows(Vec<Arc<Row>>),
    /// Rows after the follower's cursor were trimmed. The feed goes on with the row from which on none is missing.
    Gap {
        /// That row.
        first: Cursor,
    },
}

/// A follower of the journal.
pub struct Feed {
    engine: Arc<dyn Engine>,
    recent: Arc<Recent>,
    applied: watch::Receiver<u64>,
    cursor: Cursor,
}

/// Planted: a follower goes on one row too late after it moved.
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
            recent: Arc::clone(machine.recent()),
            applied: machine.watch(),
            cursor: resumed(after),
        }
    }

    /// The last row that was handed over.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// The next item; waits until there is one. `None` once the replica is gone. Cancel safe.
    pub async fn next(&mut self) -> Option<FeedItem> {
        loop {
            // Marked as seen before reading: what is applied meanwhile wakes the next wait.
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

    /// Planted: the rows of the entry behind those that are applied, committed or not.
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
        let recent = self.recent.after(self.cursor, PAGE);
        // Planted: what is in the log is told as if it had happened.
        let early = palyra_fault::planted("events-before-commit");
        if let Some(rows) = recent.filter(|rows| !early || !rows.is_empty()) {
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

//! The database: following the journal within a size limit, and finding rows, newest first.
//!
//! Each indexed row has a *place*, whose id is its rowid in the full-text table. A place is *stale* when its row was
//! trimmed or the state has forgotten its output. A sweep frees stale places in the background, and a search checks
//! each hit, so that answers do not depend on how far the sweep has come or on when the index was built.
//!
//! FTS5 frees the pages of deleted rows only when it happens to merge them. So an index that reaches its limit is
//! emptied and built again from a *floor*, which leaves out the older half.

use std::path::Path;

use palyra_state::journal::{self, audience};
use palyra_state::{Cursor, Id, Read, Row, tables};
use rusqlite::{Connection, OptionalExtension as _, Result, params};

use crate::{Query, document};

const SCHEMA: &str = "
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA temp_store = MEMORY;
    PRAGMA wal_autocheckpoint = 128;
    PRAGMA journal_size_limit = 0;
    CREATE TABLE IF NOT EXISTS places (
        id INTEGER PRIMARY KEY AUTOINCREMENT, entry, ordinal, has_output, bytes, UNIQUE (entry, ordinal)
    );
    CREATE TABLE IF NOT EXISTS head (id INTEGER PRIMARY KEY, entry, ordinal, hash);
    CREATE TABLE IF NOT EXISTS build (id INTEGER PRIMARY KEY, floor_entry, floor_ordinal, bytes);
    INSERT OR IGNORE INTO build VALUES (1, 0, 0, 0);
    CREATE TABLE IF NOT EXISTS names (device TEXT PRIMARY KEY, name) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS renamed (id INTEGER PRIMARY KEY);
    CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5 (
        shown, hidden, content = '', contentless_delete = 1, tokenize = 'unicode61 remove_diacritics 2'
    );";
const EMPTY: &str = "
    DELETE FROM places; DELETE FROM head; DELETE FROM names; DELETE FROM renamed;
    INSERT INTO words (words) VALUES ('delete-all');";
const FIND: &str = "
    SELECT entry, ordinal, id, has_output FROM words CROSS JOIN places ON places.id = words.rowid
    WHERE words MATCH ?1 AND words.rowid <= ?2 ORDER BY words.rowid DESC LIMIT ?3";
const BEFORE: &str = "
    SELECT id FROM places WHERE (entry, ordinal) < (?1, ?2) ORDER BY entry DESC, ordinal DESC LIMIT 1";
const SWEEP: &str = "SELECT entry, ordinal, id, has_output FROM places WHERE id > ?1 ORDER BY id LIMIT ?2";
const RENAMED: &str =
    "SELECT entry, ordinal, id, has_output FROM renamed CROSS JOIN places USING (id) LIMIT ?1";
/// Rows of one transaction, for which a search may have to wait.
const BATCH_ROWS: u32 = 2_000;
/// Bytes of text of one transaction.
const BATCH_BYTES: u64 = 1 << 20;
/// What a place costs beside its text, in bytes.
const PLACE_BYTES: usize = 64;

/// An open index.
#[derive(Debug)]
pub struct Index {
    db: Connection,
    max_bytes: u64,
    /// The last place that the sweep has checked; 0 between two rounds.
    swept: i64,
    /// The journal's newest row when the last round began.
    round_began: Cursor,
}

/// A row that matches.
#[derive(Clone, Debug)]
pub struct Hit {
    /// The row, as the asker may see it.
    pub row: Row,
    /// The line of a program's output that matches; empty when none does.
    pub excerpt: String,
}

struct Place {
    id: i64,
    at: Cursor,
    /// Whether the state had the row's output when it was indexed.
    has_output: bool,
}

impl Place {
    fn is_stale(&self, state: &dyn Read) -> bool {
        if !self.has_output {
            return !tables::JOURNAL.has(state, (self.at.index, self.at.ordinal));
        }
        row_at(state, self.at).is_none_or(|row| !document::has_output(state, &row))
    }
}

fn cursor_of(found: &rusqlite::Row<'_>) -> Result<Cursor> {
    Ok(Cursor {
        index: found.get::<_, i64>(0)? as u64,
        ordinal: found.get(1)?,
    })
}

fn places(db: &Connection, query: &str, values: impl rusqlite::Params) -> Result<Vec<Place>> {
    let place = |found: &rusqlite::Row<'_>| {
        Ok(Place {
            at: cursor_of(found)?,
            id: found.get(2)?,
            has_output: found.get(3)?,
        })
    };
    db.prepare(query)?.query_map(values, place)?.collect()
}

fn row_at(state: &dyn Read, at: Cursor) -> Option<Row> {
    tables::JOURNAL.get(state, (at.index, at.ordinal))
}

/// The id of the last place before a cursor.
fn id_before(db: &Connection, at: Cursor) -> Result<Option<i64>> {
    db.query_row(
        BEFORE,
        params![i64::try_from(at.index).unwrap_or(i64::MAX), at.ordinal],
        |found| found.get(0),
    )
    .optional()
}

/// One transaction of changes.
struct Batch<'a> {
    db: rusqlite::Transaction<'a>,
    state: &'a dyn Read,
    bytes: u64,
    max_bytes: u64,
}

impl Batch<'_> {
    fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES.min(self.max_bytes / 64)
    }

    /// Indexes a row, at a new place or at the one that it had.
    fn add(&mut self, id: Option<i64>, row: &Row) -> Result<()> {
        let words = document::of(self.state, row);
        let bytes = (words.shown.len() + words.hidden.len() + PLACE_BYTES) as i64;
        let place = params![
            id,
            row.index as i64,
            row.ordinal,
            document::has_output(self.state, row),
            bytes
        ];
        self.db
            .execute("INSERT INTO places VALUES (?1, ?2, ?3, ?4, ?5)", place)?;
        let id = self.db.last_insert_rowid();
        if let Some((device, name)) = &words.device {
            self.note_name(*device, name)?;
        }
        let insert = "INSERT INTO words (rowid, shown, hidden) VALUES (?1, ?2, ?3)";
        self.db.execute(insert, params![id, words.shown, words.hidden])?;
        self.bytes += bytes as u64;
        Ok(())
    }

    /// Queues the places of a device that were indexed under another name. Every change of a name has a row.
    fn note_name(&self, device: Id, name: &str) -> Result<()> {
        let device = device.to_string();
        let known = self
            .db
            .query_row("SELECT name FROM names WHERE device = ?1", [&device], |found| {
                found.get(0)
            });
        let known: String = known.optional()?.unwrap_or_default();
        if known != name {
            self.db
                .execute("REPLACE INTO names VALUES (?1, ?2)", [&device, name])?;
            let queue = "INSERT OR IGNORE INTO renamed SELECT rowid FROM words WHERE words MATCH ?1";
            self.db.execute(queue, [format!("\"{device}\"")])?;
        }
        Ok(())
    }

    /// Indexes a place again from the present state, or frees it if its row is gone.
    fn refresh(&mut self, place: &Place) -> Result<()> {
        for table in ["words", "places", "renamed"] {
            self.db
                .execute(&format!("DELETE FROM {table} WHERE rowid = ?1"), [place.id])?;
        }
        row_at(self.state, place.at).map_or(Ok(()), |row| self.add(Some(place.id), &row))
    }

    fn commit(self) -> Result<()> {
        if self.bytes > 0 {
            self.db
                .execute("UPDATE build SET bytes = bytes + ?1", [self.bytes as i64])?;
        }
        self.db.commit()
    }
}

/// The name of the file. Another schema, other documents or another limit need another name, and so another index.
fn file_name(max_bytes: u64) -> String {
    format!("index-2-{max_bytes}.db")
}

impl Index {
    /// Opens or makes the index in `dir`, whose files stay below `max_bytes` in all.
    ///
    /// # Errors
    /// SQLite's, as with all methods here. The caller then deletes the folder.
    pub fn open(dir: &Path, max_bytes: u64) -> Result<Index> {
        let db = Connection::open(dir.join(file_name(max_bytes)))?;
        db.execute_batch(SCHEMA)?;
        Ok(Index {
            db,
            max_bytes,
            swept: 0,
            round_began: Cursor::default(),
        })
    }

    /// Whether `dir` holds an index of this release with this limit.
    #[must_use]
    pub fn exists(dir: &Path, max_bytes: u64) -> bool {
        dir.join(file_name(max_bytes)).exists()
    }

    fn batch<'a>(&'a self, state: &'a dyn Read) -> Result<Batch<'a>> {
        Ok(Batch {
            db: self.db.unchecked_transaction()?,
            state,
            bytes: 0,
            max_bytes: self.max_bytes,
        })
    }

    /// The cursor and hash of the newest row that is indexed.
    fn stored_head(&self) -> Result<Option<(Cursor, [u8; 32])>> {
        let read = |found: &rusqlite::Row<'_>| Ok((cursor_of(found)?, found.get(2)?));
        self.db
            .query_row("SELECT entry, ordinal, hash FROM head", [], read)
            .optional()
    }

    /// The newest row that is indexed, if it is a row of this journal.
    pub fn head(&self, state: &dyn Read) -> Result<Option<Row>> {
        let head = self.stored_head()?;
        Ok(head.and_then(|(at, hash)| row_at(state, at).filter(|row| row.hash.to_bytes() == hash)))
    }

    fn floor(&self) -> Result<Cursor> {
        self.db
            .query_row("SELECT floor_entry, floor_ordinal FROM build", [], cursor_of)
    }

    /// The time before which the size limit has left rows of `state` out; `None` when it has left none out.
    pub fn truncated_before(&self, state: &dyn Read) -> Result<Option<u64>> {
        let floor = self.floor()?;
        let is_truncated = floor != Cursor::default() && palyra_state::meta(state).journal_first <= floor;
        Ok(is_truncated.then(|| {
            journal::held_after(state, floor, 1)
                .pop()
                .map_or(1, |row| row.at_ms.max(1))
        }))
    }

    /// Empties the index, so that it is built from the rows after `floor`.
    fn restart(&self, floor: Cursor) -> Result<()> {
        let db = self.db.unchecked_transaction()?;
        db.execute_batch(EMPTY)?;
        db.execute(
            "REPLACE INTO build VALUES (1, ?1, ?2, 0)",
            params![floor.index as i64, floor.ordinal],
        )?;
        db.commit()
    }

    /// Restarts an index that is near its limit, with half as much text. The rest of the limit is room for one batch, a
    /// merge and the write-ahead log.
    fn make_room(&self) -> Result<()> {
        let number = |query: &str| self.db.query_row(query, [], |found| found.get::<_, i64>(0));
        let used =
            (number("PRAGMA page_count")? - number("PRAGMA freelist_count")?) * number("PRAGMA page_size")?;
        if used as u64 <= self.max_bytes / 3 * 2 {
            return Ok(());
        }
        let (mut room, mut floor) = (number("SELECT bytes FROM build")? / 2, self.floor()?);
        let mut newest_first = self
            .db
            .prepare("SELECT entry, ordinal, bytes FROM places ORDER BY id DESC")?;
        for place in newest_first.query_map([], |found| Ok((cursor_of(found)?, found.get::<_, i64>(2)?)))? {
            let (at, bytes) = place?;
            room -= bytes;
            if room < 0 {
                floor = at;
                break;
            }
        }
        self.restart(floor)
    }

    /// Does one batch of work. Says whether the index has caught up with `state`.
    pub fn follow(&mut self, state: &dyn Read) -> Result<bool> {
        let newest = palyra_state::meta(state).journal_last;
        if self.stored_head()?.is_some() && self.head(state)?.is_none() {
            // Another journal, or the index is so far behind that its newest row was trimmed.
            self.restart(Cursor::default())?;
        }
        self.make_room()?;
        let mut at = self.stored_head()?.map_or(self.floor()?, |(at, _)| at);
        let (mut batch, mut last) = (self.batch(state)?, None);
        for row in journal::held_after(state, at, BATCH_ROWS as usize) {
            batch.add(None, &row)?;
            (at, last) = (row.cursor(), Some(row.hash.to_bytes()));
            if batch.is_full() {
                break;
            }
        }
        if let Some(hash) = last {
            batch.db.execute(
                "REPLACE INTO head VALUES (1, ?1, ?2, ?3)",
                params![at.index as i64, at.ordinal, hash],
            )?;
        }
        for place in places(&batch.db, RENAMED, [BATCH_ROWS])? {
            if !batch.is_full() {
                batch.refresh(&place)?;
            }
        }
        batch.commit()?;
        self.sweep(state, newest)?;
        Ok(at >= newest && places(&self.db, RENAMED, [1])?.is_empty())
    }

    /// Frees the stale places of one batch. A round begins only if the journal has changed since the last one began.
    fn sweep(&mut self, state: &dyn Read, newest: Cursor) -> Result<()> {
        if self.swept == 0 && std::mem::replace(&mut self.round_began, newest) == newest {
            return Ok(());
        }
        let (checked, mut batch) = (
            places(&self.db, SWEEP, params![self.swept, BATCH_ROWS])?,
            self.batch(state)?,
        );
        for place in checked.iter().filter(|place| place.is_stale(state)) {
            batch.refresh(place)?;
        }
        batch.commit()?;
        self.swept = checked.get(BATCH_ROWS as usize - 1).map_or(0, |last| last.id);
        Ok(())
    }

    /// The newest `limit` rows before a cursor that match.
    pub fn find(
        &self,
        state: &dyn Read,
        query: &Query,
        is_viewer: bool,
        before: Option<Cursor>,
        limit: u32,
    ) -> Result<Vec<Hit>> {
        let newest = before
            .map_or(Ok(Some(i64::MAX)), |at| id_before(&self.db, at))?
            .unwrap_or(0);
        let found = loop {
            let found = places(
                &self.db,
                FIND,
                params![query.expression(is_viewer), newest, limit],
            )?;
            let stale: Vec<&Place> = found.iter().filter(|place| place.is_stale(state)).collect();
            if stale.is_empty() {
                break found;
            }
            let mut batch = self.batch(state)?;
            stale.into_iter().try_for_each(|place| batch.refresh(place))?;
            batch.commit()?;
        };
        let hit = |row: Row| {
            let taped = if is_viewer {
                String::new()
            } else {
                document::taped(state, &row)
            };
            Hit {
                excerpt: query.excerpt(&(document::output(state, &row) + &taped)),
                row: if is_viewer {
                    audience::for_viewer(&row)
                } else {
                    row
                },
            }
        };
        Ok(found
            .iter()
            .filter_map(|place| row_at(state, place.at))
            .map(hit)
            .collect())
    }
}

//! [`Index`] keeps a size-limited SQLite index in step with the journal, and searches it newest first.
//!
//! Each indexed row has a record in the `places` table, whose id is its rowid in the full-text table. A record is
//! *stale* if its row was trimmed or the state dropped its output. A background sweep refreshes stale records and a
//! search checks each hit, so results do not depend on the sweep's progress or on when the index was built.
//!
//! FTS5 frees the pages of deleted rows only when it merges them. So an index that reaches its limit is emptied and
//! rebuilt from a later cursor, the *floor*, which leaves out the older half.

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
/// Maximum rows per transaction. A search may have to wait for one transaction.
const BATCH_ROWS: u32 = 2_000;
/// Maximum bytes of text per transaction.
const BATCH_BYTES: u64 = 1 << 20;
/// The estimated overhead of one indexed row in bytes, in addition to its text.
const RECORD_BYTES: usize = 64;

/// An open index.
#[derive(Debug)]
pub struct Index {
    db: Connection,
    max_bytes: u64,
    /// The id of the last record that the sweep checked, or 0 between rounds.
    swept: i64,
    /// The journal's newest row when the last round began.
    round_began: Cursor,
}

/// A journal row that matches a query.
#[derive(Clone, Debug)]
pub struct Hit {
    /// The row, redacted for the caller's role.
    pub row: Row,
    /// The line of a program's output that matches; empty when none does.
    pub excerpt: String,
}

struct IndexedRecord {
    id: i64,
    at: Cursor,
    /// Whether the state had the row's output when it was indexed.
    has_output: bool,
}

impl IndexedRecord {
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

fn indexed_records(
    db: &Connection,
    query: &str,
    values: impl rusqlite::Params,
) -> Result<Vec<IndexedRecord>> {
    let record = |found: &rusqlite::Row<'_>| {
        Ok(IndexedRecord {
            at: cursor_of(found)?,
            id: found.get(2)?,
            has_output: found.get(3)?,
        })
    };
    db.prepare(query)?.query_map(values, record)?.collect()
}

fn row_at(state: &dyn Read, at: Cursor) -> Option<Row> {
    tables::JOURNAL.get(state, (at.index, at.ordinal))
}

/// Returns the id of the last indexed record before a cursor.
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

    /// Indexes a row, under its previous `id` if it has one.
    fn add(&mut self, id: Option<i64>, row: &Row) -> Result<()> {
        let words = document::of(self.state, row);
        let bytes = (words.shown.len() + words.hidden.len() + RECORD_BYTES) as i64;
        let record = params![
            id,
            row.index as i64,
            row.ordinal,
            document::has_output(self.state, row),
            bytes
        ];
        self.db
            .execute("INSERT INTO places VALUES (?1, ?2, ?3, ?4, ?5)", record)?;
        let id = self.db.last_insert_rowid();
        if let Some((device, name)) = &words.device {
            self.note_name(*device, name)?;
        }
        let insert = "INSERT INTO words (rowid, shown, hidden) VALUES (?1, ?2, ?3)";
        self.db.execute(insert, params![id, words.shown, words.hidden])?;
        self.bytes += bytes as u64;
        Ok(())
    }

    /// If a device was renamed, queues its records for reindexing. Every rename writes a journal row.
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

    /// Reindexes a record from the current state, or deletes it if its row was trimmed.
    fn refresh(&mut self, record: &IndexedRecord) -> Result<()> {
        for table in ["words", "places", "renamed"] {
            self.db
                .execute(&format!("DELETE FROM {table} WHERE rowid = ?1"), [record.id])?;
        }
        row_at(self.state, record.at).map_or(Ok(()), |row| self.add(Some(record.id), &row))
    }

    fn commit(self) -> Result<()> {
        if self.bytes > 0 {
            self.db
                .execute("UPDATE build SET bytes = bytes + ?1", [self.bytes as i64])?;
        }
        self.db.commit()
    }
}

/// Returns the index's file name. Change it whenever the schema or the documents change, to force a rebuild.
fn file_name(max_bytes: u64) -> String {
    format!("index-2-{max_bytes}.db")
}

impl Index {
    /// Opens or creates the index in `dir`. Its files stay below `max_bytes` in total.
    ///
    /// # Errors
    /// Any SQLite error, as for all methods here. The caller should then delete the directory.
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

    /// Returns the newest indexed row, or `None` if the current journal does not contain it.
    pub fn head(&self, state: &dyn Read) -> Result<Option<Row>> {
        let head = self.stored_head()?;
        Ok(head.and_then(|(at, hash)| row_at(state, at).filter(|row| row.hash.to_bytes() == hash)))
    }

    fn floor(&self) -> Result<Cursor> {
        self.db
            .query_row("SELECT floor_entry, floor_ordinal FROM build", [], cursor_of)
    }

    /// Returns the time before which the size limit excluded journal rows, or `None` if it excluded none.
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

    /// If the index is near its limit, restarts it with the newer half of its text. The rest of the limit is reserved
    /// for one batch, a merge and the write-ahead log.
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
        for record in newest_first.query_map([], |found| Ok((cursor_of(found)?, found.get::<_, i64>(2)?)))? {
            let (at, bytes) = record?;
            room -= bytes;
            if room < 0 {
                floor = at;
                break;
            }
        }
        self.restart(floor)
    }

    /// Indexes one batch of rows. Returns true if the index has caught up with `state`.
    pub fn follow(&mut self, state: &dyn Read) -> Result<bool> {
        let newest = palyra_state::meta(state).journal_last;
        if self.stored_head()?.is_some() && self.head(state)?.is_none() {
            // The index belongs to another journal, or is so far behind that its newest row was trimmed.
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
        for record in indexed_records(&batch.db, RENAMED, [BATCH_ROWS])? {
            if !batch.is_full() {
                batch.refresh(&record)?;
            }
        }
        batch.commit()?;
        self.sweep(state, newest)?;
        Ok(at >= newest && indexed_records(&self.db, RENAMED, [1])?.is_empty())
    }

    /// Refreshes one batch of stale records. A new round starts only if the journal changed since the last one.
    fn sweep(&mut self, state: &dyn Read, newest: Cursor) -> Result<()> {
        if self.swept == 0 && std::mem::replace(&mut self.round_began, newest) == newest {
            return Ok(());
        }
        let (checked, mut batch) = (
            indexed_records(&self.db, SWEEP, params![self.swept, BATCH_ROWS])?,
            self.batch(state)?,
        );
        for record in checked.iter().filter(|record| record.is_stale(state)) {
            batch.refresh(record)?;
        }
        batch.commit()?;
        self.swept = checked.get(BATCH_ROWS as usize - 1).map_or(0, |last| last.id);
        Ok(())
    }

    /// Returns the newest `limit` matching rows before the cursor `before`.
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
            let found = indexed_records(
                &self.db,
                FIND,
                params![query.expression(is_viewer), newest, limit],
            )?;
            let stale: Vec<&IndexedRecord> = found.iter().filter(|record| record.is_stale(state)).collect();
            if stale.is_empty() {
                break found;
            }
            let mut batch = self.batch(state)?;
            stale.into_iter().try_for_each(|record| batch.refresh(record))?;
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
            .filter_map(|record| row_at(state, record.at))
            .map(hit)
            .collect())
    }
}

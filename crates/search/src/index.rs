//! The database: following the journal, and finding rows, newest first.

use std::path::Path;

use palyra_state::journal::{self, Rows, audience};
use palyra_state::{Cursor, Read, Row, tables};
use rusqlite::{Connection, OptionalExtension as _, Result, params};

use crate::{Query, document};

/// A change of the schema or of the documents needs another name, so that an older file is not taken for this one.
const FILE: &str = "index-1.db";
const SCHEMA: &str = "
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA temp_store = MEMORY;
    CREATE TABLE IF NOT EXISTS places (id INTEGER PRIMARY KEY AUTOINCREMENT, entry, ordinal, UNIQUE (entry, ordinal));
    CREATE TABLE IF NOT EXISTS head (id INTEGER PRIMARY KEY, entry, ordinal, hash);
    CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5 (
        shown, hidden, content = '', contentless_delete = 1, tokenize = 'unicode61 remove_diacritics 2'
    );";
const FIND: &str = "
    SELECT entry, ordinal FROM words CROSS JOIN places ON places.id = words.rowid
    WHERE words MATCH ?1 AND words.rowid <= ?2 ORDER BY words.rowid DESC LIMIT ?3";
const BEFORE: &str = "
    SELECT id FROM places WHERE (entry, ordinal) < (?1, ?2) ORDER BY entry DESC, ordinal DESC LIMIT 1";
/// Rows and bytes of one transaction, for which a search may have to wait.
const BATCH: (usize, usize) = (2_000, 1 << 20);

/// An open index.
#[derive(Debug)]
pub struct Index(Connection);

/// A row that matches.
#[derive(Clone, Debug)]
pub struct Hit {
    /// The row, as the asker may see it.
    pub row: Row,
    /// The line of a program's output that matches; empty when none does.
    pub excerpt: String,
}

fn cursor_of(found: &rusqlite::Row<'_>) -> Result<Cursor> {
    Ok(Cursor {
        index: found.get::<_, i64>(0)? as u64,
        ordinal: found.get(1)?,
    })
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

impl Index {
    /// Opens or makes the index in `dir`.
    ///
    /// # Errors
    /// SQLite's, as with all methods here. The caller then deletes the folder.
    pub fn open(dir: &Path) -> Result<Index> {
        let db = Connection::open(dir.join(FILE))?;
        db.execute_batch(SCHEMA)?;
        Ok(Index(db))
    }

    /// The newest row that is indexed, if it is a row of this journal.
    pub fn head(&self, state: &dyn Read) -> Result<Option<Row>> {
        let read = |found: &rusqlite::Row<'_>| Ok((cursor_of(found)?, found.get::<_, [u8; 32]>(2)?));
        let head = self
            .0
            .query_row("SELECT entry, ordinal, hash FROM head", [], read)
            .optional()?;
        Ok(head.and_then(|(at, hash)| row_at(state, at).filter(|row| row.hash.to_bytes() == hash)))
    }

    /// Indexes one batch of rows and forgets trimmed ones. Says whether the index has all of `state` now.
    pub fn follow(&mut self, state: &dyn Read) -> Result<bool> {
        let (head, meta) = (
            self.head(state)?.map(|row| row.cursor()),
            palyra_state::meta(state),
        );
        let rows = match journal::rows_after(state, head.unwrap_or(meta.journal_trimmed), BATCH.0) {
            Rows::Rows(rows) if !rows.is_empty() => rows,
            _ => return Ok(true),
        };
        let db = self.0.transaction()?;
        if head.is_none() {
            db.execute_batch("DELETE FROM places; INSERT INTO words (words) VALUES ('delete-all');")?;
        } else if let Some(trimmed) = id_before(&db, meta.journal_first)? {
            db.execute("DELETE FROM words WHERE rowid <= ?1", [trimmed])?;
            db.execute("DELETE FROM places WHERE id <= ?1", [trimmed])?;
        }
        let mut place = db.prepare("INSERT INTO places (entry, ordinal) VALUES (?1, ?2)")?;
        let mut words = db.prepare("INSERT INTO words (rowid, shown, hidden) VALUES (?1, ?2, ?3)")?;
        let (mut last, mut bytes) = (&rows[0], 0);
        for row in &rows {
            let (shown, hidden) = document::of(state, row);
            words.execute(params![
                place.insert(params![row.index as i64, row.ordinal])?,
                shown,
                hidden
            ])?;
            (last, bytes) = (row, bytes + shown.len() + hidden.len());
            if bytes > BATCH.1 {
                break;
            }
        }
        drop((place, words));
        db.execute(
            "REPLACE INTO head VALUES (1, ?1, ?2, ?3)",
            params![last.index as i64, last.ordinal, last.hash.to_bytes()],
        )?;
        db.commit()?;
        Ok(last.cursor() == meta.journal_last)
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
            .map_or(Ok(Some(i64::MAX)), |at| id_before(&self.0, at))?
            .unwrap_or(0);
        let mut find = self.0.prepare(FIND)?;
        let readable = |row: &Row| {
            let taped = if is_viewer {
                String::new()
            } else {
                document::taped(state, row)
            };
            document::output(state, row) + &taped
        };
        let mut hits = Vec::new();
        for at in find.query_map(params![query.expression(is_viewer), newest, limit], cursor_of)? {
            hits.extend(row_at(state, at?).map(|row| Hit {
                excerpt: query.excerpt(&readable(&row)),
                row: if is_viewer {
                    audience::for_viewer(&row)
                } else {
                    row
                },
            }));
        }
        Ok(hits)
    }
}

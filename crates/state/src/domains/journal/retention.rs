//! Journal retention from feature level 5: the [`Retention`] settings, and a [`Ledger`] for each [`Class`] of rows.
//!
//! All rows share one table and one hash chain. Trimming a class leaves gaps in that chain, so each class also has its
//! own hash chain, and its ledger stores the first and last hash. The oldest rows of a class are trimmed first, so the
//! class's own chain has no gaps.
//!
//! Invariants: either every class has a ledger or none has; the work per log entry is bounded. The one exception is the
//! entry that creates the ledgers, which reads all existing rows (at most [`limits::JOURNAL_ROWS`]).

use std::ops::ControlFlow;

use super::class::Class;
use super::{Cursor, Row, audience, has_prefix, read_after};
use crate::ids::Digest;
use crate::meta::{Meta, meta};
use crate::read::Read;
use crate::txn::Txn;
use crate::{Feature, cluster, limits, tables};

/// Limits on the age and number of journal rows.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Retention {
    /// Rows older than this many milliseconds are removed, whatever their class.
    #[prost(uint64, tag = "1")]
    pub max_age_ms: u64,
    /// The maximum number of [`Class::Routine`] rows.
    #[prost(uint64, tag = "2")]
    pub routine_rows: u64,
    /// The maximum number of rows in each high-volume audit class, such as renewals and denials.
    #[prost(uint64, tag = "3")]
    pub automatic_rows: u64,
}

impl Retention {
    /// The maximum number of rows of a class; `None` if only age removes them.
    #[must_use]
    pub fn max_rows(&self, class: Class) -> Option<u64> {
        match class {
            Class::Audit => None,
            Class::Routine => Some(self.routine_rows),
            _ => Some(self.automatic_rows),
        }
    }
}

/// The current retention settings.
#[must_use]
pub fn retention(r: &dyn Read) -> Retention {
    tables::JOURNAL_RETENTION.get(r, ()).unwrap_or(Retention {
        max_age_ms: limits::JOURNAL_AGE,
        routine_rows: limits::JOURNAL_ROWS,
        automatic_rows: limits::JOURNAL_AUTOMATIC_ROWS,
    })
}

/// The row count, hash chain and trimming position of one class.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Ledger {
    /// The number of stored rows.
    #[prost(uint64, tag = "1")]
    pub rows: u64,
    /// The class's chain hash before its oldest stored row.
    #[prost(message, required, tag = "2")]
    pub start: Digest,
    /// The class's chain hash after its newest row.
    #[prost(message, required, tag = "3")]
    pub head: Digest,
    /// The cursor at which trimming resumes. The class has no earlier rows.
    #[prost(message, required, tag = "4")]
    pub oldest: Cursor,
    /// Time of the row at `oldest`.
    #[prost(uint64, tag = "5")]
    pub oldest_at: u64,
    /// Whether trimming hit its scan limit. If so, the row at `oldest` may be of another class or due for removal.
    #[prost(bool, tag = "6")]
    pub unfinished: bool,
    /// The class's rows up to this cursor were trimmed; zero if none were.
    #[prost(message, required, tag = "7")]
    pub trimmed: Cursor,
    /// Time of the newest row that was removed because of the row limit; 0 when none was.
    #[prost(uint64, tag = "8")]
    pub displaced_at: u64,
}

impl Ledger {
    fn add(&mut self, cursor: Cursor, at_ms: u64, hash: Digest) {
        if self.rows == 0 {
            (self.oldest, self.oldest_at, self.unfinished) = (cursor, at_ms, false);
        }
        self.rows += 1;
        self.head = extend(self.head, hash);
    }

    /// Whether the class has rows to trim. The age limit has an hour of slack, so that old rows are removed in batches.
    fn is_due(&self, class: Class, retention: &Retention, now: u64) -> bool {
        let is_old = now.saturating_sub(self.oldest_at) > retention.max_age_ms + limits::HOUR;
        let is_full = retention.max_rows(class).is_some_and(|max| self.rows > max);
        self.rows > 0 && (self.unfinished || is_old || is_full)
    }
}

/// Extends a class's chain hash with one more row.
#[must_use]
pub fn extend(chain: Digest, row_hash: Digest) -> Digest {
    Digest::of([chain.to_bytes(), row_hash.to_bytes()].as_flattened())
}

/// The ledger of a class; `None` below feature level 5.
#[must_use]
pub fn ledger(r: &dyn Read, class: Class) -> Option<Ledger> {
    tables::JOURNAL_LEDGERS.get(r, class as u32)
}

/// Whether the leader should propose [`super::Trim`]. It is needed because other entries trim only classes they add to.
#[must_use]
pub fn is_trim_due(r: &dyn Read, now: u64) -> bool {
    let retention = retention(r);
    let now = meta(r).deletion_time(now);
    let is_due = |class| ledger(r, class).is_some_and(|it| it.is_due(class, &retention, now));
    Class::ALL.into_iter().any(is_due)
}

/// The cursor after which no row was trimmed, considering only actions with one of these comma-separated prefixes.
#[must_use]
pub fn complete_after_for(r: &dyn Read, prefixes: &str) -> Cursor {
    let any = meta(r).journal_trimmed;
    if prefixes.is_empty() || any == Cursor::default() {
        return any;
    }
    let is_wanted = |class: &Class| {
        let mut actions = audience::all().map(|known| known.action);
        actions.any(|action| Class::of(action) == *class && has_prefix(action, prefixes))
    };
    let trimmed = |class| ledger(r, class).map_or(any, |it| it.trimmed);
    Class::ALL
        .into_iter()
        .filter(is_wanted)
        .map(trimmed)
        .max()
        .unwrap_or_default()
}

/// Whether the journal is trimmed per retention class. It is not when the fault harness forces a short journal.
pub(super) fn is_by_class(r: &dyn Read) -> bool {
    cluster::has(r, Feature::JournalClasses) && !palyra_fault::planted("journal-short")
}

/// The fields of a row that retention reads.
#[derive(Clone, PartialEq, prost::Message)]
struct Stub {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint32, tag = "2")]
    ordinal: u32,
    #[prost(uint64, tag = "3")]
    at_ms: u64,
    #[prost(string, tag = "5")]
    action: String,
    #[prost(message, required, tag = "10")]
    hash: Digest,
}

impl Stub {
    fn cursor(&self) -> Cursor {
        Cursor {
            index: self.index,
            ordinal: self.ordinal,
        }
    }
}

/// Visits the rows from `first` on.
fn visit(r: &dyn Read, first: Cursor, mut each: impl FnMut(Stub) -> ControlFlow<()>) {
    let table = tables::JOURNAL.parts::<Stub>();
    let (from, to) = (table.key((first.index, first.ordinal)), table.key(u64::MAX));
    r.scan(&from, &to, &mut |_, value| each(table.decode(value)));
}

/// Adds an entry's stored rows to the ledgers and trims their classes. Returns false if the cluster does not trim by
/// class yet.
pub(super) fn account(txn: &mut Txn<'_>, meta: &mut Meta, rows: &[Row]) -> bool {
    let mut ledgers: [Option<Ledger>; Class::ALL.len()] = Default::default();
    for row in rows {
        let class = Class::of(&row.action);
        let Some(mut it) = ledgers[class as usize].or_else(|| ledger(txn, class)) else {
            return is_by_class(txn) && open(txn, meta);
        };
        it.add(row.cursor(), row.at_ms, row.hash);
        ledgers[class as usize] = Some(it);
    }
    let (retention, trims_all) = (
        retention(txn),
        rows.iter().any(|row| row.action.starts_with("journal.")),
    );
    for class in Class::ALL {
        let untouched = || trims_all.then(|| ledger(txn, class)).flatten();
        let Some(mut it) = ledgers[class as usize].or_else(untouched) else {
            continue;
        };
        if it.is_due(class, &retention, meta.deletion_time(txn.now)) {
            trim(
                txn,
                meta,
                (class, &mut it),
                &retention,
                limits::JOURNAL_SCAN + rows.len(),
            );
        }
        txn.put(&tables::JOURNAL_LEDGERS, class as u32, &it);
    }
    true
}

/// Creates the ledgers from all stored rows, so that rows from a lower feature level get the same protection.
fn open(txn: &mut Txn<'_>, meta: &Meta) -> bool {
    let empty = Ledger {
        trimmed: meta.journal_trimmed,
        ..Ledger::default()
    };
    let mut ledgers = [empty; Class::ALL.len()];
    visit(txn, meta.journal_first, |row| {
        ledgers[Class::of(&row.action) as usize].add(row.cursor(), row.at_ms, row.hash);
        ControlFlow::Continue(())
    });
    for class in Class::ALL {
        txn.put(&tables::JOURNAL_LEDGERS, class as u32, &ledgers[class as usize]);
    }
    true
}

/// Removes the oldest rows of a class that are too old or too many, reading at most `budget` rows.
fn trim(
    txn: &mut Txn<'_>,
    meta: &mut Meta,
    (class, it): (Class, &mut Ledger),
    retention: &Retention,
    budget: usize,
) {
    // Remove a few extra rows, so that the next entries need not trim.
    let keep = match retention.max_rows(class) {
        Some(max) if it.rows > max => max - limits::JOURNAL_TRIM,
        _ => u64::MAX,
    };
    let oldest_kept = meta.deletion_time(txn.now).saturating_sub(retention.max_age_ms);
    let (mut gone, mut read) = (Vec::new(), 0);
    let corrections = crate::clock::shared_corrections(txn);
    visit(txn, it.oldest, |mut row| {
        read += 1;
        row.at_ms = corrections.true_time(row.index, row.at_ms);
        (it.oldest, it.oldest_at, it.unfinished) = (row.cursor(), row.at_ms, read > budget);
        if it.unfinished || it.rows == 0 {
            return ControlFlow::Break(());
        }
        if Class::of(&row.action) != class {
            return ControlFlow::Continue(());
        }
        if row.at_ms >= oldest_kept {
            if it.rows <= keep {
                return ControlFlow::Break(());
            }
            it.displaced_at = row.at_ms;
        }
        (it.rows, it.start, it.trimmed) = (it.rows - 1, extend(it.start, row.hash), row.cursor());
        gone.push(row);
        ControlFlow::Continue(())
    });
    for row in &gone {
        txn.delete(&tables::JOURNAL, (row.index, row.ordinal));
    }
    meta.journal_rows -= gone.len() as u64;
    if let Some(last) = gone.last().filter(|last| last.cursor() > meta.journal_trimmed) {
        (meta.journal_trimmed, meta.journal_trimmed_hash) = (last.cursor(), last.hash);
    }
    if gone
        .first()
        .is_some_and(|first| first.cursor() == meta.journal_first)
    {
        let next: Option<Stub> = read_after(txn, meta.journal_first, 1).pop();
        meta.journal_first = next.as_ref().map(Stub::cursor).unwrap_or_default();
    }
}

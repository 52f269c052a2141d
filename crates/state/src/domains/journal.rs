//! The journal: a hash-chained history with one [`Row`] per event, written in the same log entry as the event.
//!
//! Rows never contain secrets or payloads. A rejected command writes no row; replicas report denied calls afterwards
//! with [`RecordDenials`]. Invariants: cursors strictly increase; a row's hash covers all its fields and the previous
//! row; trimming removes the oldest rows of a [`Class`], so there are gaps between old audit rows but none after
//! [`complete_after`]. Action names are stable, because feed readers and auditors match on them.

pub mod audience;
mod chain;
mod class;
mod downtime;
mod retention;
mod rules;
mod streams;

pub use chain::{Broken, Summary, verify, verify_all};
pub use class::Class;
pub(crate) use downtime::off_between;
pub use palyra_types::journal::{Cursor, Row, row_hash};
pub use retention::{Ledger, Retention, complete_after_for, extend, is_trim_due, ledger, retention};
pub(crate) use rules::apply;
pub use rules::{Denial, RecordDenials, SetRetention, Trim};
pub use streams::{CloseStream, OpenStream, Stream};

pub use crate::commands::journal::{Action, Command};

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use crate::Feature;
use crate::check::cut;
use crate::ids::Digest;
use crate::limits;
use crate::meta::{Meta, meta};
use crate::read::Read;
use crate::tables;
use crate::teams::records;
use crate::txn::Txn;

/// The detail keys that name objects related to a row's subject, such as a job's node or a lease's run.
const RELATED: [&str; 9] = [
    "approval", "device", "grant", "job", "lease", "operator", "run", "schedule", "work",
];

/// The devices that the details of a row about a batch list, as ids.
pub fn listed_devices(detail: &BTreeMap<String, String>) -> impl Iterator<Item = &str> {
    let ids = detail.get("devices").into_iter().flat_map(|ids| ids.split(' '));
    ids.filter(|id| crate::Id::parse(id).is_some())
}

/// Everything that a row is about: its subject, and the related objects and devices that its details name.
pub fn subjects<'a>(subject: &'a str, detail: &'a BTreeMap<String, String>) -> impl Iterator<Item = &'a str> {
    let related = RELATED.iter().filter_map(|name| detail.get(*name));
    related
        .map(String::as_str)
        .chain([subject])
        .chain(listed_devices(detail))
}

/// Whether an action begins with one of these comma-separated prefixes. Every action matches an empty list.
#[must_use]
pub fn has_prefix(action: &str, prefixes: &str) -> bool {
    let mut prefixes = prefixes
        .split(',')
        .map(str::trim)
        .filter(|prefix| !prefix.is_empty())
        .peekable();
    prefixes.peek().is_none() || prefixes.any(|prefix| action.starts_with(prefix))
}

/// The `message` detail for the final row of a job or run. Below feature level 5 it is empty, and so omitted.
pub(crate) fn failure_message(r: &dyn Read, message: Option<&String>) -> String {
    message
        .filter(|_| crate::cluster::has(r, Feature::JournalDetails))
        .cloned()
        .unwrap_or_default()
}

/// The result of reading the journal after a cursor.
#[derive(Clone, Debug, PartialEq)]
pub enum Rows {
    /// The rows in order; empty if the reader is up to date.
    Rows(Vec<Row>),
    /// Rows after the reader's cursor were trimmed.
    Gap {
        /// The first row after the gap.
        first: Cursor,
    },
}

/// Up to `limit` rows after `after`, or a gap if some of them were trimmed.
///
/// After a gap, resume at [`complete_after`], or read the older audit rows with [`held_after`].
#[must_use]
pub fn rows_after(r: &dyn Read, after: Cursor, limit: usize) -> Rows {
    let trimmed = complete_after(r);
    if after < trimmed {
        return Rows::Gap {
            first: first_after(r, trimmed),
        };
    }
    Rows::Rows(read_after(r, after, limit))
}

/// Up to `limit` stored rows after `after`, skipping trimmed ones. The caller must report any gaps.
#[must_use]
pub fn held_after(r: &dyn Read, after: Cursor, limit: usize) -> Vec<Row> {
    read_after(r, after, limit)
}

/// The cursor of the first stored row after `after`; zero if there is none.
#[must_use]
pub fn first_after(r: &dyn Read, after: Cursor) -> Cursor {
    let first: Option<Link> = read_after(r, after, 1).pop();
    first.as_ref().map(Link::cursor).unwrap_or_default()
}

/// The cursor of the newest trimmed row, after which [`rows_after`] finds no gap; zero if nothing was trimmed.
#[must_use]
pub fn complete_after(r: &dyn Read) -> Cursor {
    meta(r).journal_trimmed
}

/// The newest `count` rows, oldest first.
#[must_use]
pub fn last_rows(r: &dyn Read, count: usize) -> Vec<Row> {
    let mut rows = Vec::new();
    if count == 0 {
        return rows;
    }
    let (from, to) = (tables::JOURNAL.key(0u64), tables::JOURNAL.key(u64::MAX));
    r.scan_rev(&from, &to, &mut |_, value| {
        rows.push(tables::JOURNAL.decode(value));
        if rows.len() < count {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    rows.reverse();
    rows
}

/// Turns the events that an entry emitted into rows, stores them, and trims a few old rows.
pub(crate) fn append(txn: &mut Txn<'_>, meta: &mut Meta) -> Vec<Row> {
    let mut rows = Vec::new();
    for (ordinal, mut draft) in (0u32..).zip(txn.take_drafts()) {
        meta.has_teams |= draft.action == "team.created";
        if meta.has_teams {
            // The entry may have deleted the subject.
            let of = |r: &dyn Read| records::of_row(r, draft.action, &draft.subject, &draft.detail);
            let teams = of(txn).or_else(|| records::is_removal(draft.action).then(|| of(txn.before()))?);
            draft
                .detail
                .extend(teams.map(|it| (records::DETAIL.to_owned(), it.to_string())));
        }
        debug_assert!(
            cfg!(test) || audience::audience(draft.action).is_some(),
            "{} is not in journal/audience.rs: say there who sees it",
            draft.action
        );
        let mut row = Row {
            index: txn.index,
            ordinal,
            at_ms: txn.now,
            actor: cut(
                draft.actor.unwrap_or_else(|| txn.actor.to_string()),
                limits::DETAIL_VALUE,
            ),
            action: draft.action.to_owned(),
            subject: draft.subject,
            request_id: txn.request_id,
            detail: draft.detail,
            prev_hash: meta.journal_head,
            hash: Digest::ZERO,
        };
        row.hash = row_hash(&row);
        txn.put(&tables::JOURNAL, (row.index, row.ordinal), &row);
        if meta.journal_rows == 0 {
            meta.journal_first = row.cursor();
        }
        meta.journal_rows += 1;
        meta.journal_last = row.cursor();
        meta.journal_head = row.hash;
        rows.push(row);
    }
    if !rows.is_empty() && !retention::account(txn, meta, &rows) {
        trim(txn, meta, rows.len() as u64);
    }
    rows
}

/// The maximum number of stored rows. The fault harness can lower it, since a test cannot produce 200,000 rows.
fn rows_held() -> u64 {
    if palyra_fault::planted("journal-short") {
        2_000
    } else {
        limits::JOURNAL_ROWS
    }
}

/// The fields of a row that trimming reads.
#[derive(Clone, PartialEq, prost::Message)]
struct Link {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint32, tag = "2")]
    ordinal: u32,
    #[prost(message, required, tag = "10")]
    hash: Digest,
}

impl Link {
    fn cursor(&self) -> Cursor {
        Cursor {
            index: self.index,
            ordinal: self.ordinal,
        }
    }
}

/// Trims the journal below feature level 5, where all rows share one limit. Removes as many rows as the entry added
/// (possibly a thousand) plus a margin, so that the next entries need not trim.
fn trim(txn: &mut Txn<'_>, meta: &mut Meta, added: u64) {
    let surplus = meta.journal_rows.saturating_sub(rows_held()).min(added);
    if surplus == 0 {
        return;
    }
    let count = (surplus + limits::JOURNAL_TRIM) as usize;
    let oldest: Vec<Link> = read_after(txn, meta.journal_trimmed, count + 1);
    for row in &oldest[..count.min(oldest.len())] {
        txn.delete(&tables::JOURNAL, (row.index, row.ordinal));
        meta.journal_rows -= 1;
        meta.journal_trimmed = row.cursor();
        meta.journal_trimmed_hash = row.hash;
    }
    meta.journal_first = oldest.get(count).map(Link::cursor).unwrap_or_default();
}

/// Up to `limit` rows after `after`, decoding only the fields that `P` declares.
fn read_after<P: prost::Message + Default>(r: &dyn Read, after: Cursor, limit: usize) -> Vec<P> {
    let table = tables::JOURNAL.parts::<P>();
    let mut from = table.key((after.index, after.ordinal));
    from.push(0);
    let mut rows = Vec::new();
    r.scan(&from, &table.key(u64::MAX), &mut |_, value| {
        if rows.len() >= limit {
            return ControlFlow::Break(());
        }
        rows.push(table.decode(value));
        ControlFlow::Continue(())
    });
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Id;
    use crate::actor::Actor;
    use crate::read::MemRead;

    /// Applies one log entry that writes `count` journal rows.
    fn entry(state: &mut MemRead, index: u64, count: usize, rows_held: Option<u64>) {
        let mut meta = meta(state);
        meta.journal_rows = rows_held.unwrap_or(meta.journal_rows);
        let mut txn = Txn::new(state, index, index, &Actor::System, Id::ZERO);
        for number in 0..count {
            txn.emit("test.row", number, []);
        }
        append(&mut txn, &mut meta);
        txn.put(&tables::META, (), &meta);
        let writes = txn.into_writes();
        state.absorb(&writes);
    }

    #[test]
    fn reader_is_told_about_the_gap_when_the_journal_is_trimmed() {
        let mut state = MemRead::new();
        for index in 1..=5 {
            entry(&mut state, index, 30, None);
        }
        assert_eq!(verify_all(&state).unwrap().rows, 150);
        let seen = Cursor { index: 2, ordinal: 0 };
        // Pretend that the journal is full, so this entry trims the oldest rows plus a margin.
        entry(&mut state, 6, 2, Some(limits::JOURNAL_ROWS));
        let held: Vec<Row> = read_after(&state, Cursor::default(), 100);
        assert_eq!(held[0].cursor(), Cursor { index: 3, ordinal: 6 });
        assert_eq!(meta(&state).journal_first, held[0].cursor());
        assert_eq!(
            rows_after(&state, seen, 10),
            Rows::Gap {
                first: held[0].cursor()
            }
        );
        assert_eq!(
            rows_after(&state, complete_after(&state), 100),
            Rows::Rows(held.clone())
        );
        // A reader that has seen exactly what was trimmed has missed nothing.
        let exact = Cursor { index: 3, ordinal: 5 };
        assert_eq!(rows_after(&state, exact, 100), Rows::Rows(held.clone()));
        assert_eq!(
            verify(held.clone(), meta(&state).journal_trimmed_hash)
                .unwrap()
                .rows,
            86
        );
        assert!(verify(held, Digest::ZERO).is_err());
    }

    #[test]
    fn journal_verification_detects_missing_rows() {
        let mut state = MemRead::new();
        for index in 1..=3 {
            entry(&mut state, index, 2, None);
        }
        for (cursor, problem) in [
            (
                Cursor { index: 1, ordinal: 0 },
                "it does not follow the row before it",
            ),
            (
                Cursor { index: 2, ordinal: 1 },
                "it does not follow the row before it",
            ),
            (Cursor { index: 3, ordinal: 1 }, "the newest rows are missing"),
        ] {
            let mut cut = state.clone();
            let key = tables::JOURNAL.key((cursor.index, cursor.ordinal));
            cut.absorb(&BTreeMap::from([(key, None)]));
            assert_eq!(verify_all(&cut).unwrap_err().problem, problem);
        }
    }

    #[test]
    fn journal_verification_detects_corrupt_or_misplaced_rows() {
        let mut state = MemRead::new();
        for index in 1..=3 {
            entry(&mut state, index, 2, None);
        }
        let key = tables::JOURNAL.key((2u64, 1u32));
        let row = state.get(&key).unwrap();
        let mut cut = state.clone();
        cut.absorb(&BTreeMap::from([(key.clone(), Some(row.slice(..row.len() - 1)))]));
        let broken = verify_all(&cut).unwrap_err();
        assert_eq!(broken.cursor, Cursor { index: 2, ordinal: 1 });
        assert_eq!(broken.problem, "it cannot be read");
        // Move the row but keep its neighbours, so that the hash chain alone cannot detect the move.
        let mut moved = state.clone();
        let elsewhere = tables::JOURNAL.key((2u64, 7u32));
        moved.absorb(&BTreeMap::from([(key, None), (elsewhere, Some(row))]));
        let broken = verify_all(&moved).unwrap_err();
        assert_eq!(broken.cursor, Cursor { index: 2, ordinal: 7 });
        assert_eq!(broken.problem, "it is not where it says");
    }

    /// The fault harness implements this hash separately. Its test in `jepsen/check/src/journal/tests.rs` expects the
    /// same value for this row.
    #[test]
    fn journal_row_hash_matches_a_known_value() {
        let detail = [("generation", "2"), ("platform", "linux/x86_64")];
        let row = Row {
            index: 258,
            ordinal: 3,
            at_ms: 1_700_000_000_123,
            actor: "operator/x".into(),
            action: "node.registered".into(),
            subject: "a".into(),
            request_id: Id::parse("01J00000000000000000000007").unwrap(),
            detail: detail.map(|(name, value)| (name.into(), value.into())).into(),
            prev_hash: Digest::from_bytes([0x11; 32]),
            hash: Digest::ZERO,
        };
        let pinned = "408b2a5d04584c5242bcab21ee6ac0ffbc7a6e33839389f16651d37cf6823745";
        assert_eq!(row_hash(&row).to_string(), pinned);
    }

    #[test]
    fn latest_journal_rows_are_returned_oldest_first() {
        let mut state = MemRead::new();
        entry(&mut state, 1, 3, None);
        entry(&mut state, 2, 2, None);
        let cursors: Vec<_> = last_rows(&state, 3)
            .iter()
            .map(|row| (row.index, row.ordinal))
            .collect();
        assert_eq!(cursors, [(1, 2), (2, 0), (2, 1)]);
        assert!(last_rows(&state, 0).is_empty());
    }
}

//! The journal's hash chain and its verification, used online, offline and on a copied data directory.
//!
//! The `prev_hash` chain is verified for the rows after the newest trimmed row. Older rows have gaps between them, so
//! they are verified by their class's own chain (see `retention`).

use std::fmt;
use std::ops::ControlFlow;

use prost::Message as _;

use super::retention::{extend, is_by_class};
use super::{Class, Cursor, Row, ledger, row_hash};
use crate::ids::Digest;
use crate::meta::meta;
use crate::read::Read;
use crate::tables;

/// The result of verifying a chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of rows.
    pub rows: u64,
    /// The cursor of the first row; zero if there are no rows.
    pub first: Cursor,
    /// The cursor of the last row; zero if there are no rows.
    pub last: Cursor,
    /// The hash of the last row, or the starting hash if there are no rows.
    pub head: Digest,
    /// The SHA-256 of the latest chain hash of every audit class; zero below feature level 5.
    pub audit_head: Digest,
}

/// Describes where and why a hash chain fails verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The cursor of the offending row.
    pub cursor: Cursor,
    /// A description of the problem.
    pub problem: &'static str,
    /// The expected hash.
    pub expected: Digest,
    /// The hash that was found.
    pub found: Digest,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the journal is broken at {}.{}: {} (expected {}, found {})",
            self.cursor.index, self.cursor.ordinal, self.problem, self.expected, self.found
        )
    }
}

impl std::error::Error for Broken {}

/// Verifies consecutive rows. `start` is the hash of the row before the first.
///
/// # Errors
/// [`Broken`] at the first invalid row.
pub fn verify(rows: impl IntoIterator<Item = Row>, start: Digest) -> Result<Summary, Broken> {
    let mut summary = Summary {
        head: start,
        ..Summary::default()
    };
    for row in rows {
        check_row(&mut summary, &row)?;
    }
    Ok(summary)
}

fn check_row(summary: &mut Summary, row: &Row) -> Result<(), Broken> {
    let cursor = row.cursor();
    let broken = |problem, expected, found| {
        Err(Broken {
            cursor,
            problem,
            expected,
            found,
        })
    };
    let hash = row_hash(row);
    if row.prev_hash != summary.head {
        return broken(
            "it does not follow the row before it",
            summary.head,
            row.prev_hash,
        );
    }
    if row.hash != hash {
        return broken("its contents do not match its hash", hash, row.hash);
    }
    if summary.rows > 0 && cursor <= summary.last {
        return broken("its cursor does not rise", hash, row.hash);
    }
    if summary.rows == 0 {
        summary.first = cursor;
    }
    summary.rows += 1;
    summary.last = cursor;
    summary.head = hash;
    Ok(())
}

/// Decodes a stored row. A corrupt row is reported as an error instead of halting the process.
fn read_row(key: &[u8], value: &[u8]) -> Result<Row, Broken> {
    let number = |bytes: &[u8]| bytes.iter().fold(0u64, |sum, byte| (sum << 8) | u64::from(*byte));
    let (index, ordinal) = key.split_at(key.len().min(8));
    let cursor = Cursor {
        index: number(index),
        ordinal: number(ordinal) as u32,
    };
    let broken = |problem| Broken {
        cursor,
        problem,
        expected: Digest::ZERO,
        found: Digest::of(value),
    };
    let row = Row::decode(value).map_err(|_| broken("it cannot be read"))?;
    if tables::JOURNAL.key((row.index, row.ordinal))[1..] != *key {
        return Err(broken("it is not where it says"));
    }
    Ok(row)
}

/// Checks each retention class's row count and hash against its ledger. Returns the audit classes' hashes, joined.
fn check_classes(ledgers: &[super::Ledger], chains: Vec<(u64, Digest, Cursor)>) -> Result<Vec<u8>, Broken> {
    let mut heads = Vec::new();
    for ((class, it), (rows, head, last)) in Class::ALL.into_iter().zip(ledgers).zip(chains) {
        if (rows, head) != (it.rows, it.head) {
            let problem = match class {
                Class::Routine => "a routine row was removed, added or replaced",
                _ => "an audit row was removed, added or replaced",
            };
            return Err(Broken {
                cursor: last,
                problem,
                expected: it.head,
                found: head,
            });
        }
        if class != Class::Routine {
            heads.extend(head.to_bytes());
        }
    }
    Ok(heads)
}

/// Verifies the whole stored journal, including that no row is missing at either end.
///
/// # Errors
/// [`Broken`] at the first invalid row.
pub fn verify_all(r: &dyn Read) -> Result<Summary, Broken> {
    let meta = meta(r);
    let mut summary = Summary {
        head: meta.journal_trimmed_hash,
        ..Summary::default()
    };
    let ledgers: Option<Vec<_>> = Class::ALL.into_iter().map(|class| ledger(r, class)).collect();
    // For each retention class: the row count, the running hash and the newest row's cursor.
    let mut chains: Vec<_> = ledgers
        .iter()
        .flatten()
        .map(|it| (0, it.start, it.trimmed))
        .collect();
    let mut check = |row: Row| {
        let Some(chain) = chains.get_mut(Class::of(&row.action) as usize) else {
            return check_row(&mut summary, &row);
        };
        *chain = (chain.0 + 1, extend(chain.1, row.hash), row.cursor());
        if row.cursor() > meta.journal_trimmed {
            return check_row(&mut summary, &row);
        }
        // The previous row may have been trimmed, so `prev_hash` cannot be checked.
        summary.head = row.prev_hash;
        check_row(&mut summary, &row)?;
        summary.head = meta.journal_trimmed_hash;
        Ok(())
    };
    let mut broken = None;
    // Scan from the start, not from the trimmed cursor, so that rows hidden before it are found too.
    tables::JOURNAL.visit(
        r,
        (),
        None,
        &mut |key, value| match read_row(key, value).and_then(&mut check) {
            Ok(()) => ControlFlow::Continue(()),
            Err(found) => {
                broken = Some(found);
                ControlFlow::Break(())
            }
        },
    );
    if let Some(broken) = broken {
        return Err(broken);
    }
    let end = |problem| Broken {
        cursor: summary.last,
        problem,
        expected: meta.journal_head,
        found: summary.head,
    };
    if summary.head != meta.journal_head {
        return Err(end("the newest rows are missing"));
    }
    if ledgers.is_none() && is_by_class(r) {
        return Err(end("the chains of its classes of rows are missing"));
    }
    let heads = check_classes(&ledgers.unwrap_or_default(), chains)?;
    if summary.rows != meta.journal_rows {
        return Err(end("the number of rows is not what the state says"));
    }
    if !heads.is_empty() {
        summary.audit_head = Digest::of(&heads);
    }
    Ok(summary)
}

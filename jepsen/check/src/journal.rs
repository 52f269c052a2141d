//! Checker for the `journal` workload: clients continuously read the hash-chained journal from every replica.
//!
//! A CURSOR is `[index, ordinal]`: the index of a log entry, and a row's position within the entry, from 0.
//!
//! | `f` | call | answer (`ok`) |
//! |---|---|---|
//! | `tail` | `{"after": CURSOR or null}` | `{"after", "rows": [ROW, ...], "end": BOOL}` or `{"after", "gap"}` |
//! | `rows` | the same, after everything has ended | the same |
//! | `head` | `{}` | `{"rows": COUNT, "first": CURSOR, "last": CURSOR, "head": HEX, "intact": BOOL}` |
//!
//! A ROW is `{"index", "ordinal", "at_ms", "actor", "action", "subject", "request", "detail": {NAME: TEXT}, "prev":
//! HEX, "hash": HEX}`. `after: null` starts at the oldest retained row. `end` means that the replica has no later row
//! yet. `gap` is a CURSOR before which rows were trimmed. `rev` is the index that the response reflects, and `node` is
//! the replica. Rows identical to those of an earlier event may be replaced by a reference: `{"event": INDEX, "from":
//! POSITION IN ITS ROWS, "count": NUMBER OF ROWS}`.
//!
//! Checks:
//! - `journal.gapless`: the rows of each response follow the requested cursor and each other: indexes rise, and
//!   ordinals count from 0.
//! - `journal.chain`: each row's hash matches its contents, and its `prev` is the previous row's hash. The very first
//!   row has a zero `prev`.
//! - `journal.one-history`: all responses of all replicas agree on the row at each cursor. No response has a row
//!   between two rows that are adjacent in another response.
//! - `journal.heads`: each head has the hash of the row at its cursor and the right row count, and is intact.
//! - `journal.mutations`: an acknowledged write has exactly one entry, at the reported index (at or before it for a
//!   `"duplicate"` response; none for `"quiet": true`). A failed write has none, and a write with an unknown outcome at
//!   most one. No actor in [`Facts::actors`] has an entry without a request. This covers operations with a request id
//!   that are named in [`Facts::journaled`] or [`JOURNALED`].
//! - `journal.state`: a register read at a revision returns the version in the register's last row at or before that
//!   revision. Runs only with [`Facts::registers`].
//! - `journal.converged`: at the end, each replica in [`Facts::replicas`] has every acknowledged entry.
//!
//! A journal that passes becomes [`Canonical`], and is used to resolve requests with unknown outcomes.
//!
//! [`Facts::actors`]: crate::context::Facts::actors
//! [`Facts::journaled`]: crate::context::Facts::journaled
//! [`Facts::registers`]: crate::context::Facts::registers
//! [`Facts::replicas`]: crate::context::Facts::replicas

pub(crate) mod again;
mod book;
mod hash;
mod requests;
#[cfg(test)]
pub(crate) mod tests;

use crate::context::Context;
use crate::history::History;
use crate::resolve::Canonical;
use crate::verdict::Check;

pub use book::{Book, Cursor, Row, Seen};
pub(crate) use book::{cursor_of, node, show};

/// The names of this workload's operations.
pub const FUNCTIONS: &[&str] = &["tail", "rows", "head"];

/// The operations that write a journal entry by default.
pub const JOURNALED: &[&str] = &["write", "cas", "delete", "append"];

/// Whether responses to the operation `f` contain journal rows.
pub(crate) fn shows_rows(f: &str) -> bool {
    matches!(f, "tail" | "rows")
}

/// Runs the `journal` checks on a history.
#[must_use]
pub fn check(history: &History, context: &Context) -> Vec<Check> {
    match Book::read(history) {
        Ok(book) => judge(history, context, &book),
        Err(why) => vec![Check::unknown("journal.history", why)],
    }
}

/// Runs the `journal` checks with a [`Book`] that was already built from the history.
#[must_use]
pub fn judge(history: &History, context: &Context, book: &Book<'_>) -> Vec<Check> {
    let ops = history.ops();
    let mut checks = book.checks();
    checks.push(requests::mutations(&ops, context, book));
    if let Some(registers) = &context.facts.registers {
        checks.push(requests::state(&ops, registers, book));
    }
    checks.push(requests::converged(&ops, context, book));
    checks
}

/// Returns the cluster's final journal if the rows read have no gaps, a valid hash chain and no forks.
#[must_use]
pub fn canonical(history: &History, context: &Context) -> Option<Canonical> {
    let book = Book::read(history).ok()?;
    if book.rows.is_empty() || !book.checks().iter().all(Check::holds) {
        return None;
    }
    let mut canonical = Canonical {
        whole: context.facts.settled && book.whole,
        ..Canonical::default()
    };
    for (cursor, seen) in &book.rows {
        let request = seen.row.request.clone();
        canonical.revs.entry(request).or_insert(cursor.0);
    }
    Some(canonical)
}

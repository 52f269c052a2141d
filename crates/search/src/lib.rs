//! The full-text index of one replica: SQLite FTS5 over the journal and the output of jobs and runs.
//!
//! The index holds words and cursors, and may be deleted at any time. Invariants: a hit is read from the state; a
//! viewer's words are matched only against what a viewer sees; what a user types is never FTS5 syntax.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod document;
mod index;
mod query;
#[cfg(test)]
mod tests;
mod text;

pub use index::{Hit, Index};
pub use query::Query;
pub use rusqlite::Error;

//! A replica's full-text [`Index`]: SQLite FTS5 over the journal and the output of jobs and runs.
//!
//! The index holds only words and cursors, and may be deleted at any time. Invariants: each hit is read from the state;
//! a viewer's query matches only text that viewers may read; user input is never interpreted as FTS5 syntax.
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

//! Audit exports: batches of journal rows as lines of JSON, and their offline verification.
//!
//! The leader chooses a batch with [`next_batch`] and commits its range. It then sends what [`render`] returns. A
//! [`Verifier`] needs only those lines, and [`LaterRows`] finds in them what a restore has lost. Everything here is a
//! pure function of its input.

mod batch;
mod later;
mod line;
mod verify;

pub use batch::{Rendered, export_after, next_batch, render};
pub use later::{Ending, INCOMPLETE_FILE, LaterChanges, LaterRows, Review, Target};
pub use line::Position;
pub use verify::{Finding, Kind, Report, Selection, Verifier};

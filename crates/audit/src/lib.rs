//! Audit exports: batches of journal rows as lines of JSON, and their offline verification.
//!
//! The leader chooses a batch with [`next_batch`] and commits its range. It then sends what [`render`] returns. A
//! [`Verifier`] needs only those lines. Everything here is a pure function of its input.

mod batch;
mod line;
mod verify;

pub use batch::{Rendered, next_batch, render};
pub use line::Position;
pub use verify::{Finding, Kind, Report, Selection, Verifier};

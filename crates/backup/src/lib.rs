//! The backup file, and what `palyra` asks of `palyrad` to restore one. docs/backup.md has the format.
//!
//! What never lives here: the database whose files a backup holds.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod file;
mod manifest;
pub mod offline;
mod progress;
#[cfg(test)]
mod tests;

pub use file::{Error, FORMAT, Reader, Writer};
pub use manifest::{Contents, Manifest, Part};
pub use progress::{Progress, size_text};

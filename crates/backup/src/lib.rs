//! The backup file format (see docs/backup.md), and the requests that `palyra` sends to `palyrad` to restore a backup.
//!
//! This crate treats the database as opaque files and never opens it.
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

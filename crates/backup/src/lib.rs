//! The backup file format (docs/guides/backup.md), and the restore requests that `palyra` sends to `palyrad`.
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

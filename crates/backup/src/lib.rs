//! The format of backups and of the log [`archive`], and the restore requests of `palyra` to `palyrad`.
//!
//! This crate treats the database as opaque files and never opens it.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod archive;
mod file;
mod manifest;
pub mod offline;
mod progress;
#[cfg(test)]
mod tests;

pub use file::{Error, FORMAT, Reader, Writer};
pub use manifest::{Contents, Kind, Manifest, Part};
pub use progress::{Progress, size_text};

//! The log archive: [`Segment`]s of committed log entries, stored beside the backups (docs/reference/archive.md).
//!
//! A [`Listing`] derives from the names of a store's files how far a restore can get, and [`Listing::replay`] chooses
//! the segments that it applies. Segments may overlap, because committed entries are the same on every replica.

mod listing;
mod segment;
#[cfg(test)]
mod tests;

pub use listing::{Listing, Replayed, Span, Step, backup_name, name_prefix, name_start, parse_backup_name};
pub use segment::{SEGMENT_BYTES, SEGMENT_FILE_MAX, Segment};

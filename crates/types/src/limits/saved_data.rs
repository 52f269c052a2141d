//! The limits of saved data.

use super::{DAY, MINUTE, SECOND};

/// The shortest time between two copies. Each copy is a log entry.
pub const EVERY_MIN: u64 = 10 * SECOND;
/// The longest time between two copies.
pub const EVERY_MAX: u64 = 30 * DAY;
/// How many copies of a machine are kept by default.
pub const KEEP: u32 = 3;
/// The most copies of a machine. One entry may have to delete all of them.
pub const KEEP_MAX: u32 = 30;
/// The default size of the largest copy, in bytes.
pub const MAX_BYTES: u64 = 100 << 20;
/// The longest time after which a machine asks again what to save or restore, unless its link is metered.
pub const ASK_EVERY: u64 = 5 * MINUTE;

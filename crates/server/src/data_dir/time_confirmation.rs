//! [`Confirmation`]: the file in which `palyrad reset-time` records that this machine's clock is right.
//!
//! A replica cannot tell a clock that is behind from a log time that is ahead, so it needs a person's word. Anyone who
//! can write the data directory already has the cluster's keys. The word holds for a day, and only for a clock that
//! has not gone back since.

use std::path::Path;

use palyra_pki::ca::BACKDATE_MS;
use palyra_state::limits::DAY;
use serde::{Deserialize, Serialize};

use crate::data_dir::files::{self, FilesError};

const FILE: &str = "reset-time.json";

/// A request to set log time back, and what has become of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    /// The time that the clock showed when the person confirmed it.
    pub(crate) confirmed_at_ms: u64,
    /// The person, for the journal.
    pub(crate) asked_by: String,
    /// Why the last attempt failed. The replica keeps trying.
    #[serde(default)]
    pub(crate) problem: String,
    /// Set when the replica is done: the milliseconds by which it set log time back, which may be 0.
    #[serde(default)]
    pub(crate) set_back_ms: Option<u64>,
}

impl Confirmation {
    /// Reads the file. A missing or malformed one confirms nothing.
    pub(crate) fn read(dir: &Path) -> Option<Confirmation> {
        serde_json::from_slice(&std::fs::read(dir.join(FILE)).ok()?).ok()
    }

    /// Writes the file. It is readable for all, because root may write it for the replica's user.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), FilesError> {
        let text = serde_json::to_vec(self).unwrap_or_default();
        files::replace(&dir.join(FILE), &text, 0o644)
    }

    pub(crate) fn remove(dir: &Path) -> Result<(), FilesError> {
        files::remove(&dir.join(FILE))
    }

    /// Whether this confirms a clock that shows `now_ms`.
    pub(crate) fn covers(&self, now_ms: u64) -> bool {
        now_ms + BACKDATE_MS >= self.confirmed_at_ms && now_ms < self.confirmed_at_ms.saturating_add(DAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_covers_neither_an_earlier_clock_nor_a_later_day() {
        let confirmation = Confirmation {
            confirmed_at_ms: 100 * DAY,
            asked_by: String::new(),
            problem: String::new(),
            set_back_ms: None,
        };
        assert!(confirmation.covers(100 * DAY + 1));
        assert!(!confirmation.covers(99 * DAY) && !confirmation.covers(101 * DAY));
    }
}

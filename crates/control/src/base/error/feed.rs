//! [`FeedRefusal`]: why a replica cannot open or continue an event feed or a search.

use std::fmt;

use crate::base::error::Class;

/// An error in opening or reading the event feed. Each variant has a page in `docs/errors`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedRefusal {
    /// The cursor is ahead of this replica, which cannot reach the leader to catch up.
    NotYet {
        /// The reader's cursor.
        cursor: String,
        /// The last log index that this replica has applied.
        applied: u64,
    },
    /// The cursor is ahead of the cluster's log.
    Beyond {
        /// The reader's cursor.
        cursor: String,
        /// The cluster's last applied log index.
        applied: u64,
    },
    /// The cursor belongs to another cluster.
    Elsewhere {
        /// The cluster id that the reader gave.
        found: String,
        /// This cluster's id.
        expected: String,
    },
    /// The reader stopped reading for too long.
    Stalled,
    /// The configuration of this replica turns the full-text search off.
    SearchOff,
}

impl FeedRefusal {
    pub(crate) fn code(&self) -> &'static str {
        match self {
            FeedRefusal::NotYet { .. } => "E1070",
            FeedRefusal::Beyond { .. } => "E1071",
            FeedRefusal::Elsewhere { .. } => "E1072",
            FeedRefusal::Stalled => "E1073",
            FeedRefusal::SearchOff => "E1075",
        }
    }

    pub(crate) fn class(&self) -> Class {
        match self {
            FeedRefusal::NotYet { .. } => Class::Unavailable,
            FeedRefusal::Beyond { .. } | FeedRefusal::SearchOff => Class::Precondition,
            FeedRefusal::Elsewhere { .. } => Class::Invalid,
            FeedRefusal::Stalled => Class::Exhausted,
        }
    }

    pub(crate) fn is_retryable(&self) -> bool {
        matches!(self, FeedRefusal::NotYet { .. } | FeedRefusal::Stalled)
    }

    pub(crate) fn next(&self) -> String {
        match self {
            FeedRefusal::NotYet { .. } => "ask another replica, or this one again in a moment".to_owned(),
            FeedRefusal::Beyond { .. } => {
                "list again, and follow from that list's index: palyra journal tail".to_owned()
            }
            FeedRefusal::Elsewhere { .. } => {
                "use the context of the cursor's cluster: palyra context ls".to_owned()
            }
            FeedRefusal::SearchOff => {
                "search the rows without an index: palyra journal --search WORD".to_owned()
            }
            FeedRefusal::Stalled => {
                "read faster, or with a filter, and resume from the last cursor".to_owned()
            }
        }
    }
}

impl fmt::Display for FeedRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FeedRefusal::NotYet { cursor, applied } => {
                write!(
                    f,
                    "cursor {cursor} is not there yet: this replica has applied {applied}"
                )
            }
            FeedRefusal::Beyond { cursor, applied } => {
                write!(
                    f,
                    "cursor {cursor} is beyond the end of this cluster's log at {applied}"
                )
            }
            FeedRefusal::Elsewhere { found, expected } => {
                write!(f, "the cursor belongs to cluster {found}, not to {expected}")
            }
            FeedRefusal::SearchOff => f.write_str("search is turned off at this replica (search.enabled)"),
            FeedRefusal::Stalled => f.write_str("the reader of the feed stopped reading for too long"),
        }
    }
}

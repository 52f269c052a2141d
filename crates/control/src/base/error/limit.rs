//! [`LimitRefusal`]: a caller has reached a limit of this replica. Both kinds are temporary.

use std::fmt;
use std::time::Duration;

use palyra_state::shares::Rate;

use crate::base::error::{Error, Refusal};
use crate::base::pace::Pace;

/// A limit that a caller has reached. Each has a page in `docs/errors`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LimitRefusal {
    /// The caller has used up its share of an in-memory pool of this replica.
    Share {
        /// The principal that the call counts against.
        holder: String,
        /// The pool's name.
        pool: &'static str,
        /// The principal's current share of the pool.
        share: u64,
    },
    /// The caller has exceeded the rate limit for audited writes.
    WriteRate {
        /// The principal that the write counts against.
        holder: String,
        /// The name of the setting: `credentials` or `changes`.
        setting: &'static str,
        /// The configured rate.
        rate: Rate,
        /// Milliseconds until the next write is allowed.
        wait_ms: u64,
    },
}

impl LimitRefusal {
    pub(crate) fn code(&self) -> &'static str {
        match self {
            LimitRefusal::Share { .. } => "E1095",
            LimitRefusal::WriteRate { .. } => "E1096",
        }
    }

    pub(crate) fn pace(&self) -> Option<Pace> {
        match self {
            LimitRefusal::Share { .. } => None,
            LimitRefusal::WriteRate { wait_ms, .. } => Some(Pace::after(Duration::from_millis(*wait_ms))),
        }
    }

    pub(crate) fn next(&self) -> String {
        match self {
            LimitRefusal::Share { .. } => {
                "close some or wait for them to finish: `palyra limit pools` shows the use".to_owned()
            }
            LimitRefusal::WriteRate { setting, wait_ms, .. } => format!(
                "try again in {}s, or ask an admin to raise the limit on {setting}: see `palyra limit set --help`",
                wait_ms.div_ceil(1_000)
            ),
        }
    }
}

impl fmt::Display for LimitRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LimitRefusal::Share { holder, pool, share } => {
                write!(
                    f,
                    "{holder} may hold {share} of this replica's {pool}, and this call needs more"
                )
            }
            LimitRefusal::WriteRate {
                holder,
                setting,
                rate,
                ..
            } => {
                write!(f, "{holder} reached the rate limit of {rate} for {setting}")
            }
        }
    }
}

impl From<LimitRefusal> for Error {
    fn from(refusal: LimitRefusal) -> Error {
        Refusal::Limit(refusal).into()
    }
}

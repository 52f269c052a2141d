//! [`Pace`], the retry delay that a replica gives to refused callers, and [`SessionRefusal`].
//!
//! The minimum delay and the jitter are sent separately, and each node draws its own delay, so that thousands do not
//! reconnect at once.

use std::fmt;
use std::time::Duration;

use crate::base::error::{Class, Error, Refusal};

/// When a caller should retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pace {
    /// The minimum delay.
    pub after: Duration,
    /// The maximum random jitter to add to the delay.
    pub spread: Duration,
}

impl Error {
    /// Returns the suggested retry delay, if the error has one.
    #[must_use]
    pub fn pace(&self) -> Option<Pace> {
        match self {
            Error::Refused(Refusal::Session(refusal)) => refusal.pace(),
            Error::Refused(Refusal::Limit(refusal)) => refusal.pace(),
            Error::Rejected(reject) if reject.kind() == palyra_state::Code::JobRateExceeded => Some(
                Pace::after(Duration::from_millis(reject.args.last()?.parse().ok()?)),
            ),
            _ => None,
        }
    }
}

impl Pace {
    /// A fixed delay without jitter.
    pub(crate) fn after(after: Duration) -> Pace {
        Pace {
            after,
            spread: Duration::ZERO,
        }
    }

    /// No minimum delay, only jitter.
    #[must_use]
    pub fn spread_over(spread: Duration) -> Pace {
        Pace {
            after: Duration::ZERO,
            spread,
        }
    }
}

/// Why a replica refuses a session, or a warning that session settings differ between replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionRefusal {
    /// This replica is shutting down and accepts no sessions.
    Draining {
        /// When to retry.
        pace: Pace,
    },
    /// Too many nodes are waiting for a session, so this replica cannot serve them all in time.
    TooManyAttaches {
        /// The number of nodes that are waiting.
        waiting: usize,
        /// When to retry.
        pace: Pace,
    },
    /// The replicas have different values of `max_staleness`. Used only as a warning in the status.
    StalenessDiffers {
        /// Each replica's value, as text.
        values: String,
    },
}

impl SessionRefusal {
    /// Returns the stable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            SessionRefusal::Draining { .. } => "E1050",
            SessionRefusal::TooManyAttaches { .. } => "E1051",
            SessionRefusal::StalenessDiffers { .. } => "E1052",
        }
    }

    /// Returns the error class.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            SessionRefusal::Draining { .. } => Class::Unavailable,
            SessionRefusal::TooManyAttaches { .. } => Class::Exhausted,
            SessionRefusal::StalenessDiffers { .. } => Class::Precondition,
        }
    }

    /// Returns when to retry, or `None` if a retry would not help.
    #[must_use]
    pub fn pace(&self) -> Option<Pace> {
        match self {
            SessionRefusal::Draining { pace } | SessionRefusal::TooManyAttaches { pace, .. } => Some(*pace),
            SessionRefusal::StalenessDiffers { .. } => None,
        }
    }

    /// Returns the suggested next step for the user.
    #[must_use]
    pub fn next(&self) -> String {
        match self {
            SessionRefusal::Draining { .. } => "connect to another replica".to_owned(),
            SessionRefusal::TooManyAttaches { pace, .. } => {
                let wait = pace.after.as_millis();
                format!("retry in {wait} ms, here or at another replica")
            }
            SessionRefusal::StalenessDiffers { .. } => {
                "set timers.max_staleness to one value in every palyrad.toml, and restart".to_owned()
            }
        }
    }
}

impl fmt::Display for SessionRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SessionRefusal::Draining { .. } => {
                f.write_str("this replica is shutting down and accepts no sessions")
            }
            SessionRefusal::TooManyAttaches { waiting, .. } => {
                let cause = "nodes wait to be attached here, more than can be served in time";
                write!(f, "{waiting} {cause}")
            }
            SessionRefusal::StalenessDiffers { values } => {
                write!(f, "max_staleness is not the same on all replicas: {values}")
            }
        }
    }
}

impl From<SessionRefusal> for Error {
    fn from(refusal: SessionRefusal) -> Error {
        Refusal::Session(refusal).into()
    }
}

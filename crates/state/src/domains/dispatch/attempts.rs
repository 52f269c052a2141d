//! Parts of a dispatch record: [`Priority`], [`Retry`] policy, earlier [`Attempt`]s, local confirmation, late result.
//!
//! All are bounded: a record holds at most [`limits::ATTEMPTS_KEPT`] attempts and one late result.

use super::Dispatch;
use crate::ids::{Digest, Id};
use crate::limits;
use crate::nodes::Capability;

/// A dispatch's priority class. A higher class is queued as if it had been submitted earlier, so it does not always run
/// first; see [`Priority::rank`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Priority {
    /// The default priority.
    Normal = 0,
    /// Runs after normal dispatches.
    Low = 1,
    /// Runs before normal dispatches.
    High = 2,
}

impl Priority {
    /// All priorities, highest first.
    pub const ALL: [Priority; 3] = [Priority::High, Priority::Normal, Priority::Low];

    /// The priority's stable name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Parses a priority's name. The empty string means `normal`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Priority> {
        match text {
            "" => Some(Priority::Normal),
            text => Priority::ALL.into_iter().find(|one| one.as_str() == text),
        }
    }

    /// The dispatch's sort key in its node's queue: the submission time, plus [`limits::PRIORITY_LEAD`] for each class
    /// below `high`. So a dispatch that has waited long enough runs before newer ones of a higher class, and nothing
    /// starves.
    #[must_use]
    pub fn rank(self, submitted_at: u64) -> u64 {
        let behind = match self {
            Priority::High => 0,
            Priority::Normal => 1,
            Priority::Low => 2,
        };
        submitted_at + behind * limits::PRIORITY_LEAD
    }
}

/// The retry policy of an idempotent dispatch. A dispatch without a policy runs once.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Retry {
    /// The maximum number of deliveries, including the first.
    #[prost(uint32, tag = "1")]
    pub max_attempts: u32,
    /// The backoff before the second attempt, in milliseconds. Doubles with each attempt, up to
    /// [`limits::BACKOFF_MAX`].
    #[prost(uint64, tag = "2")]
    pub backoff_ms: u64,
    /// The failures to retry: the node's error codes, [`SESSION_LOST`], or [`ANY_FAILURE`].
    #[prost(string, repeated, tag = "3")]
    pub on: Vec<String>,
}

/// The [`Retry::on`] value that retries a dispatch when its node reconnects without it.
pub const SESSION_LOST: &str = "session_lost";
/// The [`Retry::on`] value that retries every failure that the node reports, whatever the error code.
pub const ANY_FAILURE: &str = "failed";
/// The failures retried if a capability sets `max_attempts` but not `retry_on`: a lost session, the capability's own
/// timeout, and a failure that the program reported as temporary.
const RETRIED: [&str; 3] = [SESSION_LOST, "timeout", "temporary_failure"];

impl Retry {
    /// The retry policy for a dispatch of an idempotent capability. `asked` is the caller's limit on attempts, which
    /// can only lower the declared limit; 0 keeps it.
    #[must_use]
    pub fn of(capability: &Capability, asked: u32) -> Retry {
        let declared = match capability.max_attempts {
            // Failures are not retried, but a dispatch whose session was lost is delivered to the next session.
            0 => Retry {
                max_attempts: limits::DELIVERIES,
                backoff_ms: 0,
                on: vec![SESSION_LOST.to_owned()],
            },
            max_attempts => Retry {
                max_attempts,
                backoff_ms: capability.backoff_ms,
                on: if capability.retry_on.is_empty() {
                    RETRIED.map(str::to_owned).to_vec()
                } else {
                    capability.retry_on.clone()
                },
            },
        };
        Retry {
            max_attempts: if asked == 0 {
                declared.max_attempts
            } else {
                declared.max_attempts.min(asked)
            },
            ..declared
        }
    }

    /// Whether the policy retries an attempt that failed for this reason. Does not check the number of attempts.
    #[must_use]
    pub fn covers(&self, why: &str, failed: bool) -> bool {
        self.on
            .iter()
            .any(|on| on == why || (failed && on == ANY_FAILURE))
    }

    /// The backoff in milliseconds after attempt number `attempt`.
    #[must_use]
    pub fn wait(&self, attempt: u32) -> u64 {
        let doubled = 1u64.checked_shl(attempt.saturating_sub(1)).unwrap_or(u64::MAX);
        self.backoff_ms.saturating_mul(doubled).min(limits::BACKOFF_MAX)
    }
}

/// An earlier attempt to run a dispatch, after which the dispatch was requeued.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Attempt {
    /// The attempt's number, from 1.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The epoch of the session that the attempt was assigned to.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The replica that held that session.
    #[prost(uint64, tag = "3")]
    pub replica_id: u64,
    /// When the attempt was assigned.
    #[prost(uint64, tag = "4")]
    pub assigned_at: u64,
    /// When the attempt ended.
    #[prost(uint64, tag = "5")]
    pub ended_at: u64,
    /// Why the attempt ended: [`SESSION_LOST`], or the node's error code.
    #[prost(string, tag = "6")]
    pub why: String,
    /// The error message, truncated to [`limits::ATTEMPT_MESSAGE`] bytes.
    #[prost(string, tag = "7")]
    pub message: String,
}

/// A confirmation that a dispatch needs from the person at the machine.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Mediation {
    /// When the dispatch began waiting.
    #[prost(uint64, tag = "1")]
    pub since: u64,
    /// The question shown to the person.
    #[prost(string, tag = "2")]
    pub prompt: String,
    /// The host name that the machine reports.
    #[prost(string, tag = "3")]
    pub host: String,
}

/// A result that arrived after its dispatch had finished. It is kept for display only.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Late {
    /// When the result arrived.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// The outcome that the node reported.
    #[prost(enumeration = "super::Outcome", tag = "2")]
    pub outcome: i32,
    /// The node's error code, if the attempt failed.
    #[prost(string, tag = "3")]
    pub code: String,
    /// The result's size in bytes. The result itself is not stored.
    #[prost(uint32, tag = "4")]
    pub size: u32,
    /// SHA-256 of the result.
    #[prost(message, required, tag = "5")]
    pub digest: Digest,
}

/// A request to cancel a dispatch that is assigned to its node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CancelAsked {
    /// When cancellation was requested.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// The actor that requested cancellation.
    #[prost(string, tag = "2")]
    pub by: String,
}

impl Dispatch {
    /// The dispatch's sort key in its node's queue for the capability: priority and time first, then log order.
    #[must_use]
    pub fn rank(&self) -> (u64, u64, Id) {
        (self.priority().rank(self.submitted_at), self.order, self.id)
    }

    /// Records the current attempt in the history, when it ends without finishing the dispatch.
    pub(super) fn note_attempt(&mut self, now: u64, why: &str, message: &str) {
        if self.attempts.len() >= limits::ATTEMPTS_KEPT {
            self.attempts.remove(0);
        }
        self.attempts.push(Attempt {
            number: self.attempt,
            epoch: self.epoch,
            replica_id: self.replica_id,
            assigned_at: self.assigned_at,
            ended_at: now,
            why: why.to_owned(),
            message: crate::check::cut(message.to_owned(), limits::ATTEMPT_MESSAGE),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_priority_job_does_not_overtake_a_much_older_job() {
        let lead = limits::PRIORITY_LEAD;
        assert!(Priority::High.rank(lead) <= Priority::Normal.rank(0));
        assert!(
            Priority::High.rank(lead + 1) > Priority::Normal.rank(0),
            "the older one goes first"
        );
        assert!(Priority::Normal.rank(0) < Priority::Low.rank(0));
        assert!(Priority::High.rank(2 * lead + 1) > Priority::Low.rank(0));
        let parsed = Priority::ALL.map(|one| Priority::parse(one.as_str()));
        assert_eq!(parsed, Priority::ALL.map(Some));
        assert_eq!(
            (Priority::parse(""), Priority::parse("urgent")),
            (Some(Priority::Normal), None)
        );
    }

    #[test]
    fn caller_can_lower_but_not_raise_max_attempts() {
        let mut capability = Capability {
            max_attempts: 3,
            backoff_ms: 500,
            ..Capability::default()
        };
        assert_eq!(Retry::of(&capability, 0).max_attempts, 3);
        assert_eq!(Retry::of(&capability, 1).max_attempts, 1);
        assert_eq!(Retry::of(&capability, 9).max_attempts, 3);
        let declared = Retry::of(&capability, 0);
        assert!(declared.covers("timeout", true) && !declared.covers("program_failed", true));
        assert_eq!(
            [1, 2, 3].map(|attempt| declared.wait(attempt)),
            [500, 1_000, 2_000]
        );
        assert_eq!(declared.wait(200), limits::BACKOFF_MAX);
        capability.retry_on = vec![ANY_FAILURE.to_owned()];
        let any = Retry::of(&capability, 0);
        assert!(any.covers("program_failed", true) && !any.covers(SESSION_LOST, false));
        capability.max_attempts = 0;
        let undeclared = Retry::of(&capability, 0);
        assert!(undeclared.covers(SESSION_LOST, false) && !undeclared.covers("timeout", true));
    }
}

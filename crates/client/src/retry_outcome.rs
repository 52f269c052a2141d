//! Collects the failed attempts of one call ([`RetryOutcome`]) and builds the error that the caller gets.
//!
//! If any attempt of a mutation may have been applied, running out of time reports an unknown outcome. An error lists a
//! bounded number of attempts: the first ones and the last. The retry loop itself is in [`crate::pool`].

use crate::connect::{ConnectError, ConnectErrorKind, Missed};
use crate::error::{Attempt, Class, E_NO_ANSWER, E_UNKNOWN_OUTCOME, E_UNREACHABLE, Error};
use crate::pool::Repeat;

/// The maximum number of attempts that an error lists.
const ATTEMPTS_SHOWN: usize = 16;

/// The combined outcome of the failed attempts of one call.
#[derive(Default)]
pub(crate) struct RetryOutcome {
    attempts: Vec<Attempt>,
    /// The last retryable error that a replica returned.
    answer: Option<Error>,
    /// An attempt may have been applied.
    ambiguous: bool,
    /// The request was sent to at least one replica.
    pub(crate) reached: bool,
    /// A permanent connection failure: a rejected certificate on either side, or the wrong kind of listener.
    refusal: Option<Missed>,
    /// At least one attempt failed for a transient reason, so a retry may succeed.
    transient: bool,
}

impl RetryOutcome {
    pub(crate) fn not_sent(&mut self, missed: Missed) {
        self.transient |= missed.may_pass();
        record_connect_failure(&mut self.attempts, &mut self.refusal, missed);
    }

    pub(crate) fn answered(&mut self, address: &str, error: Error) {
        self.transient = true;
        self.reached = true;
        self.ambiguous |= error.unknown;
        push(
            &mut self.attempts,
            Attempt {
                endpoint: address.to_owned(),
                cause: error.to_string(),
            },
        );
        self.answer = Some(error);
    }

    pub(crate) fn lost(&mut self, address: &str, cause: String, refused: bool) {
        push(
            &mut self.attempts,
            Attempt {
                endpoint: address.to_owned(),
                cause: cause.clone(),
            },
        );
        if refused {
            let (address, kind) = (address.to_owned(), ConnectErrorKind::Refused);
            let error = ConnectError {
                address,
                kind,
                cause,
                chain: None,
            };
            self.refusal = Some(error.into());
        } else {
            self.transient = true;
            self.reached = true;
            self.ambiguous = true;
        }
    }

    /// Returns whether every attempt failed permanently, so that retrying is pointless.
    pub(crate) fn is_permanent(&self) -> bool {
        self.refusal.is_some() && !self.transient
    }

    pub(crate) fn finish(self, mut error: Error) -> Error {
        error.trail.attempts = self.attempts;
        error
    }

    pub(crate) fn give_up(self, repeat: Repeat) -> Error {
        if self.ambiguous && repeat != Repeat::Read {
            let mut error = Error::new(
                Class::Unknown,
                E_UNKNOWN_OUTCOME,
                "the request was sent but no response arrived: it may have been applied",
            );
            error.unknown = true;
            error.retryable = repeat == Repeat::WithRequestId;
            return self.finish(error);
        }
        match &self.answer {
            Some(answer) => {
                let answer = answer.clone();
                self.finish(answer)
            }
            None if self.reached => {
                let error = Error::new(Class::Unavailable, E_NO_ANSWER, "no replica answered in time")
                    .with_next("palyra cluster status, or give more time: --timeout 30s");
                self.finish(error)
            }
            None => unreachable(self.refusal, self.transient, self.attempts),
        }
    }
}

/// Records a failed connection in `attempts`, and also in `refusal` if the failure is permanent.
pub(crate) fn record_connect_failure(
    attempts: &mut Vec<Attempt>,
    refusal: &mut Option<Missed>,
    missed: Missed,
) {
    push(
        attempts,
        Attempt {
            endpoint: missed.error.address.clone(),
            cause: missed.error.cause.clone(),
        },
    );
    if !missed.may_pass() {
        *refusal = Some(missed);
    }
}

/// Appends an attempt, keeping only the first ones and the last so that a long outage gives a short error.
fn push(attempts: &mut Vec<Attempt>, attempt: Attempt) {
    if attempts.last() == Some(&attempt) {
        return;
    }
    if attempts.len() == ATTEMPTS_SHOWN {
        attempts.pop();
    }
    attempts.push(attempt);
}

/// Builds the error for a call that reached no replica. Reports a permanent failure if there was one, because that is
/// more informative, but ignores a wrong port if other failures were `transient`. If `transient` is set, the error is
/// retryable.
pub(crate) fn unreachable(refusal: Option<Missed>, transient: bool, attempts: Vec<Attempt>) -> Error {
    let mut error = match refusal.filter(|missed| !transient || missed.wrong_port.is_none()) {
        Some(refusal) => Error::from(refusal),
        None => {
            let mut tried: Vec<String> = Vec::new();
            for attempt in &attempts {
                let line = format!("{} ({})", attempt.endpoint, attempt.cause);
                if !tried.contains(&line) {
                    tried.push(line);
                }
            }
            Error::new(
                Class::Unreachable,
                E_UNREACHABLE,
                format!("no replica can be reached: {}", tried.join(", ")),
            )
            .with_next("is the cluster running? see `palyra context show` for the addresses in use")
        }
    };
    error.retryable = transient || error.code == E_UNREACHABLE;
    error.trail.attempts = attempts;
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_connection_gives_an_unknown_outcome_only_for_mutations() {
        let outcome = || {
            let mut outcome = RetryOutcome::default();
            outcome.lost("a:1", "broken pipe".to_owned(), false);
            outcome
        };
        let error = outcome().give_up(Repeat::WithRequestId);
        assert_eq!(
            (error.class, error.unknown, error.exit_code()),
            (Class::Unknown, true, 13)
        );
        assert_eq!(outcome().give_up(Repeat::Read).exit_code(), 9);
        assert_eq!(outcome().give_up(Repeat::Once).exit_code(), 13);
    }

    #[test]
    fn certificate_rejection_is_permanent_unless_another_replica_responds() {
        let mut outcome = RetryOutcome::default();
        outcome.lost("a:1", "the server does not know who issued this".to_owned(), true);
        assert!(outcome.is_permanent());
        outcome.answered("b:1", Error::new(Class::Unavailable, "E1", "no leader"));
        assert!(!outcome.is_permanent());
        assert_eq!(outcome.give_up(Repeat::Read).exit_code(), 9);
    }

    #[test]
    fn error_lists_only_a_limited_number_of_failed_attempts() {
        let mut attempts = Vec::new();
        for index in 0..100 {
            push(
                &mut attempts,
                Attempt {
                    endpoint: format!("a:{index}"),
                    cause: "x".to_owned(),
                },
            );
        }
        assert_eq!(attempts.len(), ATTEMPTS_SHOWN);
        assert_eq!(attempts.last().unwrap().endpoint, "a:99");
    }
}

//! [`Error`], the error type of the control plane. Each error has a stable code, a [`Class`] and a suggested next step.
//!
//! The state machine's rejections pass through as [`Error::Rejected`], and the server maps errors to gRPC and HTTP.
//! Each variant says whether a retry is safe. Messages contain no secrets, and the cause of an internal error is only
//! logged.

pub(crate) mod browser;
mod class;
pub(crate) mod feed;
pub(crate) mod limit;
pub(crate) mod stream;
pub(crate) mod worker;

use std::fmt;

use palyra_pki::moment::{apart, date};
use palyra_state::Reject;

pub use class::Class;

use crate::base::error::browser::BrowserRefusal;
use crate::base::error::feed::FeedRefusal;
use crate::base::error::limit::LimitRefusal;
use crate::base::error::stream::StreamRefusal;
use crate::base::error::worker::WorkerRefusal;
use crate::base::pace::SessionRefusal;

/// Why a request failed, or why its outcome is unknown.
#[derive(Debug, Clone, PartialEq)]
pub enum Error {
    /// The state machine refused; nothing changed.
    Rejected(Reject),
    /// The control plane refused the request before proposing it to Raft; nothing changed.
    Refused(Refusal),
    /// No leader can be reached; nothing changed.
    Unavailable {
        /// The replica that is believed to lead, if any.
        leader_hint: Option<u64>,
    },
    /// The request may or may not have been applied. A retry with the same request id, on any replica, resolves it.
    Unknown {
        /// The request id to send again.
        request_id: String,
    },
    /// This replica has been out of contact with a quorum for too long to serve the request.
    Stale {
        /// Milliseconds since the last contact with a quorum.
        age_ms: u64,
    },
    /// This replica serves no clients, although it may be healthy. Clients treat this like [`Error::Stale`].
    NotServing {
        /// The cause, after "because".
        cause: &'static str,
    },
    /// A field of the request is wrong.
    Invalid {
        /// The name of the field.
        field: &'static str,
        /// Why the value is invalid.
        cause: String,
        /// How to correct the value.
        next: String,
    },
    /// A queue of this replica is full; nothing changed.
    Busy {
        /// A description of the items in the full queue.
        what: &'static str,
    },
    /// An internal error. The text is logged, and never shown to the caller.
    Internal(String),
}

/// A refusal by the control plane, before anything was proposed. Each variant has a page in `docs/errors`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The certificate has the wrong role for this call.
    WrongRole {
        /// The role in the certificate.
        found: String,
        /// The role that the call requires.
        expected: &'static str,
    },
    /// The certificate is not valid yet.
    NotYetValid {
        /// The start of the certificate's validity.
        not_before_ms: u64,
        /// This replica's clock.
        now_ms: u64,
    },
    /// A request to the HTTP API has no token.
    NoToken,
    /// The certificate belongs to another cluster.
    OtherCluster {
        /// The certificate's trust domain.
        found: String,
        /// This cluster's trust domain.
        expected: String,
    },
    /// No record matches the selector.
    NotFound {
        /// The kind of record.
        kind: &'static str,
        /// The id, prefix or name that the caller gave.
        selector: String,
    },
    /// Several records match the selector.
    Ambiguous {
        /// The kind of record.
        kind: &'static str,
        /// The prefix or name that the caller gave.
        selector: String,
        /// Some of the matching records.
        matches: Vec<String>,
    },
    /// This replica has no such pairing exchange in progress on this connection.
    UnknownExchange,
    /// The proof of a PIN is wrong.
    WrongPin,
    /// The proof of a ticket is wrong.
    WrongTicket,
    /// The server nonce was not issued to this connection, is already used, or has expired.
    UnknownNonce,
    /// The CSR differs from the CSR that was sent at the start of the pairing exchange.
    OtherCsr,
    /// The token that fetches a pairing's outcome is wrong, or there is no such pairing.
    WrongFetchToken,
    /// A secret that was shown once cannot be shown again.
    ShownOnce {
        /// A description of the record that the secret belongs to.
        what: String,
    },
    /// The caller's teams changed while the call was open.
    TeamsChanged,
    /// The proof of a join token is wrong.
    WrongJoinProof,
    /// Removing the replica would leave no majority, or no tolerance for another failure.
    WouldLoseMajority {
        /// The replica to be removed.
        replica_id: u64,
        /// The number of voters that would remain.
        voters_left: u64,
        /// How many of the remaining voters are alive.
        alive: u64,
    },
    /// This replica's disk has too little room for new work.
    DiskFull,
    /// This replica's database is damaged, so it cannot write a backup; another replica may.
    DatabaseDamaged,
    /// The other voters contradict this replica's clock; another replica may sign.
    ClockWrong,
    /// This replica's disk cannot hold a backup's temporary files; another replica's may.
    Disk {
        /// The directory and the problem with it.
        cause: String,
    },
    /// The test write to a new backup target failed.
    BackupTarget {
        /// The replica that attempted the write, and the error.
        cause: String,
    },
    /// The session is closed.
    SessionEnded {
        /// The reason code, the same as in the session's `Goodbye` message.
        code: &'static str,
    },
    /// A message violates the session protocol.
    Protocol {
        /// A description of the violation.
        cause: &'static str,
    },
    /// This replica's intermediate CA cannot sign the certificate.
    Signing {
        /// Why signing failed.
        cause: String,
    },
    /// This replica cannot open or continue the event feed.
    Feed(FeedRefusal),
    /// This replica does not accept the session, or session settings differ between replicas.
    Session(SessionRefusal),
    /// A worker's message is not accepted.
    Worker(WorkerRefusal),
    /// The caller has reached a limit of this replica.
    Limit(LimitRefusal),
    /// A browser session cannot be created or used.
    Browser(BrowserRefusal),
    /// A byte stream is not opened.
    Stream(StreamRefusal),
}

impl Refusal {
    /// Returns the stable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Refusal::WrongRole { .. } => "E1001",
            Refusal::NotYetValid { .. } => "E1002",
            Refusal::OtherCluster { .. } => "E1003",
            Refusal::NoToken => "E1004",
            Refusal::NotFound { .. } => "E1016",
            Refusal::Ambiguous { .. } => "E1017",
            Refusal::UnknownExchange => "E1020",
            Refusal::WrongPin => "E1021",
            Refusal::WrongTicket => "E1022",
            Refusal::UnknownNonce => "E1023",
            Refusal::ShownOnce { .. } => "E1024",
            Refusal::OtherCsr => "E1025",
            Refusal::TeamsChanged => "E3109",
            Refusal::WrongFetchToken => "E1026",
            Refusal::WrongJoinProof => "E1030",
            Refusal::WouldLoseMajority { .. } => "E1031",
            Refusal::DiskFull => "E1512",
            Refusal::DatabaseDamaged => "E1515",
            Refusal::ClockWrong => "E1518",
            Refusal::Disk { .. } => "E9113",
            Refusal::BackupTarget { .. } => "E1402",
            Refusal::Signing { .. } => "E1032",
            Refusal::SessionEnded { .. } => "E1040",
            Refusal::Protocol { .. } => "E1041",
            Refusal::Feed(refusal) => refusal.code(),
            Refusal::Session(refusal) => refusal.code(),
            Refusal::Worker(refusal) => refusal.code(),
            Refusal::Browser(refusal) => refusal.code(),
            Refusal::Stream(refusal) => refusal.code(),
            Refusal::Limit(refusal) => refusal.code(),
        }
    }

    /// Returns the error class.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            Refusal::WrongRole { .. }
            | Refusal::WrongPin
            | Refusal::WrongTicket
            | Refusal::WrongFetchToken
            | Refusal::WrongJoinProof => Class::Denied,
            Refusal::NotYetValid { .. } | Refusal::OtherCluster { .. } | Refusal::NoToken => {
                Class::Unauthenticated
            }
            Refusal::DiskFull | Refusal::Limit(_) => Class::Exhausted,
            Refusal::DatabaseDamaged | Refusal::Disk { .. } | Refusal::BackupTarget { .. } => {
                Class::Precondition
            }
            Refusal::NotFound { .. } => Class::NotFound,
            Refusal::ClockWrong | Refusal::TeamsChanged => Class::Unavailable,
            Refusal::Ambiguous { .. } | Refusal::ShownOnce { .. } => Class::Conflict,
            Refusal::UnknownExchange | Refusal::UnknownNonce => Class::Expired,
            Refusal::OtherCsr | Refusal::Protocol { .. } => Class::Invalid,
            Refusal::WouldLoseMajority { .. } | Refusal::SessionEnded { .. } | Refusal::Signing { .. } => {
                Class::Precondition
            }
            Refusal::Session(refusal) => refusal.class(),
            Refusal::Worker(refusal) => refusal.class(),
            Refusal::Browser(refusal) => refusal.class(),
            Refusal::Stream(refusal) => refusal.class(),
            Refusal::Feed(refusal) => refusal.class(),
        }
    }

    /// Whether the same request may be retried unchanged.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Refusal::Feed(refusal) => refusal.is_retryable(),
            Refusal::Stream(refusal) => refusal.is_retryable(),
            Refusal::Session(refusal) => refusal.pace().is_some(),
            other => matches!(
                other,
                Refusal::ClockWrong
                    | Refusal::DatabaseDamaged
                    | Refusal::DiskFull
                    | Refusal::Disk { .. }
                    | Refusal::Limit(_)
                    | Refusal::TeamsChanged
            ),
        }
    }

    /// Returns the suggested next step for the user.
    #[must_use]
    pub fn next(&self) -> String {
        match self {
            Refusal::WrongRole { expected, .. } => format!("use the credential of an {expected}"),
            Refusal::OtherCluster { .. } => {
                "use the credential of this cluster: palyra context show".to_owned()
            }
            Refusal::NoToken => {
                "create one with palyra token create NAME, and send it as Authorization: Bearer TOKEN".to_owned()
            }
            Refusal::NotYetValid { .. } => "set the clock that is wrong: compare `date -u` here and \
                on the replica".to_owned(),
            Refusal::NotFound { kind, .. } => format!("list them: palyra {} ls", verb(kind)),
            Refusal::Ambiguous { kind, .. } if matches!(*kind, "device" | "worker") => {
                "use its id, or give it a unique name: palyra node rename ID NAME".to_owned()
            }
            Refusal::Ambiguous { .. } => "give more characters of the id".to_owned(),
            Refusal::UnknownExchange | Refusal::UnknownNonce => {
                "begin the pairing again, on one connection".to_owned()
            }
            Refusal::WrongPin => {
                "check the PIN with the operator and try again; five wrong attempts invalidate it".to_owned()
            }
            Refusal::WrongTicket => "ask the operator for a new ticket: palyra pairing ticket".to_owned(),
            Refusal::OtherCsr => "send the signing request whose SHA-256 the exchange began with".to_owned(),
            Refusal::WrongFetchToken => {
                "begin the pairing again with a new code: palyra pairing code".to_owned()
            }
            Refusal::ShownOnce { .. } => "revoke it and create another with a new request id".to_owned(),
            Refusal::TeamsChanged => "call again".to_owned(),
            Refusal::WrongJoinProof => "create another token: palyra cluster join-token --name NAME".to_owned(),
            Refusal::WouldLoseMajority {
                voters_left, alive, ..
            } if *alive <= voters_left / 2 => {
                "bring another voter back first: palyra cluster status shows them".to_owned()
            }
            Refusal::WouldLoseMajority { .. } => {
                "let another replica join first, under a name of its own (palyra cluster join-token --name NAME), or \
                 repeat with --force"
                    .to_owned()
            }
            Refusal::DiskFull | Refusal::Disk { .. } => {
                "free some space there; palyra cluster status shows all disks".to_owned()
            }
            Refusal::ClockWrong => "on its machine: timedatectl set-ntp true".to_owned(),
            Refusal::DatabaseDamaged => "for the repair, see: palyra cluster status".to_owned(),
            Refusal::BackupTarget { .. } => "correct the target, or add --force to skip the test".to_owned(),
            Refusal::SessionEnded { .. } => "connect again, to any replica".to_owned(),
            Refusal::Protocol { .. } => {
                "attach first, then send one message at a time; upgrade the agent".to_owned()
            }
            Refusal::Signing { .. } => "ask another replica, and see palyra cluster status".to_owned(),
            Refusal::Feed(refusal) => refusal.next(),
            Refusal::Session(refusal) => refusal.next(),
            Refusal::Worker(refusal) => refusal.next(),
            Refusal::Browser(refusal) => refusal.next(),
            Refusal::Stream(refusal) => refusal.next(),
            Refusal::Limit(refusal) => refusal.next(),
        }
    }
}

fn verb(kind: &str) -> &str {
    match kind {
        "dispatch" => "job",
        "replica" => "cluster",
        "pairing request" | "pairing code" => "pairing",
        other => other,
    }
}

fn without(f: &mut fmt::Formatter<'_>, replica_id: u64, voters_left: u64, alive: u64) -> fmt::Result {
    write!(f, "without replica {replica_id}, ")?;
    if alive <= voters_left / 2 {
        write!(
            f,
            "{alive} of {voters_left} voters are healthy, which is not a majority"
        )
    } else {
        write!(
            f,
            "{alive} of {voters_left} voters are healthy, so one more failure would lose the quorum"
        )
    }
}

fn not_yet_valid(f: &mut fmt::Formatter<'_>, not_before_ms: u64, now_ms: u64) -> fmt::Result {
    write!(
        f,
        "the certificate begins on {}, {} after the time that this replica's clock shows, {}",
        date(not_before_ms),
        apart(not_before_ms, now_ms),
        date(now_ms)
    )
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::WrongRole { found, expected } => write!(
                f,
                "a {found} certificate is not accepted here, an {expected}'s is"
            ),
            Refusal::NotYetValid {
                not_before_ms,
                now_ms,
            } => not_yet_valid(f, *not_before_ms, *now_ms),
            Refusal::NoToken => f.write_str("the request has no token"),
            Refusal::OtherCluster { found, expected } => write!(
                f,
                "the certificate belongs to trust domain {found}, not to {expected}"
            ),
            Refusal::NotFound { kind, selector } => write!(f, "no {kind} {selector:?}"),
            Refusal::Ambiguous {
                kind,
                selector,
                matches,
            } => write!(
                f,
                "{selector:?} names more than one {kind}: {}",
                matches.join(", ")
            ),
            Refusal::UnknownExchange => {
                f.write_str("this replica holds no such pairing exchange for this connection")
            }
            Refusal::WrongPin => f.write_str("the proof of the PIN is wrong"),
            Refusal::WrongTicket => f.write_str("the proof of the ticket is wrong"),
            Refusal::UnknownNonce => f.write_str(
                "the server nonce was not issued to this connection, is already used, or has expired",
            ),
            Refusal::OtherCsr => {
                f.write_str("the signing request is not the one that the exchange began with")
            }
            Refusal::WrongFetchToken => f.write_str("there is no such pairing, or the fetch token is wrong"),
            Refusal::ShownOnce { what } => write!(
                f,
                "{what} was made by an earlier request with this id, and its secret is shown only once"
            ),
            Refusal::TeamsChanged => f.write_str("your teams have changed"),
            Refusal::WrongJoinProof => f.write_str("the proof of the join token is wrong"),
            Refusal::WouldLoseMajority {
                replica_id,
                voters_left,
                alive,
            } => without(f, *replica_id, *voters_left, *alive),
            Refusal::DiskFull => f.write_str("this replica's disk is nearly full, so it takes no new work"),
            Refusal::DatabaseDamaged => f.write_str("this replica's database is damaged"),
            Refusal::ClockWrong => f.write_str("this replica's clock is wrong, so it signs nothing"),
            Refusal::Disk { cause } => write!(f, "this replica cannot take a backup: {cause}"),
            Refusal::BackupTarget { cause } => write!(
                f,
                "the schedule is unchanged because the new target failed a test write {cause}"
            ),
            Refusal::SessionEnded { code } => write!(f, "the session is closed: {code}"),
            Refusal::Protocol { cause } => f.write_str(cause),
            Refusal::Signing { cause } => write!(f, "this replica cannot sign the certificate: {cause}"),
            Refusal::Feed(refusal) => refusal.fmt(f),
            Refusal::Session(refusal) => refusal.fmt(f),
            Refusal::Worker(refusal) => refusal.fmt(f),
            Refusal::Browser(refusal) => refusal.fmt(f),
            Refusal::Stream(refusal) => refusal.fmt(f),
            Refusal::Limit(refusal) => refusal.fmt(f),
        }
    }
}

impl Error {
    /// Builds an [`Error::Invalid`].
    #[must_use]
    pub fn invalid(field: &'static str, cause: impl Into<String>, next: impl Into<String>) -> Error {
        Error::Invalid {
            field,
            cause: cause.into(),
            next: next.into(),
        }
    }

    /// Builds an [`Error::Invalid`] that quotes the start of `text` and says that it is not `what`.
    pub(crate) fn bad_value(field: &'static str, text: &str, what: &str, next: impl Into<String>) -> Error {
        let shown: String = text.chars().take(32).collect();
        Error::invalid(field, format!("{shown:?} is not {what}"), next)
    }

    /// Builds a [`Refusal::NotFound`] for a selector that matches no record.
    #[must_use]
    pub fn not_found(kind: &'static str, selector: impl fmt::Display) -> Error {
        Error::Refused(Refusal::NotFound {
            kind,
            selector: selector.to_string(),
        })
    }

    /// The stable code, with a page in `docs/errors`.
    #[must_use]
    pub fn code(&self) -> String {
        match self {
            Error::Rejected(reject) => reject.code(),
            Error::Refused(refusal) => refusal.code().to_owned(),
            Error::NotServing { .. } => "E1009".to_owned(),
            Error::Stale { .. } => "E1010".to_owned(),
            Error::Unavailable { .. } => "E1011".to_owned(),
            Error::Unknown { .. } => "E1012".to_owned(),
            Error::Busy { .. } => "E1013".to_owned(),
            Error::Invalid { .. } => "E1014".to_owned(),
            Error::Internal(_) => "E1015".to_owned(),
        }
    }

    /// Whether retrying the same request may succeed. After [`Error::Unknown`], the retry must use the same request id.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Unavailable { .. }
            | Error::Unknown { .. }
            | Error::Stale { .. }
            | Error::NotServing { .. }
            | Error::Busy { .. } => true,
            Error::Refused(refusal) => refusal.is_retryable(),
            Error::Rejected(_) => self.pace().is_some(),
            Error::Invalid { .. } | Error::Internal(_) => false,
        }
    }

    /// Whether the request may have been applied despite the error.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Error::Unknown { .. })
    }

    /// Returns the error class.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            Error::Rejected(reject) => Class::parse(reject.class().as_str()).unwrap_or(Class::Precondition),
            Error::Refused(refusal) => refusal.class(),
            Error::Unavailable { .. } => Class::Unavailable,
            Error::Unknown { .. } => Class::Unknown,
            Error::Stale { .. } | Error::NotServing { .. } => Class::Stale,
            Error::Invalid { .. } => Class::Invalid,
            Error::Busy { .. } => Class::Exhausted,
            Error::Internal(_) => Class::Internal,
        }
    }

    /// Returns the text for the log. Unlike `Display`, it includes the cause of an internal error.
    #[must_use]
    pub fn for_log(&self) -> String {
        match self {
            Error::Internal(source) => source.clone(),
            other => other.to_string(),
        }
    }

    /// Returns the suggested next step for the user, often a command.
    #[must_use]
    pub fn next(&self) -> String {
        match self {
            Error::Rejected(reject) => reject.next(),
            Error::Refused(refusal) => refusal.next(),
            Error::Unavailable { .. } => {
                "try again; palyra cluster status shows which replicas are up".to_owned()
            }
            Error::Unknown { request_id } => format!("repeat with --request-id {request_id}, at any replica"),
            Error::Stale { .. } | Error::NotServing { .. } => {
                "ask another replica; palyra cluster status shows which have a quorum".to_owned()
            }
            Error::Invalid { next, .. } => next.clone(),
            Error::Busy { .. } => "try again in a moment, or ask another replica".to_owned(),
            Error::Internal(_) => "see the log of the replica that answered".to_owned(),
        }
    }
}

impl fmt::Display for Error {
    /// Writes the message for the user. The cause of an internal error is left out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Rejected(reject) => write!(f, "{}", reject.message()),
            Error::Refused(refusal) => refusal.fmt(f),
            Error::Unavailable {
                leader_hint: Some(id),
            } => write!(f, "the leader, replica {id}, does not answer"),
            Error::Unavailable { leader_hint: None } => {
                f.write_str("the cluster has no leader at the moment")
            }
            Error::Unknown { request_id } => {
                write!(f, "it is not known whether request {request_id} was applied")
            }
            Error::Stale { age_ms: u64::MAX } => {
                f.write_str("this replica has not heard from a quorum since it started")
            }
            Error::Stale { age_ms } => write!(f, "this replica last heard from a quorum {age_ms} ms ago"),
            Error::NotServing { cause } => write!(f, "this replica serves no clients, because {cause}"),
            Error::Invalid { field, cause, .. } => write!(f, "{field}: {cause}"),
            Error::Busy { what } => write!(f, "this replica has too many {what} at the moment"),
            Error::Internal(_) => f.write_str("something went wrong inside this replica"),
        }
    }
}

impl std::error::Error for Error {}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::Refused(refusal)
    }
}

impl From<Reject> for Error {
    fn from(reject: Reject) -> Error {
        Error::Rejected(reject)
    }
}

#[cfg(test)]
mod tests;

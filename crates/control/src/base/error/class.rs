//! The classes of errors, which decide exit codes and status codes.

/// The category of an error, which determines the exit code and the gRPC or HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum Class {
    /// The record does not exist.
    NotFound,
    /// The request conflicts with an existing record.
    Conflict,
    /// The record is not in a state that allows the request.
    Precondition,
    /// The caller is not permitted to do this.
    Denied,
    /// The caller presented no valid credential.
    Unauthenticated,
    /// The request is malformed.
    Invalid,
    /// A limit is reached.
    Exhausted,
    /// A deadline or validity period has passed.
    Expired,
    /// The cluster cannot serve the request now. Retry it.
    Unavailable,
    /// The request may or may not have been applied.
    Unknown,
    /// The replica is out of contact with a quorum.
    Stale,
    /// An internal error in the replica.
    Internal,
}

impl Class {
    /// Stable text form.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Parses the text form, which is the same as the state machine's.
    #[must_use]
    pub fn parse(text: &str) -> Option<Class> {
        text.parse().ok()
    }
}

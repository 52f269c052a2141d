//! The classes of errors, which decide exit codes and status codes.

/// What kind of trouble it is, for exit codes and status codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// There is no such thing.
    NotFound,
    /// Something else stands in its place.
    Conflict,
    /// The thing is not in the state for it.
    Precondition,
    /// The caller may not.
    Denied,
    /// The caller did not show who it is.
    Unauthenticated,
    /// The request is malformed.
    Invalid,
    /// A limit is reached.
    Exhausted,
    /// Its time has passed.
    Expired,
    /// Try again.
    Unavailable,
    /// It may have been done.
    Unknown,
    /// The replica is cut off.
    Stale,
    /// A fault of ours.
    Internal,
}

impl Class {
    /// Stable text form.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Class::NotFound => "not_found",
            Class::Conflict => "conflict",
            Class::Precondition => "precondition",
            Class::Denied => "denied",
            Class::Unauthenticated => "unauthenticated",
            Class::Invalid => "invalid",
            Class::Exhausted => "exhausted",
            Class::Expired => "expired",
            Class::Unavailable => "unavailable",
            Class::Unknown => "unknown",
            Class::Stale => "stale",
            Class::Internal => "internal",
        }
    }

    /// From the text form, as the state machine spells it.
    #[must_use]
    pub fn parse(text: &str) -> Option<Class> {
        const ALL: [Class; 12] = [
            Class::NotFound,
            Class::Conflict,
            Class::Precondition,
            Class::Denied,
            Class::Unauthenticated,
            Class::Invalid,
            Class::Exhausted,
            Class::Expired,
            Class::Unavailable,
            Class::Unknown,
            Class::Stale,
            Class::Internal,
        ];
        ALL.into_iter().find(|class| class.as_str() == text)
    }
}

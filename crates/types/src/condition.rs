//! [`Condition`]: whether the application of a bundle works on a machine.

/// Whether an installed bundle works, from the worst to the best. The API and the CLI call this its *health*.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// A service crashes or cannot start, or the bundle does not pass its check.
    Failing,
    /// Somebody has stopped a service.
    Stopped,
    /// The machine has not looked, cannot tell, or is in the middle of a change.
    #[default]
    Unknown,
    /// The files are intact, every service runs, and the check passes.
    Working,
}

impl Condition {
    /// All conditions, from the worst to the best.
    pub const ALL: [Condition; 4] = [
        Condition::Failing,
        Condition::Stopped,
        Condition::Unknown,
        Condition::Working,
    ];

    /// The word in the API and in the fact `state.NAME`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Condition::Failing => "failing",
            Condition::Stopped => "stopped",
            Condition::Unknown => "unknown",
            Condition::Working => "working",
        }
    }

    /// Reads the result of [`Condition::as_str`]. Any other word is [`Condition::Unknown`].
    #[must_use]
    pub fn parse(word: &str) -> Condition {
        let found = Condition::ALL
            .into_iter()
            .find(|condition| condition.as_str() == word);
        found.unwrap_or(Condition::Unknown)
    }
}

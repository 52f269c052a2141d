//! [`Deferral`]: what a replica sends to a node instead of a handshake that it cannot afford.
//!
//! It travels as plain text: in place of the ServerHello over TCP, and as the reason for refusing a QUIC connection.
//! Nothing authenticates it, so a node takes only a bounded delay from it, and never shows the received bytes.

use std::fmt;
use std::time::Duration;

/// The longest delay that a replica asks for, and that a node accepts.
pub const LONGEST: Duration = Duration::from_secs(60);
/// The most bytes that the text of a deferral has.
pub const TEXT_MAX: usize = 96;

/// Why a replica does not take a node now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// More nodes are connecting than the replica can serve at once. The node should return to the same replica.
    Busy,
    /// The replica has reached a limit on connections or sessions.
    Full,
    /// The replica has no contact with a quorum.
    Stale,
    /// The replica is shutting down.
    Draining,
}

impl Cause {
    const ALL: [Cause; 4] = [Cause::Busy, Cause::Full, Cause::Stale, Cause::Draining];

    /// Returns the start of the text. Agents parse it, so it must never change.
    fn text(self) -> &'static str {
        match self {
            Cause::Busy => "the replica is busy with other nodes; retry in ",
            Cause::Full => "the replica has no room for more nodes; retry in ",
            Cause::Stale => "the replica is cut off from the others; retry in ",
            Cause::Draining => "the replica is shutting down; retry in ",
        }
    }
}

/// A request to connect again later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deferral {
    /// Why the replica does not take the node now.
    pub cause: Cause,
    /// How long the node should wait.
    pub after: Duration,
}

impl Deferral {
    /// Finds a deferral in received text, or in the message of an error that it has caused.
    #[must_use]
    pub fn find(text: &str) -> Option<Deferral> {
        Cause::ALL.into_iter().find_map(|cause| {
            let (ms, _) = text.split_once(cause.text())?.1.split_once(" ms")?;
            let after = Duration::from_millis(ms.parse().ok()?).min(LONGEST);
            Some(Deferral { cause, after })
        })
    }
}

impl fmt::Display for Deferral {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{} ms", self.cause.text(), self.after.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferral_is_found_only_in_its_whole_text() {
        for cause in Cause::ALL {
            for after in [0, 1, 999, 60_000].map(Duration::from_millis) {
                let text = Deferral { cause, after }.to_string();
                assert!(text.len() <= TEXT_MAX);
                let found = Deferral::find(&format!("r1:7441: {text}; é"));
                assert_eq!(found, Some(Deferral { cause, after }));
                assert!((0..text.len()).all(|cut| Deferral::find(&text[..cut]).is_none()));
            }
        }
    }

    #[test]
    fn delay_is_bounded() {
        let after = |ms: &str| {
            Deferral::find(&format!("{}{ms} ms", Cause::Busy.text())).map(|deferral| deferral.after)
        };
        assert_eq!(after("18446744073709551615"), Some(LONGEST));
        assert_eq!(["-1", "", "1e3", "99999999999999999999"].map(after), [None; 4]);
    }
}

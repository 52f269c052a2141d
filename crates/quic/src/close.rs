//! [`Close`] lists the application error codes for CONNECTION_CLOSE and for abandoned streams.
//!
//! Invariant: a code is never reused with another meaning. The reason phrase sent with it is only for people.

use quinn::VarInt;

/// The reason for closing a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Close {
    /// A normal close: the closing side has finished.
    Done,
    /// There are too many connections; fault E1065.
    Busy,
    /// A newer connection with the same identity replaced this one.
    Replaced,
    /// The peer broke the protocol.
    Protocol,
    /// The device, the operator or the certificate is revoked.
    Revoked,
    /// The certificate has expired.
    Expired,
    /// The replica is about to stop.
    Draining,
    /// The replica has not heard from a quorum for too long.
    Stale,
    /// The peer was silent for too long.
    Silent,
    /// The peer reads too slowly.
    SlowReader,
    /// A newer session of the same device took over.
    Superseded,
    /// A close code that this release does not know.
    Other(u64),
}

impl Close {
    const NAMED: [(u32, Close, &'static str); 11] = [
        (0x00, Close::Done, "done"),
        (0x01, Close::Busy, "busy"),
        (0x02, Close::Replaced, "replaced"),
        (0x03, Close::Protocol, "protocol"),
        (0x10, Close::Revoked, "revoked"),
        (0x11, Close::Expired, "expired"),
        (0x12, Close::Draining, "draining"),
        (0x13, Close::Stale, "stale"),
        (0x14, Close::Silent, "silent"),
        (0x15, Close::SlowReader, "slow_reader"),
        (0x16, Close::Superseded, "superseded"),
    ];

    /// Returns the numeric close code that is sent on the wire.
    #[must_use]
    pub fn code(self) -> VarInt {
        let named = Self::NAMED.iter().find(|(_, close, _)| *close == self);
        match (named, self) {
            (Some((code, _, _)), _) => VarInt::from_u32(*code),
            (None, Close::Other(code)) => VarInt::from_u64(code).unwrap_or(VarInt::MAX),
            (None, _) => VarInt::MAX,
        }
    }

    /// Converts a numeric close code from the wire.
    #[must_use]
    pub fn of_code(code: VarInt) -> Close {
        let code = code.into_inner();
        let named = Self::NAMED
            .iter()
            .find(|(number, _, _)| u64::from(*number) == code);
        named.map_or(Close::Other(code), |(_, close, _)| *close)
    }

    /// Converts the reason string of a session's goodbye message. An unknown reason becomes `Done`.
    #[must_use]
    pub fn of_word(word: &str) -> Close {
        let named = Self::NAMED.iter().find(|(_, _, name)| *name == word);
        named.map_or(Close::Done, |(_, close, _)| *close)
    }

    /// The reason's name, as the protocol spells it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        let named = Self::NAMED.iter().find(|(_, close, _)| *close == self);
        named.map_or("a reason that this release does not know", |(_, _, name)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_codes_and_names_round_trip() {
        for (code, close, word) in Close::NAMED {
            assert_eq!(close.code(), VarInt::from_u32(code));
            assert_eq!(Close::of_code(VarInt::from_u32(code)), close);
            assert_eq!((Close::of_word(word), close.as_str()), (close, word));
        }
        assert_eq!(Close::of_code(VarInt::from_u32(999)), Close::Other(999));
        assert_eq!(Close::Other(999).code(), VarInt::from_u32(999));
        assert_eq!(Close::of_word("lost"), Close::Done);
    }

    #[test]
    fn protocol_doc_lists_every_close_code() {
        let page = std::fs::read_to_string("../../docs/design/protocol/quic.md").unwrap();
        let listed = page.lines().filter(|line| line.starts_with("| 0x")).count();
        assert_eq!(listed, Close::NAMED.len());
        for (code, _, word) in Close::NAMED {
            assert!(page.contains(&format!("| {code:#04x} | {word} |")), "{word}");
        }
    }
}

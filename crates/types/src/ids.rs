//! Identifiers: ULIDs ([`Id`]), SHA-256 digests and checksums, as small `Copy` values that encode as protobuf messages.
//!
//! This module generates no ULIDs, because randomness and time belong to the caller. Ids and digests sort like their
//! bytes, so a table keyed by `Id` is ordered by the time in the id.

use std::fmt;

use sha2::{Digest as _, Sha256};
use twox_hash::XxHash3_128;

/// A ULID: 48 bits of milliseconds since the Unix epoch, then 80 random bits. Text form: 26 characters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
#[prost(skip_debug)]
pub struct Id {
    #[prost(fixed64, tag = "1")]
    hi: u64,
    #[prost(fixed64, tag = "2")]
    lo: u64,
}

impl Id {
    /// All zeroes: "no id". Never a valid id of anything.
    pub const ZERO: Id = Id { hi: 0, lo: 0 };

    /// Builds an id from the 16 bytes of a ULID.
    #[must_use]
    #[inline]
    pub const fn from_bytes(bytes: [u8; 16]) -> Id {
        let value = u128::from_be_bytes(bytes);
        Id {
            hi: (value >> 64) as u64,
            lo: value as u64,
        }
    }

    /// Builds an id from a slice; `None` unless it is 16 bytes long.
    #[must_use]
    #[inline]
    pub fn from_slice(bytes: &[u8]) -> Option<Id> {
        bytes.try_into().ok().map(Id::from_bytes)
    }

    /// The 16 bytes, most significant first.
    #[must_use]
    #[inline]
    pub fn to_bytes(self) -> [u8; 16] {
        self.value().to_be_bytes()
    }

    /// Parses the 26-character text form, in either case; `None` if it is not a ULID.
    #[must_use]
    pub fn parse(text: &str) -> Option<Id> {
        // The first character holds 3 bits only; a larger one would overflow silently.
        if text.len() != 26 || !matches!(text.as_bytes().first(), Some(b'0'..=b'7')) {
            return None;
        }
        ulid::Ulid::from_string(text)
            .ok()
            .map(|ulid| Id::from_bytes(ulid.0.to_be_bytes()))
    }

    /// The id's timestamp in milliseconds since the Unix epoch, by its creator's clock.
    #[must_use]
    #[inline]
    pub fn time_ms(self) -> u64 {
        self.hi >> 16
    }

    /// Derives a request id from an idempotency key: the maximum timestamp as a marker, then 80 bits of the key's hash.
    #[must_use]
    pub fn from_key(key: &[u8]) -> Id {
        let mut bytes = [0xff; 16];
        bytes[6..].copy_from_slice(&Digest::of(key).to_bytes()[..10]);
        Id::from_bytes(bytes)
    }

    /// Whether the id came from [`Id::from_key`], so that its timestamp is meaningless.
    #[must_use]
    #[inline]
    pub fn is_key(self) -> bool {
        self.time_ms() == u64::MAX >> 16
    }

    /// Whether this is [`Id::ZERO`].
    #[must_use]
    #[inline]
    pub fn is_zero(self) -> bool {
        self == Id::ZERO
    }

    /// The first and last id whose text form starts with `prefix` (Crockford base 32, either case); `None` if no id can
    /// have that prefix.
    #[must_use]
    pub fn prefix_range(prefix: &str) -> Option<(Id, Id)> {
        if prefix.len() > 26 || !prefix.is_ascii() {
            return None;
        }
        let first = Id::parse(&format!("{prefix:0<26}"))?;
        let last = Id::parse(&format!("{prefix:Z<26}"))?;
        // An empty prefix cannot be padded with Z: the first character goes to 7 only.
        Some((first, last))
    }

    #[inline]
    fn value(self) -> u128 {
        (u128::from(self.hi) << 64) | u128::from(self.lo)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&ulid::Ulid(self.value()).to_string())
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A 32-byte SHA-256 digest. The digest of a certificate's DER is its fingerprint.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
#[prost(skip_debug)]
pub struct Digest {
    #[prost(fixed64, tag = "1")]
    a: u64,
    #[prost(fixed64, tag = "2")]
    b: u64,
    #[prost(fixed64, tag = "3")]
    c: u64,
    #[prost(fixed64, tag = "4")]
    d: u64,
}

/// SHA-256 of a certificate's DER, or of a public key's SubjectPublicKeyInfo where a field says so.
pub type Fingerprint = Digest;

impl Digest {
    /// The all-zero digest. It starts a hash chain and also means "none".
    pub const ZERO: Digest = Digest {
        a: 0,
        b: 0,
        c: 0,
        d: 0,
    };

    /// SHA-256 of `bytes`.
    #[must_use]
    #[inline]
    pub fn of(bytes: &[u8]) -> Digest {
        Digest::from_bytes(Sha256::digest(bytes).into())
    }

    /// Builds a digest from its 32 bytes.
    #[must_use]
    #[inline]
    pub fn from_bytes(bytes: [u8; 32]) -> Digest {
        let word = |at: usize| {
            bytes[at..at + 8]
                .iter()
                .fold(0u64, |sum, byte| (sum << 8) | u64::from(*byte))
        };
        Digest {
            a: word(0),
            b: word(8),
            c: word(16),
            d: word(24),
        }
    }

    /// Builds a digest from a slice; `None` unless it is 32 bytes long.
    #[must_use]
    #[inline]
    pub fn from_slice(bytes: &[u8]) -> Option<Digest> {
        bytes.try_into().ok().map(Digest::from_bytes)
    }

    /// Parses 64 hexadecimal characters, in either case.
    #[must_use]
    pub fn parse(text: &str) -> Option<Digest> {
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let word = |at: usize| u64::from_str_radix(&text[at..at + 16], 16).ok();
        Some(Digest {
            a: word(0)?,
            b: word(16)?,
            c: word(32)?,
            d: word(48)?,
        })
    }

    /// The 32 bytes.
    #[must_use]
    #[inline]
    pub fn to_bytes(self) -> [u8; 32] {
        let mut bytes = [0; 32];
        let (slots, _) = bytes.as_chunks_mut();
        for (slot, word) in slots.iter_mut().zip([self.a, self.b, self.c, self.d]) {
            *slot = word.to_be_bytes();
        }
        bytes
    }

    /// Whether this is [`Digest::ZERO`].
    #[must_use]
    #[inline]
    pub fn is_zero(self) -> bool {
        self == Digest::ZERO
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}{:016x}{:016x}", self.a, self.b, self.c, self.d)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A 128-bit XXH3 checksum that detects accidental divergence between replicas. It does not protect against deliberate
/// tampering; use a [`Digest`] for that.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
#[prost(skip_debug)]
pub struct Checksum {
    #[prost(fixed64, tag = "1")]
    hi: u64,
    #[prost(fixed64, tag = "2")]
    lo: u64,
}

impl Checksum {
    /// XXH3 of `bytes`, without a seed.
    #[must_use]
    #[inline]
    pub fn of(bytes: &[u8]) -> Checksum {
        let sum = XxHash3_128::oneshot(bytes);
        Checksum {
            hi: (sum >> 64) as u64,
            lo: sum as u64,
        }
    }
}

impl fmt::Display for Checksum {
    /// Formats the checksum as 32 hexadecimal characters.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.hi, self.lo)
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_through_text_and_bytes() {
        let id = Id::parse("01ARZ3NDEKTSV4RRFFQ69G5FAV").unwrap();
        assert_eq!(id.to_string(), "01ARZ3NDEKTSV4RRFFQ69G5FAV");
        assert_eq!(id.time_ms(), 1_469_922_850_259);
        assert_eq!(Id::parse("01arz3ndektsv4rrffq69g5fav"), Some(id));
        assert_eq!(Id::from_slice(&id.to_bytes()), Some(id));
    }

    #[test]
    fn invalid_ulid_text_is_rejected() {
        for text in [
            "",
            "01ARZ3NDEKTSV4RRFFQ69G5FA",
            "81ARZ3NDEKTSV4RRFFQ69G5FAV",
            "01ARZ3NDEKTSV4RRFFQ69G5FA!",
        ] {
            assert_eq!(Id::parse(text), None, "{text}");
        }
    }

    #[test]
    fn id_prefix_search_covers_only_ids_with_that_prefix() {
        let id = Id::parse("01ARZ3NDEKTSV4RRFFQ69G5FAV").unwrap();
        let (first, last) = Id::prefix_range("01arz3").unwrap();
        assert!(first <= id && id <= last);
        let (first, last) = Id::prefix_range("01ARZ4").unwrap();
        assert!(id < first && first < last);
        assert_eq!(Id::prefix_range("9"), None);
        assert_eq!(Id::prefix_range("0!"), None);
    }

    #[test]
    fn digest_round_trips_through_text_and_bytes() {
        let digest = Digest::of(b"palyra");
        assert_eq!(Digest::from_slice(&digest.to_bytes()), Some(digest));
        assert_eq!(Digest::parse(&digest.to_string()), Some(digest));
        assert_eq!(Digest::parse("12"), None);
    }
}

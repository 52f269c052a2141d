//! [`Meta`]: the state machine's bookkeeping record, which every log entry rewrites.

use crate::ids::{Checksum, Digest};
use crate::journal::Cursor;
use crate::read::Read;
use crate::tables;

/// The state machine's clock, log position and hash, and the bounds of the journal.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Meta {
    /// The state machine's clock: the highest timestamp of any entry so far, minus [`Meta::set_back_ms`].
    #[prost(uint64, tag = "1")]
    pub clock: u64,
    /// Log index of the last entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// Term of the last entry.
    #[prost(uint64, tag = "3")]
    pub term: u64,
    /// Running checksum over all entries and everything that they wrote.
    #[prost(message, required, tag = "4")]
    pub state_hash: Checksum,
    /// The number of stored journal rows.
    #[prost(uint64, tag = "5")]
    pub journal_rows: u64,
    /// The cursor of the oldest stored row; zero if there is none.
    #[prost(message, required, tag = "6")]
    pub journal_first: Cursor,
    /// The cursor of the newest row; zero if there has been none.
    #[prost(message, required, tag = "7")]
    pub journal_last: Cursor,
    /// Hash of the newest row.
    #[prost(message, required, tag = "8")]
    pub journal_head: Digest,
    /// The newest row that was trimmed; zero when none was.
    #[prost(message, required, tag = "10")]
    pub journal_trimmed: Cursor,
    /// The hash of the newest trimmed row, which the next row chains to.
    #[prost(message, required, tag = "11")]
    pub journal_trimmed_hash: Digest,
    /// The number of requests stored for deduplication.
    #[prost(uint64, tag = "9")]
    pub requests_seen: u64,
    /// A lower bound on the timestamps of stored requests. Eviction starts its scan here, to avoid stepping over
    /// deleted keys that are not compacted yet.
    #[prost(uint64, tag = "12")]
    pub requests_oldest: u64,
    /// Whether a team exists. Until then, no journal row needs a search for its teams.
    #[prost(bool, tag = "13")]
    pub has_teams: bool,
    /// The milliseconds by which log time was set back in all. From feature level 7, like the next three fields.
    #[prost(uint64, tag = "14")]
    pub set_back_ms: u64,
    /// The clock before its last jump, for [`crate::clock::deletion_time`].
    #[prost(uint64, tag = "15")]
    pub jumped_from: u64,
    /// The clock after its last jump; 0 if there was none.
    #[prost(uint64, tag = "16")]
    pub jumped_to: u64,
    /// The deletion time at which the present hold began, perhaps several jumps ago.
    #[prost(uint64, tag = "17")]
    pub held_since: u64,
    /// Like [`Meta::requests_seen`], for the actors that are not operators. From feature level 7, like the next field.
    #[prost(uint64, tag = "18")]
    pub automatic_requests_seen: u64,
    /// Like [`Meta::requests_oldest`], for the actors that are not operators.
    #[prost(uint64, tag = "19")]
    pub automatic_requests_oldest: u64,
}

/// The bookkeeping record; all zero before the first entry.
#[must_use]
pub fn meta(r: &dyn Read) -> Meta {
    tables::META.get(r, ()).unwrap_or_default()
}

/// The state machine's clock, in milliseconds since the Unix epoch. Compare expiries with this or a later clock.
#[must_use]
pub fn clock(r: &dyn Read) -> u64 {
    meta(r).clock
}

/// Running hash of the state: equal on all replicas at equal index.
#[must_use]
pub fn state_hash(r: &dyn Read) -> Checksum {
    meta(r).state_hash
}

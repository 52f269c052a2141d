//! A [`Row`] of the journal and its hash, which clients compute to verify the chain.

use std::collections::BTreeMap;

use crate::{Digest, Id};

/// Position in the journal and in the feed: the same on every replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct Cursor {
    /// Log index of the entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The row's position within the entry, from 0.
    #[prost(uint32, tag = "2")]
    pub ordinal: u32,
}

/// One event in the journal.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Row {
    /// Log index of the entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The row's position within the entry, from 0.
    #[prost(uint32, tag = "2")]
    pub ordinal: u32,
    /// The state machine's clock at the event, in milliseconds.
    #[prost(uint64, tag = "3")]
    pub at_ms: u64,
    /// The command's actor, in the `Display` form of `Actor`.
    #[prost(string, tag = "4")]
    pub actor: String,
    /// The kind of event, such as `pairing.approved`.
    #[prost(string, tag = "5")]
    pub action: String,
    /// The id or name of the object that the event is about.
    #[prost(string, tag = "6")]
    pub subject: String,
    /// The id of the request that caused the event.
    #[prost(message, required, tag = "7")]
    pub request_id: Id,
    /// Named details: at most `limits::DETAILS`, each value at most `limits::DETAIL_VALUE` bytes.
    #[prost(btree_map = "string, string", tag = "8")]
    pub detail: BTreeMap<String, String>,
    /// The hash of the previous row; zero for the first.
    #[prost(message, required, tag = "9")]
    pub prev_hash: Digest,
    /// Hash of this row.
    #[prost(message, required, tag = "10")]
    pub hash: Digest,
}

impl Row {
    /// The row's position in the journal.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        Cursor {
            index: self.index,
            ordinal: self.ordinal,
        }
    }

    /// The value of the named detail; empty if the row has none.
    #[must_use]
    pub fn detail(&self, name: &str) -> &str {
        self.detail.get(name).map_or("", String::as_str)
    }
}

/// The typical size in bytes of a row's hash input, used to preallocate the buffer.
const HASHED: usize = 1024;

/// The SHA-256 of every field of the row except `hash`, each prefixed with its length.
#[must_use]
pub fn row_hash(row: &Row) -> Digest {
    let mut all = Vec::with_capacity(HASHED);
    all.extend_from_slice(b"palyra journal row\0");
    let mut field = |bytes: &[u8]| {
        all.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        all.extend_from_slice(bytes);
    };
    field(&row.index.to_be_bytes());
    field(&row.ordinal.to_be_bytes());
    field(&row.at_ms.to_be_bytes());
    field(row.actor.as_bytes());
    field(row.action.as_bytes());
    field(row.subject.as_bytes());
    field(&row.request_id.to_bytes());
    field(&(row.detail.len() as u64).to_be_bytes());
    for (name, value) in &row.detail {
        field(name.as_bytes());
        field(value.as_bytes());
    }
    field(&row.prev_hash.to_bytes());
    Digest::of(&all)
}

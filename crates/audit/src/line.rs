//! The lines of an export. Collectors split batches and reorder lines, so each line names its cluster.
//!
//! Invariant: a released field keeps its name and meaning. Readers ignore fields and types of lines that they do not
//! know, so that a collector may add its own.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use palyra_state::journal::{Class, row_hash};
use palyra_state::{Cursor, Digest, Id, Row};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A cursor in the journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The log index of the row's entry.
    pub index: u64,
    /// The row's position within the entry, from 0.
    pub ordinal: u32,
}

impl From<Cursor> for Position {
    fn from(Cursor { index, ordinal }: Cursor) -> Position {
        Position { index, ordinal }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.ordinal)
    }
}

/// A SHA-256 digest, written in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hash(pub(crate) Digest);

impl Serialize for Hash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Hash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Hash, D::Error> {
        let digest = Digest::parse(&String::deserialize(deserializer)?);
        digest
            .map(Hash)
            .ok_or_else(|| de::Error::custom("a hash is not 64 hexadecimal digits"))
    }
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum Line {
    Batch(Header),
    Gap(Gap),
    Row(RowLine),
    /// A message that is no part of the journal, such as that of `palyra notify test NAME`.
    Notice {
        cluster: String,
        event: String,
        text: String,
    },
    #[serde(other)]
    Unknown,
}

impl Line {
    pub(crate) fn to_text(&self) -> String {
        serde_json::to_string(self).expect("all keys are strings") + "\n"
    }
}

/// The first line of a batch, which holds the rows after `after` up to and including `last`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) cluster: String,
    /// The log index at which the export was created. It must be complete from there on.
    pub(crate) export: u64,
    pub(crate) batch: u64,
    /// Whether this is the export's first batch for this cluster.
    pub(crate) first: bool,
    pub(crate) after: Position,
    pub(crate) after_hash: Hash,
    pub(crate) last: Position,
    pub(crate) last_hash: Hash,
    pub(crate) rows: u32,
    /// The chain hash of a class before and after this batch. Omits classes whose chain stays as it was.
    #[serde(default)]
    pub(crate) chains: BTreeMap<String, [Hash; 2]>,
}

/// Reports that rows of a batch between `after` and `through` were trimmed before they were sent.
#[derive(Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) cluster: String,
    pub(crate) export: u64,
    pub(crate) batch: u64,
    pub(crate) after: Position,
    pub(crate) through: Position,
    /// How many of the rows that the header counts were trimmed while the batch waited.
    pub(crate) lost: u32,
}

/// A journal row, with the fields of `palyra journal tail -o jsonl`.
#[derive(Serialize, Deserialize)]
pub(crate) struct RowLine {
    pub(crate) cluster: String,
    pub(crate) cursor: Position,
    pub(crate) at: String,
    pub(crate) class: String,
    actor: String,
    action: String,
    #[serde(default)]
    subject: String,
    request_id: String,
    #[serde(default)]
    detail: BTreeMap<String, String>,
    pub(crate) prev_hash: Hash,
    pub(crate) hash: Hash,
}

impl RowLine {
    pub(crate) fn new(cluster: Id, row: Row) -> RowLine {
        let at = i64::try_from(row.at_ms)
            .ok()
            .and_then(|ms| Timestamp::from_millisecond(ms).ok());
        RowLine {
            cluster: cluster.to_string(),
            cursor: row.cursor().into(),
            at: format!("{:.3}", at.unwrap_or_default()),
            class: Class::of(&row.action).as_str().to_owned(),
            actor: row.actor,
            action: row.action,
            subject: row.subject,
            request_id: row.request_id.to_string(),
            detail: row.detail,
            prev_hash: Hash(row.prev_hash),
            hash: Hash(row.hash),
        }
    }

    /// Whether the row records that an audit export was created or changed.
    pub(crate) fn sets_export(&self) -> bool {
        self.action == "receiver.set" && self.detail.get("format").is_some_and(|it| it == "journal")
    }

    /// Returns the row if its fields match its hash.
    pub(crate) fn checked(self) -> Option<Row> {
        let row = Row {
            index: self.cursor.index,
            ordinal: self.cursor.ordinal,
            at_ms: self
                .at
                .parse::<Timestamp>()
                .ok()?
                .as_millisecond()
                .try_into()
                .ok()?,
            actor: self.actor,
            action: self.action,
            subject: self.subject,
            request_id: Id::parse(&self.request_id)?,
            detail: self.detail,
            prev_hash: self.prev_hash.0,
            hash: self.hash.0,
        };
        (row_hash(&row) == row.hash).then_some(row)
    }
}

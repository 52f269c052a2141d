//! [`Message`]: one request to a receiver, in a form that does not depend on the receiver's format.

use std::collections::BTreeMap;

use crate::ids::{Digest, Id};
use crate::journal::Cursor;

/// One unsent request to a receiver.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Message {
    /// The message's number in its receiver's order, from 1.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// When the message was made, in log time.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// The content. A stored message always has one.
    #[prost(oneof = "Body", tags = "3, 4")]
    pub body: Option<Body>,
}

impl Message {
    /// Whether this version knows every enum value in the message.
    pub(crate) fn is_known(&self) -> bool {
        match &self.body {
            Some(Body::Event(event)) => Severity::is_valid(event.severity),
            Some(Body::Rows(_)) => true,
            None => false,
        }
    }
}

/// The content of a [`Message`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
    /// An event, or a digest of events.
    #[prost(message, tag = "3")]
    Event(Event),
    /// Journal rows, for an audit export.
    #[prost(message, tag = "4")]
    Rows(RowRange),
}

/// How urgent an [`Event`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Severity {
    /// Nothing needs to be done.
    Info = 0,
    /// Somebody should look soon.
    Warning = 1,
    /// Somebody should look now.
    Critical = 2,
}

named!(Severity);

/// One thing that happened, or a digest of many of one type and cause.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Event {
    /// The name of the event's type.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// How urgent the event is.
    #[prost(enumeration = "Severity", tag = "2")]
    pub severity: i32,
    /// One line that says what happened.
    #[prost(string, tag = "3")]
    pub title: String,
    /// The cause or the next step; may be empty.
    #[prost(string, tag = "4")]
    pub text: String,
    /// The path of the console's page for the event, from `/`; may be empty.
    #[prost(string, tag = "5")]
    pub path: String,
    /// The number of things that the event is about, including those that `items` omits.
    #[prost(uint64, tag = "6")]
    pub count: u64,
    /// The first of these things.
    #[prost(message, repeated, tag = "7")]
    pub items: Vec<Item>,
}

/// A node, job or other thing that an [`Event`] is about.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Item {
    /// The thing's id; may be empty.
    #[prost(string, tag = "1")]
    pub id: String,
    /// The name that people know it by.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Named details.
    #[prost(btree_map = "string, string", tag = "3")]
    pub details: BTreeMap<String, String>,
}

/// A range of journal rows.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RowRange {
    /// The range starts after this cursor.
    #[prost(message, required, tag = "1")]
    pub after: Cursor,
    /// The cursor of the last row.
    #[prost(message, required, tag = "2")]
    pub last: Cursor,
    /// The hash of the row at `after`; zero before the journal's first row.
    #[prost(message, required, tag = "3")]
    pub after_hash: Digest,
    /// The hash of the last row.
    #[prost(message, required, tag = "4")]
    pub last_hash: Digest,
    /// The number of rows that were stored when the range was chosen.
    #[prost(uint32, tag = "5")]
    pub rows: u32,
    /// The classes whose chain the range changes.
    #[prost(message, repeated, tag = "6")]
    pub chains: Vec<ClassChain>,
    /// The cluster's id when the range was chosen.
    #[prost(message, required, tag = "7")]
    pub cluster: Id,
    /// Whether this is the receiver's first range under that id.
    #[prost(bool, tag = "8")]
    pub is_first: bool,
}

/// The chain hash of one class of journal rows, before and after a [`RowRange`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ClassChain {
    /// The name of the class.
    #[prost(string, tag = "1")]
    pub class: String,
    /// The hash before the range.
    #[prost(message, required, tag = "2")]
    pub before: Digest,
    /// The hash after the range.
    #[prost(message, required, tag = "3")]
    pub after: Digest,
}

//! The sort orders of lists, encoded as byte-comparable keys, and the page cursors made from those keys.
//!
//! Each key ends with the record's id, so keys are unique. When sorting by ascending id, the cursor is just the id, for
//! compatibility with replicas of the first release.

use std::cmp::Ordering;

use palyra_state::{Digest, Id};

use super::directory::Entry;
use super::query::quoted;
use super::{Hit, Item};
use crate::base::error::Error;
use crate::base::selector;

/// The maximum length of a page cursor. It is enough for the hex-encoded sort key of the longest name.
const CURSOR_MAX: usize = 4096;

/// The field that a list is sorted by.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Id,
    Name,
    State,
    Created,
    Changed,
    Node,
    Label(String),
}

/// A field and a direction.
#[derive(Clone, Debug)]
pub(super) struct Order {
    pub(super) field: Field,
    pub(super) descending: bool,
}

impl Order {
    pub(super) fn parse(sort: &str, descending: bool) -> Result<Order, Error> {
        let (word, key) = sort.split_once(':').unwrap_or((sort, ""));
        let field = match (word.trim().to_ascii_lowercase().as_str(), key.trim()) {
            ("" | "id", "") => Field::Id,
            ("name", "") => Field::Name,
            ("state" | "status", "") => Field::State,
            ("created", "") => Field::Created,
            ("changed", "") => Field::Changed,
            ("node" | "worker", "") => Field::Node,
            ("label", key) if !key.is_empty() && !key.starts_with(palyra_state::facts::PREFIX) => {
                Field::Label(key.to_owned())
            }
            _ => {
                let next = "use id, name, state, created, changed, node or label:KEY";
                return Err(Error::invalid(
                    "sort",
                    format!("{} is not a sort order", quoted(sort)),
                    next,
                ));
            }
        };
        Ok(Order { field, descending })
    }

    pub(super) fn compare(&self, one: &[u8], other: &[u8]) -> Ordering {
        if self.descending {
            other.cmp(one)
        } else {
            one.cmp(other)
        }
    }

    /// Writes the item's sort key into `key`. May stop early once the key is known to sort after `cutoff`.
    pub(super) fn write_key(
        &self,
        item: &Item<'_>,
        node: Option<&Entry>,
        cutoff: Option<&[u8]>,
        key: &mut Vec<u8>,
    ) {
        key.clear();
        let natural = |text, key| self.write_text(text, cutoff, key);
        match &self.field {
            Field::Id => {}
            Field::Name => natural(item.name, key),
            Field::State => natural(item.state, key),
            Field::Created => key.extend_from_slice(&item.created.to_be_bytes()),
            Field::Changed => key.extend_from_slice(&item.changed.to_be_bytes()),
            Field::Node => natural(node.map_or("", Entry::name), key),
            Field::Label(name) => natural(node.and_then(|node| node.label(name)).unwrap_or(""), key),
        }
        key.extend_from_slice(&item.id.to_bytes());
    }

    /// Encodes a text in natural order, ignoring ASCII case: `web-2` sorts before `Web-10`. Stops as soon as the key is
    /// known to sort after `cutoff`, which for most items takes only a few bytes.
    fn write_text(&self, text: &str, mut cutoff: Option<&[u8]>, key: &mut Vec<u8>) {
        let mut rest = text.as_bytes();
        while let Some(first) = rest.first() {
            let start = key.len();
            let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
            if digits == 0 {
                key.push(first.to_ascii_lowercase());
            } else {
                let zeros = rest.iter().take_while(|byte| **byte == b'0').count();
                key.extend_from_slice(&[b'0', u8::try_from(digits - zeros).unwrap_or(u8::MAX)]);
                key.extend_from_slice(&rest[zeros..digits]);
            }
            rest = &rest[digits.max(1)..];
            let bound = cutoff.and_then(|cutoff| cutoff.get(start..)).unwrap_or_default();
            match key[start..].iter().zip(bound).find(|(own, other)| own != other) {
                Some((own, other)) if (own > other) != self.descending => return,
                Some(_) => cutoff = None,
                None => {}
            }
        }
        key.push(0);
    }

    /// Returns the cursor prefix that identifies this sort order, so that cursors from other orders can be rejected.
    fn tag(&self) -> Option<String> {
        let field = match &self.field {
            Field::Id if !self.descending => return None,
            Field::Id => "id",
            Field::Name => "name",
            Field::State => "state",
            Field::Created => "created",
            Field::Changed => "changed",
            Field::Node => "node",
            Field::Label(key) => &hex::encode(&Digest::of(key.as_bytes()).to_bytes()[..4]),
        };
        Some(format!(
            "{field}.{}.",
            if self.descending { "desc" } else { "asc" }
        ))
    }

    /// The cursor of the page that begins after this hit.
    pub(super) fn cursor(&self, hit: &Hit) -> String {
        self.tag()
            .map_or_else(|| hit.id.to_string(), |tag| tag + &hex::encode(&hit.key))
    }

    /// Decodes a page cursor to a sort key. Returns `None` for the first page.
    pub(super) fn key_of(&self, cursor: &str) -> Result<Option<Vec<u8>>, Error> {
        let key = match self.tag() {
            _ if cursor.is_empty() => return Ok(None),
            _ if cursor.len() > CURSOR_MAX => None,
            None if cursor.contains('.') => None,
            None => Some(selector::parse_id("after", cursor)?.to_bytes().to_vec()),
            Some(tag) => cursor.strip_prefix(&tag).and_then(|key| hex::decode(key).ok()),
        };
        key.filter(|key| key.len() >= size_of::<Id>())
            .map(Some)
            .ok_or_else(|| {
                let cause = format!("{} is no cursor of this order", quoted(cursor));
                Error::invalid(
                    "after",
                    cause,
                    "send `page.next` with the sort and direction that gave it",
                )
            })
    }
}

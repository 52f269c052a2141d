//! Memory: [`Item`]s of text in [`Scope`]s, and their embedding [`Vector`]s. [`resolve`] decides who may use a scope.
//!
//! Invariants: an item's text and key are only in the item's own rows, never in a journal row, reply or refusal, so
//! deleting the item removes them from the state. Items never change; replacing one creates a new id. Items belong to a
//! scope's serial number, which is never reused, so a later scope with the same name cannot reach them.

pub(super) mod hooks;
mod invariants;
mod rules;
mod scopes;
mod store;

use std::ops::ControlFlow;

use bytes::Bytes;
pub(crate) use rules::apply;
pub(crate) use scopes::on_members_change;
pub use scopes::{Access, allows, resolve};
pub(crate) use store::on_project_set;

pub use crate::commands::memory::{Action, Command};
use crate::ids::Id;
use crate::read::Read;
use crate::tables::{
    MEMORY_BY_GENERATION, MEMORY_CHANGES, MEMORY_DUE, MEMORY_ITEMS, MEMORY_KEYS, MEMORY_OF, MEMORY_SCOPES,
    MEMORY_TOTALS, MEMORY_VECTORS,
};

/// The maximum size of an item's text in bytes.
pub const TEXT_MAX: usize = 16 * 1024;
/// The maximum size of an item's key in bytes.
pub const KEY_MAX: usize = 256;
/// The least that an item counts towards `limits::MEMORY_BYTES`. This limits a cluster to 262,144 items.
pub const ITEM_BYTES_MIN: u64 = 1024;
/// The longest TTL of an item, in milliseconds.
pub const TTL_MAX: u64 = 3650 * crate::limits::DAY;
/// The maximum size of a vector in bytes. Common embedding models have up to 4,096 dimensions.
pub const VECTOR_MAX: usize = 4096;
/// The maximum number of vectors in one [`StoreVectors`]. A full batch fits in one log entry.
pub const VECTOR_BATCH: usize = 128;
/// The maximum size of [`Totals::problem`] in bytes.
pub const PROBLEM_MAX: usize = 1024;
/// The maximum number of items that one log entry deletes.
pub const DELETE_BATCH: usize = 256;
/// The number of recent changes of a scope that [`changes_since`] can return.
pub const CHANGES_KEPT: u64 = 1024;

/// A stored text.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Item {
    /// The item's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The name of the item's scope.
    #[prost(string, tag = "2")]
    pub scope: String,
    /// The [`Scope::serial`] of the item's scope.
    #[prost(uint64, tag = "3")]
    pub serial: u64,
    /// The key by which a later item replaces this one; may be empty.
    #[prost(string, tag = "4")]
    pub key: String,
    /// The text.
    #[prost(string, tag = "5")]
    pub text: String,
    /// The operator who stored the item. The item counts towards this operator's share.
    #[prost(string, tag = "6")]
    pub author: String,
    /// The name of the author's API token; empty if none was used.
    #[prost(string, tag = "7")]
    pub token: String,
    /// The task whose model wrote the text.
    #[prost(message, optional, tag = "8")]
    pub task_id: Option<Id>,
    /// When the item was stored.
    #[prost(uint64, tag = "9")]
    pub created_at: u64,
    /// When the item expires (exclusive); 0 if it does not.
    #[prost(uint64, tag = "10")]
    pub expires_at: u64,
}

impl Item {
    /// Whether the item has expired at `now`.
    #[must_use]
    pub fn is_expired(&self, now: u64) -> bool {
        self.expires_at != 0 && now >= self.expires_at
    }

    /// The number of bytes that the item counts towards the limit and its author's share.
    #[must_use]
    pub fn weight(&self) -> u64 {
        ((self.text.len() + self.key.len()) as u64).max(ITEM_BYTES_MIN)
    }
}

/// The items of one operator or project. The record exists only while the scope has items.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Scope {
    /// `operator:NAME` or `project:NAME`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A number that no other scope ever has. A scope that was emptied gets a new one with its next item.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The number of items, including expired ones that are not deleted yet.
    #[prost(uint64, tag = "3")]
    pub items: u64,
    /// The total size of the items' texts in bytes.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// The number of changes so far: each added item, deleted item and stored vector is one.
    #[prost(uint64, tag = "5")]
    pub version: u64,
    /// Operators who were removed while the project listed them. A new operator with such a name has no access until
    /// an admin sets the project again.
    #[prost(string, repeated, tag = "6")]
    pub barred: Vec<String>,
}

/// The embedding of an item.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Vector {
    /// The model that computed the vector.
    #[prost(string, tag = "1")]
    pub model: String,
    /// The [`Totals::generation`] in which the vector was stored. A vector of an earlier generation is not used.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// One signed byte for each dimension. The state machine does not interpret them.
    #[prost(bytes = "bytes", tag = "3")]
    pub bytes: Bytes,
}

/// The embedding model, and cluster-wide counters. The counters include items that wait for [`Sweep`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Totals {
    /// The embedding model; empty if none is set.
    #[prost(string, tag = "1")]
    pub model: String,
    /// The number of times that the model has changed.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// The number of stored items.
    #[prost(uint64, tag = "3")]
    pub items: u64,
    /// The total size of the items' texts in bytes.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// The sum of [`Item::weight`].
    #[prost(uint64, tag = "5")]
    pub weight: u64,
    /// The number of items with a vector of the current generation.
    #[prost(uint64, tag = "6")]
    pub embedded: u64,
    /// The serial number of the newest scope.
    #[prost(uint64, tag = "7")]
    pub last_serial: u64,
    /// The serial numbers of deleted scopes that still have items. Each had more than [`DELETE_BATCH`] items, which
    /// bounds this list.
    #[prost(uint64, repeated, tag = "8")]
    pub cleared: Vec<u64>,
    /// The size of the current generation's vectors in bytes. It has no meaning while `embedded` is 0.
    #[prost(uint32, tag = "20")]
    pub dimensions: u32,
    /// Why the leader keeps failing to embed some items; empty if it does not.
    #[prost(string, tag = "21")]
    pub problem: String,
}

/// Stores an item, and deletes the item with the same key. Actor: operator. Reply: `MemoryStored`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Remember {
    /// The scope, in any form that [`resolve`] accepts.
    #[prost(string, tag = "1")]
    pub scope: String,
    /// The item's key; may be empty.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The item's text.
    #[prost(string, tag = "3")]
    pub text: String,
    /// How long the item is kept, in milliseconds; 0 keeps it until it is deleted.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// The task whose step stores the item. Callers of the API cannot set this field.
    #[prost(message, optional, tag = "5")]
    pub task_id: Option<Id>,
}

/// Deletes items. Set exactly one of `id`, `key` and `all`. Actor: operator. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Forget {
    /// The item to delete. If `scope` is not empty, the item must be in that scope.
    #[prost(message, optional, tag = "1")]
    pub id: Option<Id>,
    /// The scope, in any form that [`resolve`] accepts.
    #[prost(string, tag = "2")]
    pub scope: String,
    /// The key of the item to delete.
    #[prost(string, tag = "3")]
    pub key: String,
    /// Deletes the whole scope. Its items become unreachable in this entry, and [`Sweep`] deletes those that remain.
    #[prost(bool, tag = "4")]
    pub all: bool,
}

/// Sets the embedding model, which outdates all vectors if it differs. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetModel {
    /// A model that a provider serves; empty for none.
    #[prost(string, tag = "1")]
    pub model: String,
}

/// One vector in [`StoreVectors`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Embedding {
    /// The item's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The vector: 1 to [`VECTOR_MAX`] bytes.
    #[prost(bytes = "bytes", tag = "2")]
    pub bytes: Bytes,
}

/// Stores vectors, skipping items that are deleted or already have one. Actor: replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoreVectors {
    /// The [`Totals::generation`] for which the vectors were computed. If it has changed, nothing is stored.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// At most [`VECTOR_BATCH`] vectors.
    #[prost(message, repeated, tag = "2")]
    pub vectors: Vec<Embedding>,
    /// The new [`Totals::problem`], of at most [`PROBLEM_MAX`] bytes; `None` keeps the current one.
    #[prost(string, optional, tag = "3")]
    pub problem: Option<String>,
}

/// Deletes up to [`DELETE_BATCH`] items that have expired or whose scope was deleted. Actor: replica. Reply: `Counted`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Sweep {}

/// The embedding model and the cluster-wide counters.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    MEMORY_TOTALS.get(r, ()).unwrap_or_default()
}

/// The scope with this name, as [`resolve`] returns it; `None` if it has no items.
#[must_use]
pub fn scope(r: &dyn Read, name: &str) -> Option<Scope> {
    MEMORY_SCOPES.get(r, name)
}

/// All scopes that have items, by name.
#[must_use]
pub fn scopes(r: &dyn Read) -> Vec<Scope> {
    MEMORY_SCOPES.list(r, (), usize::MAX)
}

/// The item with this id, unless it has expired or its scope was deleted. This does not check who is asking.
#[must_use]
pub fn item(r: &dyn Read, id: Id, now: u64) -> Option<Item> {
    let it = MEMORY_ITEMS.get(r, id).filter(|it| !it.is_expired(now))?;
    store::scope_of(r, &it).map(|_| it)
}

/// The id of the scope's item with this key, which may have expired.
#[must_use]
pub fn id_of_key(r: &dyn Read, scope: &Scope, key: &str) -> Option<Id> {
    MEMORY_KEYS.get(r, (scope.serial, key))
}

/// Up to `limit` ids of a scope's items after `after`, oldest first. Some of the items may have expired.
#[must_use]
pub fn ids(r: &dyn Read, scope: &Scope, after: Option<Id>, limit: usize) -> Vec<Id> {
    MEMORY_OF.ids(r, scope.serial, after, limit)
}

/// Up to `limit` ids of a scope's items before `before`, newest first. Some of the items may have expired.
#[must_use]
pub fn newest_ids(r: &dyn Read, scope: &Scope, before: Option<Id>, limit: usize) -> Vec<Id> {
    let from = MEMORY_OF.key(scope.serial);
    let to = before.map_or_else(
        || MEMORY_OF.key(scope.serial + 1),
        |id| MEMORY_OF.key((scope.serial, id)),
    );
    let mut found = Vec::new();
    r.scan_rev(&from, &to, &mut |key, _| {
        if found.len() >= limit {
            return ControlFlow::Break(());
        }
        found.extend(Id::from_slice(&key[from.len()..]));
        ControlFlow::Continue(())
    });
    found
}

/// The ids of the items that were added, deleted or given a vector since the scope had `version`, with repetitions.
///
/// `version` must come from a scope with the same serial number. Returns `None` if more than [`CHANGES_KEPT`] changes
/// were made since; compare [`ids`] instead. A change of model is not listed: compare [`Totals::generation`].
#[must_use]
pub fn changes_since(r: &dyn Read, scope: &Scope, version: u64) -> Option<Vec<Id>> {
    let count = scope.version.checked_sub(version)?;
    (count <= CHANGES_KEPT).then(|| MEMORY_CHANGES.page(r, scope.serial, Some(version), count as usize))
}

/// The item's vector, if it was stored in this [`Totals::generation`].
#[must_use]
pub fn vector(r: &dyn Read, id: Id, generation: u64) -> Option<Vector> {
    MEMORY_VECTORS.get(r, id).filter(|it| it.generation == generation)
}

/// Whether the item has a vector of the current model.
#[must_use]
pub fn is_embedded(r: &dyn Read, id: Id) -> bool {
    let sums = totals(r);
    !sums.model.is_empty() && MEMORY_BY_GENERATION.has(r, (sums.generation, id))
}

/// Up to `limit` items that lack a vector of the current model, as (generation of the old vector or 0, id).
///
/// Items that never had a vector come first. Pass the last pair as `after` to continue. [`item`] returns `None` for
/// those that wait for [`Sweep`]. The list is empty if no model is set.
#[must_use]
pub fn unembedded(r: &dyn Read, after: Option<(u64, Id)>, limit: usize) -> Vec<(u64, Id)> {
    let (sums, mut found) = (totals(r), Vec::new());
    if sums.model.is_empty() || sums.embedded == sums.items {
        return found;
    }
    let after = after.map(|place| MEMORY_BY_GENERATION.key(place));
    MEMORY_BY_GENERATION.visit(r, (), after.as_ref().map(|key| &key[1..]), &mut |key, _| {
        let place = key
            .split_first_chunk::<8>()
            .and_then(|(generation, id)| Some((u64::from_be_bytes(*generation), Id::from_slice(id)?)));
        match place {
            Some(place) if place.0 < sums.generation && found.len() < limit => {
                found.push(place);
                ControlFlow::Continue(())
            }
            _ => ControlFlow::Break(()),
        }
    });
    found
}

/// Whether a [`Sweep`] at `now` would delete anything.
#[must_use]
pub fn needs_sweep(r: &dyn Read, now: u64) -> bool {
    let sums = totals(r);
    let is_due = |at| at <= crate::clock::deletion_time(r, now);
    sums.items > 0 && (!sums.cleared.is_empty() || MEMORY_DUE.next_due(r).is_some_and(is_due))
}

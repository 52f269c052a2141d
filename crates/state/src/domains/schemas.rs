//! Input schemas: the JSON Schemas that describe the input of a node's capabilities and of the worker policy's tools.
//!
//! Each distinct [`Schema`] is stored once, under its SHA-256. A node, or the worker policy, refers to its schemas
//! through a [`SchemaSet`], which has a table of its own so that the records that every job decodes stay small. Apply
//! treats a schema as opaque text; the replica that proposes it has checked that it is a JSON object.
//!
//! Invariants: a schema is stored exactly while a set refers to it; a set has at most `limits::SCHEMAS_SHARE` bytes; no
//! node takes the total above `limits::SCHEMAS_BYTES`; a node's set names only capabilities that it offers.

use std::collections::{BTreeMap, BTreeSet};

pub use palyra_types::schemas::{address, digest};

use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{check, limits, nodes, tables};

/// The owner of the worker policy's set. No device has this id.
pub const WORKER_POLICY: Id = Id::ZERO;

/// One distinct schema.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Schema {
    /// The schema, as compact JSON.
    #[prost(string, tag = "1")]
    pub text: String,
    /// The number of sets that refer to the schema.
    #[prost(uint64, tag = "2")]
    pub references: u64,
}

/// The schemas of one node, or of the worker policy.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SchemaSet {
    /// The address of each schema, by the name of its capability or tool. Zero marks a schema that was not stored.
    #[prost(btree_map = "string, message", tag = "1")]
    pub addresses: BTreeMap<String, Digest>,
}

impl SchemaSet {
    /// The capabilities whose schemas were reported but not stored.
    #[must_use]
    pub fn omitted(&self) -> Vec<String> {
        let omitted = self.addresses.iter().filter(|(_, address)| address.is_zero());
        omitted.map(|(name, _)| name.clone()).collect()
    }

    /// The distinct schemas that the set refers to.
    pub(crate) fn stored(&self) -> BTreeSet<Digest> {
        let all = self.addresses.values().copied();
        all.filter(|address| !address.is_zero()).collect()
    }
}

/// Replaces the schemas of a node's capabilities. A schema that does not fit is marked as omitted, and the others are
/// stored. Actor: that node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReportSchemas {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// Compact JSON, by the name of the capability. Empty text marks a schema that could not be sent.
    #[prost(btree_map = "string, string", tag = "2")]
    pub schemas: BTreeMap<String, String>,
}

impl ReportSchemas {
    /// Returns the set that the node would have after the report. A replica proposes the report only if that differs
    /// from the stored set.
    ///
    /// # Errors
    /// The report has too many entries, or the node is not registered.
    pub fn outcome(&self, r: &dyn Read) -> Result<SchemaSet, Reject> {
        let id = self.device_id;
        check::count("the map of schemas", self.schemas.len(), limits::CAPABILITIES)?;
        let node = nodes::node(r, id).ok_or_else(|| Reject::new(Code::NodeNotRegistered, [&id]))?;
        let (mut share, mut room) = (
            limits::SCHEMAS_SHARE,
            limits::SCHEMAS_BYTES.saturating_sub(total_bytes(r)),
        );
        let mut after = SchemaSet::default();
        for (name, text) in &self.schemas {
            if node.capability(name).is_none() {
                continue;
            }
            let mut at = address(text);
            let is_known = after.addresses.values().any(|known| *known == at) || tables::SCHEMAS.has(r, at);
            let needed = if is_known || at.is_zero() { 0 } else { cost(text) };
            if text.len() <= limits::SCHEMA_MAX.min(share) && needed <= room {
                share -= text.len();
                room -= needed;
            } else {
                at = Digest::ZERO;
            }
            after.addresses.insert(name.clone(), at);
        }
        Ok(after)
    }
}

/// The bytes that a stored schema counts towards `limits::SCHEMAS_BYTES`.
pub(crate) fn cost(text: &str) -> u64 {
    text.len() as u64 + limits::SCHEMA_COST
}

pub(crate) fn report(txn: &mut Txn<'_>, command: &ReportSchemas) -> Result<Reply, Reject> {
    let id = command.device_id;
    let (before, after) = (set(txn, id), command.outcome(txn)?);
    if before == after {
        return Ok(Reply::done());
    }
    replace(txn, id, &before, &after, &command.schemas);
    let names: BTreeSet<&String> = before.addresses.keys().chain(after.addresses.keys()).collect();
    let differs = |name: &&String| before.addresses.get(*name) != after.addresses.get(*name);
    let changed: Vec<&str> = names.into_iter().filter(differs).map(String::as_str).collect();
    txn.emit(
        "node.schemas_changed",
        id,
        [
            ("capabilities", changed.join(" ")),
            ("omitted", after.omitted().join(" ")),
        ],
    );
    Ok(Reply::done())
}

/// Replaces the worker policy's schemas. They are stored even if nodes have used up `limits::SCHEMAS_BYTES`, so that no
/// node can block an admin.
pub(crate) fn store_tools(txn: &mut Txn<'_>, texts: &BTreeMap<String, String>) {
    let addresses = texts.iter().map(|(name, text)| (name.clone(), address(text)));
    let after = SchemaSet {
        addresses: addresses.collect(),
    };
    replace(txn, WORKER_POLICY, &set(txn, WORKER_POLICY), &after, texts);
}

/// Releases a node's schemas, except for the capabilities that `keep` selects. Writes nothing if the node has none, as
/// replicas below feature level 5 do.
pub(crate) fn retain(txn: &mut Txn<'_>, device_id: Id, keep: &dyn Fn(&str) -> bool) {
    let before = set(txn, device_id);
    let mut after = before.clone();
    after.addresses.retain(|name, _| keep(name));
    replace(txn, device_id, &before, &after, &BTreeMap::new());
}

/// Stores `after` and updates the reference counts. `texts` has every schema that `after` adds.
fn replace(
    txn: &mut Txn<'_>,
    owner: Id,
    before: &SchemaSet,
    after: &SchemaSet,
    texts: &BTreeMap<String, String>,
) {
    if before == after {
        return;
    }
    let (mut held, mut total) = (before.stored(), total_bytes(txn));
    for gone in held.difference(&after.stored()) {
        let Some(mut schema) = tables::SCHEMAS.get(txn, *gone) else {
            continue;
        };
        schema.references -= 1;
        // Deliberate bug for the fault harness: the first release deletes a schema that other nodes still use.
        if schema.references == 0 || palyra_fault::planted("schema-released-early") {
            total -= cost(&schema.text);
            txn.delete(&tables::SCHEMAS, *gone);
        } else {
            txn.put(&tables::SCHEMAS, *gone, &schema);
        }
    }
    for (name, at) in &after.addresses {
        if at.is_zero() || !held.insert(*at) {
            continue;
        }
        let mut schema = tables::SCHEMAS.get(txn, *at).unwrap_or_else(|| {
            let text = texts[name].clone();
            total += cost(&text);
            Schema { text, references: 0 }
        });
        schema.references += 1;
        txn.put(&tables::SCHEMAS, *at, &schema);
    }
    txn.put(&tables::SCHEMA_BYTES, (), &total);
    if after.addresses.is_empty() {
        txn.delete(&tables::SCHEMA_SETS, owner);
    } else {
        txn.put(&tables::SCHEMA_SETS, owner, after);
    }
}

/// The schemas of a device or of [`WORKER_POLICY`]; empty if it has none.
#[must_use]
pub fn set(r: &dyn Read, owner: Id) -> SchemaSet {
    tables::SCHEMA_SETS.get(r, owner).unwrap_or_default()
}

/// The text of the schema that `set` has for a capability or tool; empty if none is stored.
#[must_use]
pub fn text(r: &dyn Read, set: &SchemaSet, name: &str) -> String {
    let stored = set.addresses.get(name).and_then(|at| tables::SCHEMAS.get(r, *at));
    stored.unwrap_or_default().text
}

/// The size of all stored schemas, as `limits::SCHEMAS_BYTES` counts it.
#[must_use]
pub fn total_bytes(r: &dyn Read) -> u64 {
    tables::SCHEMA_BYTES.get(r, ()).unwrap_or_default()
}

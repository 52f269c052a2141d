//! The inventory: the packages that each node has, and has had.
//!
//! A node reports the digest of its list of packages as a fact, and its [`History`] records each change of that fact.
//! Nodes with the same packages share one [`System`], whose list is uploaded and stored once. Apply treats a list as
//! opaque; the replica that proposes it has checked it against its digest.
//!
//! Invariants: the list of a system that some node has now is never deleted; the lists take at most [`BYTES`]; a node
//! that keeps uploading lists displaces its own earlier ones, and not those of other nodes.

mod invariants;

use std::ops::ControlFlow;

use bytes::Bytes;
use palyra_types::facts::INVENTORY;
pub use palyra_types::inventory as list;
use palyra_types::inventory::COMPRESSED_MAX;

use crate::extras::Extra;
use crate::ids::{Digest, Id};
use crate::nodes::Facts;
use crate::read::Read;
use crate::reject::Reject;
use crate::reply::Reply;
use crate::tables::{Blob, INVENTORY_HISTORIES, SYSTEM_LISTS, SYSTEM_TOTALS, SYSTEMS, SYSTEMS_UNUSED};
use crate::txn::Txn;
use crate::{Feature, check, clock, cluster, limits};

/// How far back the history reaches. A yearly audit can compare with the last one.
pub const KEPT_FOR: u64 = 400 * limits::DAY;
/// The maximum number of changes in one node's history.
pub const CHANGES: usize = 200;
/// The maximum size of all stored lists, in bytes.
pub const BYTES: u64 = 256 << 20;
/// The maximum size of the lists in its history that one node has uploaded, in bytes.
pub const NODE_BYTES: u64 = 4 << 20;
/// The most lists that one entry deletes for their age.
const EXPIRED_BATCH: usize = 8;

pub(crate) const EXTRA: Extra = Extra {
    refusals: &[],
    audiences: &[],
    class: |_, _| None,
    // The row `node.facts_changed` has recorded the change already.
    unjournaled: &["nodes.report_inventory"],
    invariants: invariants::check,
    on_restore: |_, _| {},
    on_time_reset,
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

/// One distinct list of packages. Its bytes are in another table, because this record changes with every node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct System {
    /// The number of nodes that have it now.
    #[prost(uint64, tag = "1")]
    pub nodes: u64,
    /// The size of the stored list; 0 until a node has uploaded it.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// When the last node left it, if `nodes` is 0.
    #[prost(uint64, tag = "3")]
    pub unused_since: u64,
    /// The only node that has ever had it. `None` if several have.
    #[prost(message, optional, tag = "4")]
    pub only_node: Option<Id>,
}

/// The time from which a node had a system.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Change {
    /// When the node reported it.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// The system; `None` if the node reported no inventory from then on.
    #[prost(message, optional, tag = "2")]
    pub digest: Option<Digest>,
    /// The size of the list if this node uploaded it, and otherwise 0.
    #[prost(uint64, tag = "3")]
    pub uploaded: u64,
}

/// The systems that one node has had.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct History {
    /// The changes, oldest first.
    #[prost(message, repeated, tag = "1")]
    pub changes: Vec<Change>,
}

impl History {
    /// The last change at or before `time`.
    #[must_use]
    pub fn at(&self, time: u64) -> Option<Change> {
        self.changes.iter().rfind(|change| change.at <= time).copied()
    }

    fn current(&self) -> Option<Digest> {
        self.changes.last()?.digest
    }
}

/// The counters of the stored lists.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// The size of all lists.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The size of the lists that no node has now.
    #[prost(uint64, tag = "2")]
    pub unused_bytes: u64,
    /// The time before which lists may be missing: that of the first report, or the last use of a deleted list.
    #[prost(uint64, tag = "3")]
    pub complete_since: u64,
}

/// Stores the list of the system that a node has now, unless it is stored or cannot fit. Actor: that node. Reply:
/// `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReportInventory {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The SHA-256 of the list's text.
    #[prost(message, required, tag = "2")]
    pub digest: Digest,
    /// The text, compressed with DEFLATE.
    #[prost(bytes = "bytes", tag = "3")]
    pub list: Bytes,
}

/// The systems that a node has had; empty if it has never reported one.
#[must_use]
pub fn history_of(r: &dyn Read, device_id: Id) -> History {
    INVENTORY_HISTORIES.get(r, device_id).unwrap_or_default()
}

/// The compressed list of a system, if it is stored.
#[must_use]
pub fn list(r: &dyn Read, digest: Digest) -> Option<Bytes> {
    Some(SYSTEM_LISTS.get(r, digest)?.bytes)
}

fn totals(r: &dyn Read) -> Totals {
    SYSTEM_TOTALS.get(r, ()).unwrap_or_default()
}

/// The earliest time for which the cluster has kept the lists; `now` if it has none.
#[must_use]
pub fn horizon(r: &dyn Read, now: u64) -> u64 {
    match totals(r).complete_since {
        0 => now,
        since => since.max(now.saturating_sub(KEPT_FOR)),
    }
}

/// The system that a node with these facts has.
#[must_use]
pub fn digest_in(facts: &Facts) -> Option<Digest> {
    Digest::parse(facts.values.get(INVENTORY)?)
}

/// Whether the lists of the systems that nodes have now leave no room for another.
#[must_use]
pub fn is_full(r: &dyn Read) -> bool {
    let totals = totals(r);
    totals.bytes - totals.unused_bytes + COMPRESSED_MAX as u64 > BYTES
}

/// Whether some node has this system, and the cluster would store its list.
#[must_use]
pub fn is_wanted(r: &dyn Read, digest: Digest) -> bool {
    SYSTEMS.get(r, digest).is_some_and(|system| system.size == 0) && !is_full(r)
}

/// Adds a change to a node's history, if these facts name another system than its last.
pub(crate) fn record(txn: &mut Txn<'_>, device_id: Id, facts: &Facts) {
    if !cluster::has(txn, Feature::Inventory) {
        return;
    }
    let mut history = history_of(txn, device_id);
    let digest = digest_in(facts);
    // Deliberate bug for the fault harness: a change that needs no upload is not recorded.
    let is_missed = palyra_fault::planted("known-system-not-recorded")
        && digest.is_some_and(|digest| SYSTEM_LISTS.has(txn, digest));
    if history.current() == digest || is_missed {
        return;
    }
    if let Some(left) = history.current() {
        leave(txn, left);
    }
    if let Some(joined) = digest {
        join(txn, joined, device_id);
    }
    history.changes.push(Change {
        at: txn.now,
        digest,
        uploaded: 0,
    });
    store_history(txn, device_id, history);
    delete_expired(txn);
}

pub(crate) fn report(txn: &mut Txn<'_>, command: &ReportInventory) -> Result<Reply, Reject> {
    check::bytes("the list of packages", &command.list, COMPRESSED_MAX)?;
    let digest = command.digest;
    let mut history = history_of(txn, command.device_id);
    let last = history.changes.last_mut();
    let Some(last) = last.filter(|last| last.digest == Some(digest) && is_wanted(txn, digest)) else {
        return Ok(Reply::done());
    };
    let size = command.list.len() as u64;
    last.uploaded = size;
    store_history(txn, command.device_id, history);
    while totals(txn).bytes + size > BYTES
        && let Some((_, oldest)) = longest_unused(txn)
    {
        evict(txn, oldest);
    }
    let bytes = command.list.clone();
    txn.put(&SYSTEM_LISTS, digest, &Blob { bytes });
    let before = SYSTEMS.get(txn, digest).unwrap_or_default();
    let after = System {
        size,
        ..before.clone()
    };
    store_system(txn, digest, &before, &after);
    Ok(Reply::done())
}

/// Deletes the history of a removed node.
pub(crate) fn forget(txn: &mut Txn<'_>, device_id: Id) {
    let Some(history) = INVENTORY_HISTORIES.get(txn, device_id) else {
        return;
    };
    if let Some(left) = history.current() {
        leave(txn, left);
    }
    for digest in history.changes.iter().filter_map(|change| change.digest) {
        delete_if_only_of(txn, digest, device_id);
    }
    txn.delete(&INVENTORY_HISTORIES, device_id);
}

/// Stores a history without the oldest changes that exceed its limits.
fn store_history(txn: &mut Txn<'_>, device_id: Id, History { mut changes }: History) {
    let expired = clock::deletion_time(txn, txn.now).saturating_sub(KEPT_FOR);
    while let [oldest, next, ..] = changes[..] {
        let uploaded: u64 = changes.iter().map(|change| change.uploaded).sum();
        if changes.len() <= CHANGES && uploaded <= NODE_BYTES && next.at >= expired {
            break;
        }
        changes.remove(0);
        match changes.iter_mut().find(|change| change.digest == oldest.digest) {
            Some(later) => later.uploaded = later.uploaded.max(oldest.uploaded),
            None => delete_if_only_of(txn, oldest.digest.unwrap_or_default(), device_id),
        }
    }
    txn.put(&INVENTORY_HISTORIES, device_id, &History { changes });
}

fn join(txn: &mut Txn<'_>, digest: Digest, device_id: Id) {
    let before = SYSTEMS.get(txn, digest);
    let is_alone = before
        .as_ref()
        .is_none_or(|system| system.only_node == Some(device_id));
    let before = before.unwrap_or_default();
    let after = System {
        nodes: before.nodes + 1,
        size: before.size,
        unused_since: 0,
        only_node: is_alone.then_some(device_id),
    };
    store_system(txn, digest, &before, &after);
}

fn leave(txn: &mut Txn<'_>, digest: Digest) {
    let before = SYSTEMS.get(txn, digest).unwrap_or_default();
    let mut after = before.clone();
    after.nodes -= 1;
    if after.nodes == 0 {
        after.unused_since = txn.now;
    }
    store_system(txn, digest, &before, &after);
}

impl System {
    fn unused_bytes(&self) -> u64 {
        if self.nodes == 0 { self.size } else { 0 }
    }
}

/// Stores a system, and updates the index and the counters. One without nodes and without a list is deleted.
fn store_system(txn: &mut Txn<'_>, digest: Digest, before: &System, after: &System) {
    let unused = |system: &System| (system.unused_bytes() > 0).then_some((system.unused_since, digest));
    txn.reindex(&SYSTEMS_UNUSED, unused(before), unused(after));
    if after.nodes == 0 && after.size == 0 {
        txn.delete(&SYSTEMS, digest);
    } else {
        txn.put(&SYSTEMS, digest, after);
    }
    let mut totals = totals(txn);
    totals.bytes = totals.bytes - before.size + after.size;
    totals.unused_bytes = totals.unused_bytes - before.unused_bytes() + after.unused_bytes();
    if totals.complete_since == 0 {
        totals.complete_since = txn.now;
    }
    txn.put(&SYSTEM_TOTALS, (), &totals);
}

fn delete(txn: &mut Txn<'_>, digest: Digest, system: &System) {
    txn.delete(&SYSTEM_LISTS, digest);
    store_system(txn, digest, system, &System::default());
}

fn delete_if_only_of(txn: &mut Txn<'_>, digest: Digest, device_id: Id) {
    let found = SYSTEMS.get(txn, digest);
    if let Some(system) = found.filter(|system| system.nodes == 0 && system.only_node == Some(device_id)) {
        delete(txn, digest, &system);
    }
}

/// The stored system that no node has had for the longest time, and since when.
fn longest_unused(r: &dyn Read) -> Option<(u64, Digest)> {
    let mut first = None;
    SYSTEMS_UNUSED.visit(r, (), None, &mut |key, _| {
        first = key
            .split_first_chunk()
            .and_then(|(since, digest)| Some((u64::from_be_bytes(*since), Digest::from_slice(digest)?)));
        ControlFlow::Break(())
    });
    first
}

/// Deletes an unused list that histories may still name, and moves the horizon past its last use.
fn evict(txn: &mut Txn<'_>, digest: Digest) {
    let system = SYSTEMS.get(txn, digest).unwrap_or_default();
    delete(txn, digest, &system);
    let mut totals = totals(txn);
    totals.complete_since = totals.complete_since.max(system.unused_since);
    txn.put(&SYSTEM_TOTALS, (), &totals);
}

fn delete_expired(txn: &mut Txn<'_>) {
    let expired = clock::deletion_time(txn, txn.now).saturating_sub(KEPT_FOR);
    for _ in 0..EXPIRED_BATCH {
        match longest_unused(txn) {
            Some((since, digest)) if since < expired => evict(txn, digest),
            _ => return,
        }
    }
}

fn on_time_reset(txn: &mut Txn<'_>, fix: clock::Correction) {
    txn.change_all(&INVENTORY_HISTORIES, |history| {
        fix.fields(history.changes.iter_mut().map(|change| &mut change.at));
    });
    txn.change_all(&SYSTEMS, |system| fix.fields([&mut system.unused_since]));
    txn.change_keys(&SYSTEMS_UNUSED, 0, &|time| fix.time(time));
    txn.change_all(&SYSTEM_TOTALS, |totals| fix.fields([&mut totals.complete_since]));
}

//! Slots: how many dispatches a node runs at a time, and which one it gets next.
//!
//! An assigned dispatch occupies one slot of its node and one of its capability until it finishes. Replicated counters
//! track the occupied slots, so no transition has to scan records. Invariants: no slot is assigned beyond the current
//! limit; while a node has a session and a free slot, no dispatch that could use the slot is waiting.

use std::ops::ControlFlow;

use super::rules::{finish, say_assigned};
use super::store::{queue_length, update};
use super::{Dispatch, Load, Mediation, State, WITHDRAWN, dispatch};
use crate::ids::Id;
use crate::names::{UPGRADE, family};
use crate::nodes::{self, Node, Session};
use crate::read::Read;
use crate::tables::{self, Text};
use crate::txn::Txn;
use crate::{Feature, cluster, limits, rollouts};

/// The maximum number of dispatches that a node runs at a time.
#[must_use]
pub fn device_slots(node: &Node) -> u32 {
    match node.max_concurrency {
        0 => limits::BOUND_PER_DEVICE,
        declared => declared.min(limits::BOUND_PER_DEVICE),
    }
}

/// The maximum number of dispatches of one capability that a node runs at a time. There is no limit if the node has
/// stopped offering the capability, because the node will reject those dispatches anyway.
#[must_use]
pub fn capability_slots(node: &Node, capability: &str) -> u32 {
    match node
        .capability(capability)
        .map_or(0, |found| found.max_concurrency)
    {
        0 => u32::MAX,
        declared => declared,
    }
}

/// How many dispatches may wait for a node.
#[must_use]
pub fn device_queue(node: &Node) -> u32 {
    match node.queue_limit {
        0 => limits::OPEN_PER_DEVICE,
        declared => declared.min(limits::OPEN_PER_DEVICE),
    }
}

/// How many dispatches may wait for one capability of a node.
#[must_use]
pub fn capability_queue(node: &Node, capability: &str) -> u32 {
    match node.capability(capability).map_or(0, |found| found.queue_limit) {
        0 => limits::OPEN_PER_DEVICE,
        declared => declared.min(limits::OPEN_PER_DEVICE),
    }
}

/// Counts a node's assigned and waiting dispatches of one capability.
#[must_use]
pub fn load(r: &dyn Read, device_id: Id, capability: &str) -> Load {
    tables::LOADS
        .get(r, (device_id, Text(capability)))
        .unwrap_or_default()
}

/// Whether the node has a free slot for another dispatch of this capability.
pub(super) fn has_room(r: &dyn Read, node: &Node, capability: &str) -> bool {
    queue_length(r, node.device_id).bound < device_slots(node)
        && load(r, node.device_id, capability).bound < capability_slots(node, capability)
        && !awaits_turn(r, node.device_id, capability)
}

/// Whether a copy, or a change to a bundle or unit, must wait although it has a slot. Such jobs leave the queue one at
/// a time: if a returning node got them together, the oldest could finish last.
fn awaits_turn(r: &dyn Read, device_id: Id, capability: &str) -> bool {
    let similar = family(capability);
    if similar.is_empty() || capability == UPGRADE {
        return false;
    }
    let loads = || {
        similar
            .iter()
            .filter(|name| **name != UPGRADE)
            .map(|name| load(r, device_id, name))
    };
    cluster::has(r, Feature::OrderedChanges)
        && loads().any(|it| it.bound > 0)
        && loads().any(|it| it.waiting > 0)
}

/// The next waiting dispatch whose capability has a free slot; `None` while all of the node's slots are occupied.
#[must_use]
pub fn next_runnable(r: &dyn Read, node: &Node) -> Option<Id> {
    if queue_length(r, node.device_id).bound >= device_slots(node) {
        return None;
    }
    let mut busy: Vec<String> = Vec::new();
    tables::LOADS.visit(r, node.device_id, None, &mut |key, value| {
        let load = tables::LOADS.decode(value);
        // The key is the capability's name followed by a zero byte.
        let name = key
            .split_last()
            .and_then(|(_, name)| std::str::from_utf8(name).ok());
        let room = |name: &&str| load.waiting > 0 && load.bound < capability_slots(node, name);
        busy.extend(name.filter(room).map(str::to_owned));
        ControlFlow::Continue(())
    });
    busy.retain(|name| !awaits_turn(r, node.device_id, name));
    // One lookup for each capability that has waiting dispatches.
    let heads = busy.iter().filter_map(|name| {
        let mut head = None;
        tables::WAITING.visit(r, (node.device_id, Text(name)), None, &mut |key, _| {
            head = Some(key.to_vec());
            ControlFlow::Break(())
        });
        head
    });
    // The keys sort by rank, then log order, then id.
    heads.min().and_then(|key| Id::from_slice(&key[16..]))
}

/// Assigns waiting dispatches to the node while it has free slots. Returns the number assigned.
pub(crate) fn fill(txn: &mut Txn<'_>, device_id: Id) -> u32 {
    let queue = queue_length(txn, device_id);
    if queue.open <= queue.bound {
        return 0;
    }
    let Some(node) = nodes::node(txn, device_id) else {
        return 0;
    };
    let Some(session) = node.session.clone() else {
        return 0;
    };
    let mut given = 0;
    while let Some(found) = next_runnable(txn, &node).and_then(|id| dispatch(txn, id)) {
        if txn.now >= found.deadline_at {
            finish(txn, found, State::TimedOut, "");
            continue;
        }
        if found
            .rollout
            .is_some_and(|of| !rollouts::may_start(txn, &found, of))
        {
            finish(txn, found, State::Cancelled, WITHDRAWN);
            continue;
        }
        let mut bound = found.clone();
        bind(&mut bound, &session, txn.now);
        update(txn, &found, &bound);
        say_assigned(txn, &bound);
        given += 1;
    }
    given
}

/// Assigns a dispatch to this session as its next attempt.
pub(super) fn bind(found: &mut Dispatch, session: &Session, now: u64) {
    found.set_state(State::Dispatched);
    found.epoch = session.epoch;
    found.replica_id = session.replica_id;
    if found.attempt == 0 && found.run_timeout_ms != 0 {
        found.deadline_at = now + found.run_timeout_ms;
    }
    found.attempt += 1;
    found.assigned_at = now;
}

/// Puts an assigned dispatch back in the queue, to wait at least until `not_before`.
pub(super) fn unbind(found: &mut Dispatch, not_before: u64) {
    found.set_state(State::Queued);
    found.epoch = 0;
    found.replica_id = 0;
    found.not_before = not_before;
    found.mediation = None::<Mediation>;
}

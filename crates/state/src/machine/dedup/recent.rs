//! [`Recent`]: a node's last replies, in one record of its own.
//!
//! Nodes make most of a fleet's log entries, and one record costs far less than rows in the shared tables. A full
//! record moves there as one row, a *page*, under its highest id. Invariant: every request that was decided has its
//! reply in the record or in a page, or an id that is at most a floor.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;

use super::{Answer, Lookup, Seen, check_new_id, corrected_floor, may_be_retried};
use crate::command::Envelope;
use crate::ids::Id;
use crate::limits;
use crate::meta::Meta;
use crate::read::Read;
use crate::tables::{RECENT_REQUESTS, REQUESTERS, REQUESTS_SEEN};
use crate::txn::Txn;

/// A record is also full at this size, because each of the node's requests writes it again.
const FULL_BYTES: usize = 1024;

/// The last replies to one node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Recent {
    /// The highest request id that was evicted from this record. Unknown ids up to this one are rejected.
    #[prost(message, required, tag = "1")]
    pub floor: Id,
    /// When the last reply was stored.
    #[prost(uint64, tag = "2")]
    pub stored_at: u64,
    /// Each is a request id of 16 bytes, followed by a [`Seen`] with a command and an answer. They are sorted, and stay
    /// encoded because only a retry reads one.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub replies: Vec<Bytes>,
    /// The shared tables know nothing about the node's request ids above this one.
    #[prost(message, required, tag = "4")]
    pub highest_shared: Id,
}

fn id_of(reply: &[u8]) -> Id {
    reply.first_chunk().copied().map_or(Id::ZERO, Id::from_bytes)
}

fn find(replies: &[Bytes], id: Id) -> Option<Seen> {
    let reply = replies.iter().find(|reply| id_of(reply) == id)?;
    Seen::decode(reply.get(16..)?).ok()
}

/// Finds a reply in a node's pages, or in its rows from before feature level 7.
fn find_shared(r: &dyn Read, requester: Id, id: Id) -> Option<Seen> {
    if let Some(row) = REQUESTS_SEEN.get(r, (requester, id)) {
        return find(&row.page, id).or(Some(row));
    }
    // Requests can arrive out of order, so any later page may have it.
    let mut found = None;
    REQUESTS_SEEN.visit(r, requester, Some(&id.to_bytes()), &mut |_, value| {
        found = Seen::decode(value).ok().and_then(|row| find(&row.page, id));
        if found.is_some() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    found
}

impl Recent {
    /// Loads the record for a node's request.
    pub(super) fn load(r: &dyn Read, device_id: Id, envelope: &Envelope) -> Recent {
        if let Some(stored) = RECENT_REQUESTS.get(r, device_id) {
            return stored;
        }
        let requester = envelope.actor.dedup_key();
        let floor = REQUESTERS.get(r, requester).unwrap_or_default().floor;
        let stored_ids = REQUESTS_SEEN.ids(r, requester, None, usize::MAX);
        Recent {
            highest_shared: stored_ids.into_iter().fold(floor, Id::max),
            ..Recent::default()
        }
    }

    pub(super) fn look_up(&self, txn: &Txn<'_>, envelope: &Envelope) -> Lookup {
        let id = envelope.request_id;
        if let Some(seen) = find(&self.replies, id) {
            return seen.into_lookup(envelope);
        }
        // Deliberate bug for the fault harness: a retry counts as new once its reply has left the record.
        if id > self.highest_shared || palyra_fault::planted("evicted-retry-applied") {
            return check_new_id(txn, envelope, self.floor);
        }
        let requester = envelope.actor.dedup_key();
        if let Some(seen) = find_shared(txn, requester, id) {
            return seen.into_lookup(envelope);
        }
        let shared_floor = REQUESTERS.get(txn, requester).unwrap_or_default().floor;
        check_new_id(txn, envelope, self.floor.max(shared_floor))
    }

    /// Stores a reply. After a quiet hour it evicts the earlier ones, so that most nodes never fill a page.
    pub(super) fn remember(
        mut self,
        txn: &mut Txn<'_>,
        meta: &mut Meta,
        device_id: Id,
        envelope: &Envelope,
        answer: Answer,
    ) {
        let before = txn.now.saturating_sub(limits::DEDUP_WINDOW);
        if self.stored_at < before {
            self.evict_before(before);
        }
        self.stored_at = txn.now;
        self.insert(envelope, answer);
        if self.is_full() {
            let page = std::mem::take(&mut self.replies);
            let (id, row) = page_row(txn, page);
            let requester = envelope.actor.dedup_key();
            let record = super::forget_old(txn, meta, requester, &row);
            super::insert(txn, meta, (requester, record), id, &row);
            self.highest_shared = self.highest_shared.max(id);
        }
        txn.put(&RECENT_REQUESTS, device_id, &self);
    }

    fn insert(&mut self, envelope: &Envelope, answer: Answer) {
        let id = envelope.request_id;
        let seen = Seen {
            command: envelope.command.name().to_owned(),
            answer: Some(answer),
            ..Seen::default()
        };
        let reply = [&id.to_bytes()[..], &seen.encode_to_vec()].concat();
        let place = self.replies.partition_point(|other| id_of(other) < id);
        self.replies.insert(place, reply.into());
    }

    fn is_full(&self) -> bool {
        let bytes: usize = self.replies.iter().map(Bytes::len).sum();
        self.replies.len() >= limits::DEDUP_RECENT || bytes >= FULL_BYTES
    }

    fn evict_before(&mut self, time: u64) {
        let count = self
            .replies
            .partition_point(|reply| id_of(reply).time_ms() < time);
        for reply in self.replies.drain(..count) {
            self.floor = self.floor.max(id_of(&reply));
        }
    }
}

/// Makes the shared tables' row for a page. Returns it with its id.
fn page_row(txn: &Txn<'_>, page: Vec<Bytes>) -> (Id, Seen) {
    let id = page.last().map_or(Id::ZERO, |reply| id_of(reply));
    let row = Seen {
        index: txn.index,
        age: txn.now.max(id.time_ms()),
        is_automatic: true,
        page,
        ..Seen::default()
    };
    (id, row)
}

/// Drops the replies with ids from the future, after log time was set back. A retry is then refused as too far ahead.
fn drop_future(replies: &mut Vec<Bytes>, stored_at: u64, now: u64, by: u64) {
    replies.retain(|reply| {
        let time = id_of(reply).time_ms();
        time <= now || may_be_retried(time, stored_at.max(time), now, by)
    });
}

/// Stores what remains valid of a row that [`super::forget_future`] has evicted, if that was a page.
pub(super) fn keep_present(txn: &mut Txn<'_>, meta: &mut Meta, requester: Id, mut evicted: Seen) {
    let by = txn.correction.map_or(0, |correction| correction.by_ms);
    drop_future(&mut evicted.page, evicted.age, txn.now, by);
    if !evicted.page.is_empty() {
        let (id, row) = page_row(txn, evicted.page);
        let record = REQUESTERS.get(txn, requester).unwrap_or_default();
        super::insert(txn, meta, (requester, record), id, &row);
    }
}

/// Removes the effects of a wrong clock, as [`super::forget_future`] does for the shared tables.
pub(super) fn forget_future(txn: &mut Txn<'_>) {
    let now = txn.now;
    let by = txn.correction.map_or(0, |correction| correction.by_ms);
    txn.change_all(&RECENT_REQUESTS, |recent| {
        drop_future(&mut recent.replies, recent.stored_at, now, by);
        recent.stored_at = recent.stored_at.min(now);
        recent.floor = corrected_floor(recent.floor, now);
    });
}

/// Deletes the record of a removed device, whose requests are all refused from now on.
pub(crate) fn forget_device(txn: &mut Txn<'_>, device_id: Id) {
    // Below feature level 7 there is none, and the deletion of a missing key would change the state's hash.
    if RECENT_REQUESTS.has(txn, device_id) {
        txn.delete(&RECENT_REQUESTS, device_id);
    }
}

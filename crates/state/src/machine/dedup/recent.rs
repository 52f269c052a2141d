//! [`Recent`]: a node's last replies, in one record of its own.
//!
//! Nodes make most of a fleet's log entries, and one record costs far less than rows in the shared tables. If it
//! fills within an hour, most of its replies move there as one row, a *page*, under their highest id. Invariant: every
//! request that was decided has its reply in the record or in a page, or an id that is at most a floor.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;

use super::{Answer, Lookup, Seen, check_new_id, corrected_floor, may_be_retried};
use crate::actor::Actor;
use crate::command::Envelope;
use crate::ids::Id;
use crate::limits;
use crate::meta::Meta;
use crate::read::Read;
use crate::tables::{RECENT_REQUESTS, REQUESTERS, REQUESTS_SEEN};
use crate::txn::Txn;

/// The replies that stay when a page is made. If a whole fleet makes pages at once, those are soon evicted.
const STAYING: usize = 4;
/// At this size all replies move to a page, because each of the node's requests writes the record again.
const FULL_BYTES: usize = 2048;
/// The bytes of a reply's request id and age.
const HEADER: usize = 16 + 8;

/// The last replies to one node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Recent {
    /// The highest request id that was evicted from this record. Unknown ids up to this one are rejected.
    #[prost(message, required, tag = "1")]
    pub floor: Id,
    /// Each is a request id, its [`Seen::age`] in big-endian order, and a [`Seen`] with a command and an answer. They
    /// are sorted, and stay encoded because only a retry reads one.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub replies: Vec<Bytes>,
    /// The shared tables know nothing about the node's request ids above this one.
    #[prost(message, required, tag = "3")]
    pub highest_shared: Id,
}

fn id_of(reply: &[u8]) -> Id {
    reply.first_chunk().copied().map_or(Id::ZERO, Id::from_bytes)
}

fn age_of(reply: &[u8]) -> u64 {
    let bytes = reply.get(..HEADER).and_then(|header| header.last_chunk());
    bytes.copied().map_or(0, u64::from_be_bytes)
}

fn find(replies: &[Bytes], id: Id) -> Option<Seen> {
    let reply = replies.iter().find(|reply| id_of(reply) == id)?;
    Seen::decode(reply.get(HEADER..)?).ok()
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
    /// Loads a node's record. Like the node's floor in the shared tables, it outlasts the removal of the device.
    pub(super) fn load(r: &dyn Read, requester: Id) -> Recent {
        if let Some(stored) = RECENT_REQUESTS.get(r, requester) {
            return stored;
        }
        let floor = REQUESTERS.get(r, requester).unwrap_or_default().floor;
        let stored_ids = REQUESTS_SEEN.ids(r, requester, None, usize::MAX);
        Recent {
            highest_shared: stored_ids.into_iter().fold(floor, Id::max),
            ..Recent::default()
        }
    }

    pub(super) fn look_up(&self, txn: &Txn<'_>, requester: Id, envelope: &Envelope) -> Lookup {
        let id = envelope.request_id;
        if let Some(seen) = find(&self.replies, id) {
            return seen.into_lookup(envelope);
        }
        // Deliberate bug for the fault harness: a retry counts as new once its reply has left the record.
        if id > self.highest_shared || palyra_fault::planted("evicted-retry-applied") {
            return check_new_id(txn, envelope, self.floor);
        }
        if let Some(seen) = find_shared(txn, requester, id) {
            return seen.into_lookup(envelope);
        }
        let shared_floor = REQUESTERS.get(txn, requester).unwrap_or_default().floor;
        check_new_id(txn, envelope, self.floor.max(shared_floor))
    }

    /// Stores a reply, after evicting the old ones.
    pub(super) fn remember(
        mut self,
        txn: &mut Txn<'_>,
        meta: &mut Meta,
        requester: Id,
        envelope: &Envelope,
        answer: Answer,
    ) {
        self.evict_before(txn.now.saturating_sub(limits::DEDUP_WINDOW));
        self.insert(txn.now, envelope, answer);
        if let Some(page) = self.take_page() {
            let (id, row) = page_row(txn, page);
            let record = super::forget_old(txn, meta, requester, &row);
            super::insert(txn, meta, (requester, record), id, &row);
            self.highest_shared = self.highest_shared.max(id);
        }
        txn.put(&RECENT_REQUESTS, requester, &self);
    }

    fn evict_before(&mut self, time: u64) {
        let old = self.replies.iter().take_while(|reply| age_of(reply) < time);
        let count = old.count();
        for reply in self.replies.drain(..count) {
            self.floor = self.floor.max(id_of(&reply));
        }
    }

    fn insert(&mut self, now: u64, envelope: &Envelope, answer: Answer) {
        let id = envelope.request_id;
        let age = now.max(id.time_ms());
        let seen = Seen {
            command: envelope.command.name().to_owned(),
            answer: Some(answer),
            ..Seen::default()
        };
        let reply = [&id.to_bytes()[..], &age.to_be_bytes(), &seen.encode_to_vec()].concat();
        let place = self.replies.partition_point(|other| id_of(other) < id);
        self.replies.insert(place, reply.into());
    }

    /// Removes the replies for a page, if the record is full.
    fn take_page(&mut self) -> Option<Vec<Bytes>> {
        let bytes: usize = self.replies.iter().map(Bytes::len).sum();
        if bytes >= FULL_BYTES {
            Some(std::mem::take(&mut self.replies))
        } else if self.replies.len() >= limits::DEDUP_RECENT {
            Some(self.replies.drain(..limits::DEDUP_RECENT - STAYING).collect())
        } else {
            None
        }
    }
}

/// Evicts the replies of a removed device, which makes no further request that would do so. Its floor stays.
pub(crate) fn evict_replies_of(txn: &mut Txn<'_>, device_id: Id) {
    let requester = Actor::dedup_key_of_node(device_id);
    if let Some(mut recent) = RECENT_REQUESTS.get(txn, requester) {
        recent.evict_before(txn.now.saturating_add(1));
        txn.put(&RECENT_REQUESTS, requester, &recent);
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

/// Drops the replies whose ids are from the future and will not be retried, after log time was set back `by` to `now`.
fn drop_future(replies: &mut Vec<Bytes>, now: u64, by: u64) {
    replies.retain(|reply| {
        let time = id_of(reply).time_ms();
        time <= now || may_be_retried(time, age_of(reply), now, by)
    });
}

/// Stores what remains valid of a row that [`super::forget_future`] has evicted, if that was a page.
pub(super) fn keep_present(txn: &mut Txn<'_>, meta: &mut Meta, requester: Id, mut evicted: Seen) {
    let by = txn.correction.map_or(0, |correction| correction.by_ms);
    drop_future(&mut evicted.page, txn.now, by);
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
        drop_future(&mut recent.replies, now, by);
        recent.floor = corrected_floor(recent.floor, now);
    });
}

//! [`Recent`]: the replies to a node's last registrations, or to its last attaches, in one record of its own.
//!
//! These two commands are most of a fleet's log entries, and one record costs far less than rows in the shared tables.
//! Invariant: every request that was decided has its reply here, or an id that is at most the floor. A reset of
//! log time drops the ids from the future, which are then refused as too far ahead.

use bytes::Bytes;
use prost::Message as _;

use super::{Answer, Lookup, Seen, check_new_id, corrected_floor};
use crate::command::Envelope;
use crate::ids::Id;
use crate::limits;
use crate::read::Read;
use crate::tables::{RECENT_REQUESTS, REQUESTERS, REQUESTS_SEEN, Text};
use crate::txn::Txn;

/// The commands whose replies are kept here.
pub(super) const COMMANDS: [&str; 2] = ["nodes.attach", "nodes.register"];

/// The last replies to one node for one command.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Recent {
    /// The highest evicted request id. Unknown ids up to this one are rejected.
    #[prost(message, required, tag = "1")]
    pub floor: Id,
    /// When the last reply was stored.
    #[prost(uint64, tag = "2")]
    pub stored_at: u64,
    /// Each is a request id of 16 bytes, followed by a [`Seen`] that has only an answer. They are sorted, and stay
    /// encoded because only a retry reads one.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub replies: Vec<Bytes>,
}

fn id_of(reply: &[u8]) -> Id {
    reply.first_chunk().copied().map_or(Id::ZERO, Id::from_bytes)
}

impl Recent {
    /// Loads the record for a node's request. The first one takes over the replies from before feature level 7.
    pub(super) fn load(r: &dyn Read, device_id: Id, envelope: &Envelope) -> Recent {
        let command = envelope.command.name();
        if let Some(stored) = RECENT_REQUESTS.get(r, (device_id, Text(command))) {
            return stored;
        }
        let requester = envelope.actor.dedup_key();
        let mut recent = Recent {
            floor: REQUESTERS.get(r, requester).unwrap_or_default().floor,
            ..Recent::default()
        };
        for id in REQUESTS_SEEN.ids(r, requester, None, usize::MAX) {
            let seen = REQUESTS_SEEN.get(r, (requester, id)).unwrap_or_default();
            if seen.command == command {
                recent.stored_at = recent.stored_at.max(seen.age);
                recent.insert(id, seen.answer);
            }
        }
        recent
    }

    pub(super) fn look_up(&self, txn: &Txn<'_>, envelope: &Envelope) -> Lookup {
        let id = envelope.request_id;
        let stored = self.replies.iter().find(|reply| id_of(reply) == id);
        match stored.and_then(|reply| Seen::decode(reply.get(16..)?).ok()) {
            Some(seen) => Lookup::Decided(seen.into_answer()),
            // Deliberate bug for the fault harness: a retry counts as new once its reply is evicted.
            None if palyra_fault::planted("evicted-retry-applied") => Lookup::New,
            None => check_new_id(txn, envelope, self.floor),
        }
    }

    /// Stores a reply. After a quiet hour it evicts the earlier ones, so that a node's record is usually small.
    pub(super) fn remember(mut self, txn: &mut Txn<'_>, device_id: Id, envelope: &Envelope, answer: Answer) {
        let before = txn.now.saturating_sub(limits::DEDUP_WINDOW);
        if self.stored_at < before {
            self.evict(
                self.replies
                    .partition_point(|reply| id_of(reply).time_ms() < before),
            );
        }
        self.stored_at = txn.now;
        self.insert(envelope.request_id, Some(answer));
        txn.put(
            &RECENT_REQUESTS,
            (device_id, Text(envelope.command.name())),
            &self,
        );
    }

    fn insert(&mut self, id: Id, answer: Option<Answer>) {
        let seen = Seen {
            answer,
            ..Seen::default()
        };
        let reply = [&id.to_bytes()[..], &seen.encode_to_vec()].concat();
        let place = self.replies.partition_point(|other| id_of(other) < id);
        self.replies.insert(place, reply.into());
        self.evict(self.replies.len().saturating_sub(limits::DEDUP_RECENT));
    }

    /// Evicts the replies with the lowest ids.
    fn evict(&mut self, count: usize) {
        for reply in self.replies.drain(..count) {
            self.floor = self.floor.max(id_of(&reply));
        }
    }
}

/// Removes the effects of a wrong clock, as [`super::forget_future`] does for the shared tables.
pub(super) fn forget_future(txn: &mut Txn<'_>) {
    let now = txn.now;
    let by = txn.correction.map_or(0, |correction| correction.by_ms);
    txn.change_all(&RECENT_REQUESTS, |recent| {
        let stored_at = recent.stored_at;
        recent.replies.retain(|reply| {
            let time = id_of(reply).time_ms();
            time <= now || super::may_be_retried(time, stored_at.max(time), now, by)
        });
        recent.stored_at = stored_at.min(now);
        recent.floor = corrected_floor(recent.floor, now);
    });
}

/// Deletes the records of a removed device, whose requests are all refused from now on.
pub(crate) fn forget_device(txn: &mut Txn<'_>, device_id: Id) {
    for command in COMMANDS {
        // Below feature level 7 there is none, and the deletion of a missing key would change the state's hash.
        if RECENT_REQUESTS.has(txn, (device_id, Text(command))) {
            txn.delete(&RECENT_REQUESTS, (device_id, Text(command)));
        }
    }
}

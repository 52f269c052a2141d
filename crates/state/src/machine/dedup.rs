//! Request deduplication: a retry of a decided request gets the same reply and has no second effect.
//!
//! A request is identified by (actor, request id). Stored replies are evicted oldest first. Each actor has a *floor*,
//! its highest evicted id, and unknown ids up to the floor are rejected, so eviction cannot make a request run twice.
//!
//! A reply's age counts from when it was stored, or from the timestamp in its id if that is later. This tolerates
//! wrong client clocks. The floor is per actor, so one actor's ids cannot lock out another. It is taken from
//! evicted ids and not from the clock, so a fast replica clock cannot lock anyone out.
//!
//! An idempotency key ([`Id::from_key`]) has no order and so no floor: after eviction, it counts as a new request.
//!
//! From feature level 7, machines cannot evict the replies to operators: the two have separate [`Pool`]s, and a node's
//! last replies are in neither ([`recent`]).

mod recent;

use std::ops::ControlFlow;

use bytes::Bytes;

pub use recent::Recent;
pub(crate) use recent::evict_replies_of;

use crate::actor::Actor;
use crate::command::Envelope;
use crate::commands::Remembered;
use crate::ids::Id;
use crate::meta::Meta;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Accepted, Reply};
use crate::tables::{
    AUTOMATIC_REQUESTS_BY_AGE, Present, REQUEST_KEYS, REQUESTERS, REQUESTS_BY_AGE, REQUESTS_SEEN, Table,
};
use crate::txn::Txn;
use crate::{Feature, cluster, limits};

/// How long a client or replica may still retry a request when log time is set back.
const RETRIED_WITHIN: u64 = limits::MINUTE;
/// How far a floor that was in the future is put before the true time, for clients with a slow clock.
const FLOOR_BEHIND: u64 = limits::MINUTE;

/// The stored outcome of a request.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Seen {
    /// Name of the command.
    #[prost(string, tag = "1")]
    pub command: String,
    /// The log index of the entry that decided the request.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The reply or rejection.
    #[prost(oneof = "Answer", tags = "3, 4")]
    pub answer: Option<Answer>,
    /// The eviction order: the time of the decision, or the time in the request id if that is later.
    #[prost(uint64, tag = "5")]
    pub age: u64,
    /// Whether the reply counts against the limit for actors that are not operators.
    #[prost(bool, tag = "6")]
    pub is_automatic: bool,
    /// A node's replies, as in [`Recent::replies`]. Such a row has no command and no answer of its own.
    #[prost(bytes = "bytes", repeated, tag = "7")]
    pub page: Vec<Bytes>,
}

/// A stored reply or rejection.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Answer {
    /// The request was rejected.
    #[prost(message, tag = "3")]
    Reject(Reject),
    /// The request was accepted.
    #[prost(message, tag = "4")]
    Reply(Accepted),
}

/// The deduplication state of one actor.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Requester {
    /// The number of the actor's stored requests.
    #[prost(uint64, tag = "1")]
    pub remembered: u64,
    /// The highest evicted request id. Unknown ids up to this one are rejected.
    #[prost(message, required, tag = "2")]
    pub floor: Id,
}

/// The result of looking up a request id.
pub(crate) enum Lookup {
    /// The request is new and must be applied.
    New,
    /// The request was already decided, with this result.
    Decided(Result<Reply, Reject>),
    /// The request id cannot be used.
    Unusable(Reject),
}

/// A part of the stored replies, with its own limit and order of eviction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Operators and their tokens. Below feature level 7, all actors.
    Operators,
    /// Nodes, replicas, the system, and machines that are pairing.
    Automatic,
}

impl Pool {
    pub(crate) const ALL: [Pool; 2] = [Pool::Operators, Pool::Automatic];

    pub(crate) fn of(seen: &Seen) -> Pool {
        if seen.is_automatic {
            Pool::Automatic
        } else {
            Pool::Operators
        }
    }

    pub(crate) fn by_age(self) -> &'static Table<Present> {
        match self {
            Pool::Operators => &REQUESTS_BY_AGE,
            Pool::Automatic => &AUTOMATIC_REQUESTS_BY_AGE,
        }
    }

    /// The number of its replies.
    pub(crate) fn count(self, meta: &mut Meta) -> &mut u64 {
        match self {
            Pool::Operators => &mut meta.requests_seen,
            Pool::Automatic => &mut meta.automatic_requests_seen,
        }
    }

    /// A lower bound on the ages of its replies.
    pub(crate) fn oldest(self, meta: &mut Meta) -> &mut u64 {
        match self {
            Pool::Operators => &mut meta.requests_oldest,
            Pool::Automatic => &mut meta.automatic_requests_oldest,
        }
    }
}

/// Where the reply to one request is stored.
pub(crate) enum Store {
    Nowhere,
    /// In the shared tables, under this [`requester`].
    Shared(Id, Pool),
    /// In a node's own record, under this [`requester`].
    Node(Id, Recent),
}

impl Store {
    pub(crate) fn of(r: &dyn Read, envelope: &Envelope) -> Store {
        if !remembers(r, envelope) {
            return Store::Nowhere;
        }
        let requester = requester(envelope);
        match envelope.actor {
            Actor::Operator { .. } => Store::Shared(requester, Pool::Operators),
            _ if !cluster::has(r, Feature::SeparateReplies) => Store::Shared(requester, Pool::Operators),
            Actor::Node { .. } if !envelope.request_id.is_key() => {
                Store::Node(requester, Recent::load(r, requester))
            }
            _ => Store::Shared(requester, Pool::Automatic),
        }
    }

    pub(crate) fn look_up(&self, txn: &Txn<'_>, envelope: &Envelope) -> Lookup {
        match self {
            Store::Nowhere => Lookup::New,
            // Deliberate bug for the fault harness: a retry is treated as a new request.
            _ if palyra_fault::planted("retry-applied-again") => Lookup::New,
            Store::Shared(requester, _) => look_up(txn, envelope, *requester),
            Store::Node(requester, recent) => recent.look_up(txn, *requester, envelope),
        }
    }

    /// Stores a request's result, unless that is transient.
    pub(crate) fn remember(
        self,
        txn: &mut Txn<'_>,
        meta: &mut Meta,
        envelope: &Envelope,
        result: &Result<Reply, Reject>,
    ) {
        let answer = || match result {
            Ok(reply) => Answer::Reply(Accepted {
                reply: Some(reply.clone()),
            }),
            Err(reject) => Answer::Reject(reject.clone()),
        };
        match self {
            Store::Nowhere => {}
            _ if !is_final(result) => {}
            Store::Shared(requester, pool) => remember(txn, meta, envelope, (requester, pool), answer()),
            Store::Node(requester, recent) => recent.remember(txn, meta, requester, envelope, answer()),
        }
    }
}

/// Whether this request's reply is stored for deduplication.
fn remembers(r: &dyn Read, envelope: &Envelope) -> bool {
    match envelope.command.row().map(|row| row.remembered) {
        Some(Remembered::Never) => false,
        Some(Remembered::Asked) => {
            matches!(envelope.actor, Actor::Operator { .. })
                || !cluster::has(r, Feature::UnstoredPeriodicReplies)
        }
        Some(Remembered::Always) | None => true,
    }
}

/// Whether a result is stored for retries. Transient rejections are not, because the same id is sent again: by a node
/// from its new session, by a replica with a fresh policy decision, or by a client after a rate limit.
fn is_final(answer: &Result<Reply, Reject>) -> bool {
    !matches!(
        answer.as_ref().map_err(Reject::kind),
        Err(Code::EpochStale | Code::SessionStale | Code::VerdictStale | Code::JobRateExceeded)
    )
}

/// The id under which a request is stored. Idempotency keys use a separate id, so they never make ULIDs too old.
fn requester(envelope: &Envelope) -> Id {
    let actor = envelope.actor.dedup_key();
    if envelope.request_id.is_key() {
        Id::from_key(&actor.to_bytes())
    } else {
        actor
    }
}

/// The stored idempotency keys from `first` to `last` with which the actor made an accepted request. Examines at most
/// `limit` keys.
#[must_use]
pub fn accepted_keys(r: &dyn Read, actor: &Actor, (first, last): (Id, Id), limit: usize) -> Vec<Id> {
    let requester = Id::from_key(&actor.dedup_key().to_bytes());
    let is_accepted = |id: &Id| {
        let seen = REQUESTS_SEEN.get(r, (requester, *id));
        *id <= last && seen.is_some_and(|seen| seen.into_answer().is_ok())
    };
    let later = REQUESTS_SEEN.ids(r, requester, Some(first), limit);
    std::iter::once(first).chain(later).filter(is_accepted).collect()
}

/// Looks up a request among the stored replies of its [`requester`].
fn look_up(txn: &Txn<'_>, envelope: &Envelope, requester: Id) -> Lookup {
    let id = envelope.request_id;
    if let Some(seen) = REQUESTS_SEEN.get(txn, (requester, id)) {
        return seen.into_lookup(envelope);
    }
    if id.is_key() && cluster::has(txn, Feature::IdempotencyKeys) {
        return Lookup::New;
    }
    check_new_id(
        txn,
        envelope,
        REQUESTERS.get(txn, requester).unwrap_or_default().floor,
    )
}

/// Checks the id of a request that has no stored reply.
fn check_new_id(txn: &Txn<'_>, envelope: &Envelope, floor: Id) -> Lookup {
    let id = envelope.request_id;
    if id <= floor {
        return Lookup::Unusable(Reject::new(Code::RequestTooOld, [&id]));
    }
    let latest_clock = txn.now.max(envelope.clocks.wall_ms.unwrap_or(0));
    if id.time_ms() > latest_clock.saturating_add(limits::REQUEST_AHEAD_MAX) {
        return Lookup::Unusable(Reject::new(Code::RequestAhead, [&id]));
    }
    Lookup::New
}

impl Seen {
    /// The number of replies in this row. The limits count those, not rows.
    pub(crate) fn replies(&self) -> u64 {
        self.page.len().max(1) as u64
    }

    fn into_lookup(self, envelope: &Envelope) -> Lookup {
        if self.command != envelope.command.name() {
            let id = envelope.request_id;
            return Lookup::Unusable(Reject::new(Code::RequestReused, [&id, &self.command]));
        }
        Lookup::Decided(self.into_answer())
    }

    fn into_answer(self) -> Result<Reply, Reject> {
        match self.answer {
            Some(Answer::Reject(reject)) => Err(reject),
            Some(Answer::Reply(accepted)) => Ok(accepted.reply.unwrap_or_else(Reply::done)),
            None => Ok(Reply::done()),
        }
    }
}

/// Stores a request's result, after evicting a few old ones.
fn remember(
    txn: &mut Txn<'_>,
    meta: &mut Meta,
    envelope: &Envelope,
    (requester, pool): (Id, Pool),
    answer: Answer,
) {
    let id = envelope.request_id;
    let age = if id.is_key() {
        txn.now
    } else {
        txn.now.max(id.time_ms())
    };
    let row = Seen {
        command: envelope.command.name().to_owned(),
        index: txn.index,
        answer: Some(answer),
        age,
        is_automatic: pool == Pool::Automatic,
        page: Vec::new(),
    };
    let record = forget_old(txn, meta, requester, &row);
    insert(txn, meta, (requester, record), id, &row);
}

/// Adds a row for a requester, whose current record is given.
fn insert(txn: &mut Txn<'_>, meta: &mut Meta, (requester, mut record): (Id, Requester), id: Id, row: &Seen) {
    let pool = Pool::of(row);
    if id.is_key() {
        txn.mark(&REQUEST_KEYS, (requester, row.index, id));
    }
    txn.put(&REQUESTS_SEEN, (requester, id), row);
    txn.mark(pool.by_age(), (row.age, id, requester));
    record.remembered += row.replies();
    txn.put(&REQUESTERS, requester, &record);
    *pool.count(meta) += row.replies();
    // Lower the bound if needed: after evicting ids dated in the future, it can be later than this request.
    *pool.oldest(meta) = row.age.min(*pool.oldest(meta));
}

/// Evicts a few rows if they are too old, or to make room for `new`. Returns the updated record of `requester`.
fn forget_old(txn: &mut Txn<'_>, meta: &mut Meta, requester: Id, new: &Seen) -> Requester {
    let before = txn.now.saturating_sub(limits::DEDUP_WINDOW);
    for pool in Pool::ALL {
        let room = if pool == Pool::of(new) { new.replies() } else { 0 };
        for _ in 0..new.replies().div_ceil(limits::DEDUP_EVICT as u64) {
            let count = *pool.count(meta);
            let is_full = count + room > limits::DEDUP_MAX;
            if is_full || (count > 0 && *pool.oldest(meta) < before) {
                forget_oldest(txn, meta, pool, before, is_full);
            }
        }
    }
    let mut record = REQUESTERS.get(txn, requester).unwrap_or_default();
    for _ in 0..new.replies() {
        if record.remembered + new.replies() <= limits::DEDUP_PER_ACTOR {
            break;
        }
        if let Some(id) = oldest_of(txn, requester) {
            forget(txn, meta, requester, id);
        }
        record = REQUESTERS.get(txn, requester).unwrap_or_default();
    }
    record
}

/// The id of the requester's row that is evicted first.
fn oldest_of(r: &dyn Read, requester: Id) -> Option<Id> {
    if requester.is_key() {
        let first = REQUEST_KEYS.suffixes(r, requester, 1).pop()?;
        first.last_chunk().copied().map(Id::from_bytes)
    } else {
        REQUESTS_SEEN.ids(r, requester, None, 1).pop()
    }
}

/// Evicts up to [`limits::DEDUP_EVICT`] rows, oldest first, stopping at the time `before`. If the pool is full, evicts
/// the whole batch regardless of age, so that the next entries need not scan.
fn forget_oldest(txn: &mut Txn<'_>, meta: &mut Meta, pool: Pool, before: u64, is_full: bool) {
    let mut oldest = Vec::new();
    let from = pool.oldest(meta).to_be_bytes();
    pool.by_age().visit(txn, (), Some(&from), &mut |key, _| {
        oldest.extend(split(key));
        if oldest.len() < limits::DEDUP_EVICT {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    for (age, id, owner) in oldest {
        *pool.oldest(meta) = age;
        if !is_full && age >= before {
            return;
        }
        forget(txn, meta, owner, id);
    }
}

/// Removes the effects of a wrong clock, after log time was set back. Replicas make their request ids from log time,
/// and evicting such an id would raise the floor above every new one.
///
/// A retry with an id from the future is refused, unless the id is less than [`limits::REQUEST_AHEAD_MAX`] ahead. So
/// the replies to those are kept while they are recent.
pub(crate) fn forget_future(txn: &mut Txn<'_>, meta: &mut Meta) {
    let now = txn.now;
    let by = txn.correction.map_or(0, |correction| correction.by_ms);
    for pool in Pool::ALL {
        let keys = pool.by_age().suffixes(txn, (), usize::MAX);
        for (age, id, requester) in keys.iter().filter_map(|key| split(key)) {
            let is_future_id = !id.is_key() && id.time_ms() > now;
            if is_future_id && !may_be_retried(id.time_ms(), age, now, by) {
                if let Some(evicted) = forget(txn, meta, requester, id) {
                    recent::keep_present(txn, meta, requester, evicted);
                }
            } else if age > now && !is_future_id {
                let seen = REQUESTS_SEEN.get(txn, (requester, id)).unwrap_or_default();
                txn.put(&REQUESTS_SEEN, (requester, id), &Seen { age: now, ..seen });
                txn.reindex(
                    pool.by_age(),
                    Some((age, id, requester)),
                    Some((now, id, requester)),
                );
            }
        }
        *pool.oldest(meta) = now.min(*pool.oldest(meta));
    }
    txn.change_all(&REQUESTERS, |record| {
        record.floor = corrected_floor(record.floor, now)
    });
    recent::forget_future(txn);
}

/// Whether a request with an id of the time `id_ms` may still be retried, after log time was set back `by` to `now`.
fn may_be_retried(id_ms: u64, age: u64, now: u64, by: u64) -> bool {
    id_ms <= now + limits::REQUEST_AHEAD_MAX && age + RETRIED_WITHIN > now + by
}

fn corrected_floor(floor: Id, now: u64) -> Id {
    if floor.time_ms() <= now {
        return floor;
    }
    Id::from_bytes((u128::from(now.saturating_sub(FLOOR_BEHIND)) << 80).to_be_bytes())
}

/// Splits a key of [`REQUESTS_BY_AGE`] into its age, request id and requester.
pub(crate) fn split(key: &[u8]) -> Option<(u64, Id, Id)> {
    let (age, rest) = key.split_first_chunk::<8>()?;
    let (id, requester) = rest.split_first_chunk::<16>()?;
    Some((
        u64::from_be_bytes(*age),
        Id::from_bytes(*id),
        Id::from_slice(requester)?,
    ))
}

/// Evicts a row, and returns it.
fn forget(txn: &mut Txn<'_>, meta: &mut Meta, requester: Id, id: Id) -> Option<Seen> {
    let seen = REQUESTS_SEEN.get(txn, (requester, id))?;
    txn.delete(&REQUESTS_SEEN, (requester, id));
    let pool = Pool::of(&seen);
    txn.delete(pool.by_age(), (seen.age, id, requester));
    let mut record = REQUESTERS.get(txn, requester).unwrap_or_default();
    record.remembered = record.remembered.saturating_sub(seen.replies());
    if id.is_key() {
        txn.delete(&REQUEST_KEYS, (requester, seen.index, id));
    } else {
        record.floor = record.floor.max(id);
    }
    txn.put(&REQUESTERS, requester, &record);
    *pool.count(meta) = pool.count(meta).saturating_sub(seen.replies());
    Some(seen)
}

//! Jumps of log time: the hold on deletions after a jump forward, and [`ResetTime`], which sets log time back.
//!
//! Log time jumps forward when a cluster starts after an outage. Nobody can tell whether the clocks are right then, so
//! nothing is deleted for its age for a day. If they were wrong, an operator has the time set back.
//!
//! Invariants: the timestamps of log entries never go back, because the state's clock is the timestamp minus
//! [`Meta::set_back_ms`]; a reset lengthens no lifetime that began after the jump; it leaves the remaining time of
//! every lease as it was. `docs/design/decisions/clocks.md` has the rules and their reasons.

mod correction;
mod jump;
mod records;

pub use correction::Correction;
pub use jump::plan_reset;

use crate::meta::{Meta, meta};
use crate::read::Read;
use crate::reject::Reject;
use crate::reply::{Counted, Reply};
use crate::txn::Txn;
use crate::{Feature, check, cluster, dedup, limits, tables};

/// A new leader's first entry is a jump if it is this much later than the last. A running cluster writes more often.
const JUMP: u64 = limits::HOUR;
/// How long after a jump nothing is deleted for its age.
const HOLD: u64 = limits::DAY;
/// How much the clocks of two replicas may differ.
const SKEW: u64 = 5 * limits::MINUTE;
/// The number of corrections that are remembered for reading old journal rows.
const CORRECTIONS: usize = 16;

/// Readings of the proposing replica's clocks, which apply cannot take itself. Both fields are usually `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProposerClocks {
    /// The replicas' wall time, if log time is far behind it. Clients date their request ids by wall time.
    pub wall_ms: Option<u64>,
    /// How long the replica has seen log time advance without a jump, if a lease can last longer than that.
    pub steady_for_ms: Option<u64>,
}

/// Sets log time back. Actor: a replica. Reply: `Counted`, with 0 if another reset came first.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ResetTime {
    /// How far to go back, and which times were wrong.
    #[prost(message, required, tag = "1")]
    pub correction: Correction,
    /// [`Meta::set_back_ms`] in the state for which the correction was computed.
    #[prost(uint64, tag = "2")]
    pub earlier_ms: u64,
    /// The person who confirmed that the clocks are right, for the journal.
    #[prost(string, tag = "3")]
    pub asked_by: String,
}

/// The corrections that were applied, oldest first.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Corrections {
    /// At most the last sixteen.
    #[prost(message, repeated, tag = "1")]
    pub applied: Vec<Correction>,
}

impl Corrections {
    /// Converts a time that a reset cannot rewrite, such as that of a journal row. The entry at `index` recorded it.
    #[must_use]
    pub fn true_time(&self, index: u64, time: u64) -> u64 {
        let later = self.applied.iter().filter(|correction| correction.index > index);
        later.fold(time, |time, correction| correction.time(time))
    }
}

/// The corrections of log time so far.
#[must_use]
pub fn corrections(r: &dyn Read) -> Corrections {
    tables::TIME_CORRECTIONS.get(r, ()).unwrap_or_default()
}

/// Like [`corrections`], for apply. A restore stores a correction at any level, but older replicas would not read it.
pub(crate) fn shared_corrections(r: &dyn Read) -> Corrections {
    if !cluster::has(r, Feature::TimeJumps) {
        return Corrections::default();
    }
    tables::TIME_CORRECTIONS.get(r, ()).unwrap_or_default()
}

/// The timestamp that an entry needs in order to be applied at the log time `now`.
#[must_use]
pub fn stamp(r: &dyn Read, now: u64) -> u64 {
    now + meta(r).set_back_ms
}

/// The time by which records are deleted for their age. For a day after a jump, it leaves the jump out.
#[must_use]
pub fn deletion_time(r: &dyn Read, now: u64) -> u64 {
    meta(r).deletion_time(now)
}

impl Meta {
    pub(crate) fn deletion_time(&self, now: u64) -> u64 {
        if self.jumped_to == 0 || now >= self.jumped_to + HOLD {
            return now;
        }
        self.jumped_from + now.saturating_sub(self.jumped_to)
    }
}

/// Begins the hold on deletions if an entry of `term` at the time `now` is a jump. Returns whether it is.
pub(crate) fn note_jump(r: &dyn Read, meta: &mut Meta, term: u64, now: u64) -> bool {
    let is_jump = term > meta.term && now > meta.clock + JUMP && cluster::has(r, Feature::TimeJumps);
    if !is_jump {
        return false;
    }
    // A restart continues the hold, but only for a day of running time: a cluster may be switched off each night.
    let mut from = meta.deletion_time(meta.clock);
    if from >= meta.held_since + HOLD {
        from = meta.clock;
    }
    // A jump that is larger than all held ones together gets a day of its own.
    if now - meta.clock > meta.clock - from {
        meta.held_since = from;
    }
    meta.jumped_from = from;
    meta.jumped_to = now;
    true
}

pub(crate) fn reset(txn: &mut Txn<'_>, command: &ResetTime) -> Result<Reply, Reject> {
    check::text("the requester", &command.asked_by, limits::REASON_MAX)?;
    let by = command.correction.by_ms;
    if by == 0 || by >= txn.now {
        return Err(check::invalid("the correction", &"it is out of range"));
    }
    if meta(txn).set_back_ms != command.earlier_ms {
        return Ok(Reply::Counted(Counted { count: 0 }));
    }
    set_back(txn, command.correction, &command.asked_by);
    Ok(Reply::Counted(Counted { count: 1 }))
}

/// Moves the transaction's time and all stored times back. The caller must then call [`finish_reset`].
pub(crate) fn set_back(txn: &mut Txn<'_>, mut correction: Correction, asked_by: &str) {
    correction.index = txn.index;
    let from = txn.now;
    txn.now -= correction.by_ms;
    txn.correction = Some(correction);
    let detail = [
        ("from", from.to_string()),
        ("to", txn.now.to_string()),
        ("asked_by", asked_by.to_owned()),
    ];
    txn.emit("cluster.time_reset", "log time", detail);
    records::correct(txn, correction);
    for extra in crate::extras::EXTRAS {
        (extra.on_time_reset)(txn, correction);
    }
    let mut all = corrections(txn);
    if all.applied.len() >= CORRECTIONS {
        all.applied.remove(0);
    }
    all.applied.push(correction);
    txn.put(&tables::TIME_CORRECTIONS, (), &all);
}

/// Updates the bookkeeping after [`set_back`], except for [`Meta::set_back_ms`].
pub(crate) fn finish_reset(txn: &mut Txn<'_>, meta: &mut Meta) {
    meta.clock = txn.now;
    meta.jumped_from = 0;
    meta.jumped_to = 0;
    meta.held_since = 0;
    dedup::forget_future(txn, meta);
}

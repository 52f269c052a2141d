//! A day of history: one [`Sample`] of the node and job counters for every five minutes. Needs feature level 5.
//!
//! The leader proposes [`Record`], and apply copies the counters, so every replica has the same samples. A period
//! without a sample is unknown. Invariant: the table is a ring of [`PERIODS`] rows, so it needs no cleanup.

pub use crate::commands::history::{Action, Command};
use crate::dispatch::{self, Outcomes};
use crate::extras::Extra;
use crate::invariants::Findings;
use crate::read::Read;
use crate::reject::Reject;
use crate::reply::Reply;
use crate::tables::HISTORY;
use crate::txn::Txn;
use crate::{Feature, cluster, limits, nodes};

/// The length of a period in milliseconds. An idle cluster writes one log entry in each.
pub const PERIOD: u64 = 300 * limits::SECOND;
/// The number of periods that are kept.
pub const PERIODS: u64 = limits::DAY / PERIOD;

pub(crate) const EXTRA: Extra = Extra {
    refusals: &[],
    audiences: &[],
    class: |_, _| None,
    unjournaled: &["history.record"],
    invariants: check,
    on_restore: |_, _| {},
    on_time_reset: forget_wrong_samples,
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

/// The counters at one moment.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Sample {
    /// When the sample was taken, in log time.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// Registered nodes.
    #[prost(uint64, tag = "2")]
    pub nodes: u64,
    /// Online nodes.
    #[prost(uint64, tag = "3")]
    pub online: u64,
    /// The jobs that had finished before. Zero in the first sample, so that its period includes the earlier jobs.
    #[prost(message, required, tag = "4")]
    pub finished_before: Outcomes,
}

/// Stores the sample of the current period, unless it has one. Actor: system. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Record {}

pub(crate) fn apply(txn: &mut Txn<'_>, Action::Record(_): &Action) -> Result<Reply, Reject> {
    if !is_recorded(txn, txn.now) {
        let sample = take_sample(txn, txn.now);
        txn.put(&HISTORY, place(txn.now), &sample);
    }
    Ok(Reply::done())
}

/// Deletes the samples that were taken with a wrong clock, because their places in the ring are wrong too.
fn forget_wrong_samples(txn: &mut Txn<'_>, fix: crate::clock::Correction) {
    for sample in HISTORY.list(txn, (), usize::MAX) {
        if sample.at >= fix.wrong_since().min(txn.now) {
            txn.delete(&HISTORY, place(sample.at));
        }
    }
}

/// The key in the ring for the period that contains `at`.
fn place(at: u64) -> u64 {
    at / PERIOD % PERIODS
}

fn is_recorded(r: &dyn Read, now: u64) -> bool {
    let stored = HISTORY.get(r, place(now));
    stored.is_some_and(|sample| sample.at / PERIOD == now / PERIOD)
}

fn is_empty(r: &dyn Read) -> bool {
    HISTORY.list(r, (), 1).is_empty()
}

fn take_sample(r: &dyn Read, at: u64) -> Sample {
    let fleet = nodes::totals(r);
    let finished = dispatch::totals(r).outcomes.filter(|_| !is_empty(r));
    Sample {
        at,
        nodes: fleet.nodes,
        online: fleet.online,
        finished_before: finished.unwrap_or_default(),
    }
}

/// Whether the leader should propose [`Record`]. A cluster has no past to record until it is one period old.
#[must_use]
pub fn is_due(r: &dyn Read, now: u64) -> bool {
    let is_old = cluster::cluster(r).is_some_and(|it| now >= it.created_at + PERIOD);
    is_old && cluster::has(r, Feature::History) && !is_recorded(r, now)
}

/// The start of the oldest period that is kept at `now`.
#[must_use]
pub fn since(now: u64) -> u64 {
    (now / PERIOD).saturating_sub(PERIODS - 1) * PERIOD
}

/// The samples of the last day, oldest first, each with the jobs that finished between it and the next one. Before the
/// first sample is stored, this returns the current counters. It is empty below feature level 5.
#[must_use]
pub fn day(r: &dyn Read, now: u64) -> Vec<(Sample, Outcomes)> {
    let mut samples = HISTORY.list(r, (), usize::MAX);
    if samples.is_empty() && cluster::has(r, Feature::History) {
        samples.push(take_sample(r, now));
    }
    samples.retain(|sample| sample.at >= since(now));
    samples.sort_by_key(|sample| sample.at);
    let ends = samples.iter().skip(1).map(|next| next.finished_before);
    let ends = ends.chain([dispatch::totals(r).outcomes.unwrap_or_default()]);
    let with_jobs = |(sample, end): (&Sample, Outcomes)| (*sample, end.since(sample.finished_before));
    samples.iter().zip(ends).map(with_jobs).collect()
}

fn check(r: &dyn Read, findings: &mut Findings) {
    for sample in HISTORY.list(r, (), usize::MAX) {
        let stored = HISTORY.get(r, place(sample.at));
        findings.equal("samples are stored by period", "sample", stored, Some(sample));
    }
}

//! Finds the moment at which log time jumped ahead, from the gap that the jump left between the recorded times.
//!
//! Release 0.4.0 does not record its jumps, and may have trimmed the whole journal during one. So this also uses the
//! creation times of records that are never deleted for their age.

use std::ops::ControlFlow;

use super::{Correction, SKEW, corrections};
use crate::read::Read;
use crate::{limits, tables};

/// How long a cluster may really have been off during a jump that [`noted_jump`] accepts.
const RESTART: u64 = limits::HOUR;

/// The field of a journal row that this module reads.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct RowTime {
    #[prost(uint64, tag = "3")]
    at: u64,
}

/// Computes the correction that moves log time from `log_ms` back to `true_ms`. It reads the whole journal.
#[must_use]
pub fn plan_reset(r: &dyn Read, log_ms: u64, true_ms: u64) -> Correction {
    let by_ms = log_ms.saturating_sub(true_ms);
    let (samples, sampled_gap) = crate::extras::signs_of_life(r);
    let is_sampled = !samples.is_empty();
    let mut times = recorded_times(r);
    times.extend(samples);
    // Log time itself ends the last gap, if no entry has been written since the jump.
    times.push(log_ms);
    times.retain(|time| *time <= log_ms);
    times.sort_unstable();
    // A running cluster writes a row every twelve hours. The samples of the last day show shorter outages too.
    let is_outage = |from: u64, to: u64| {
        let is_recent = to + limits::DAY >= log_ms + sampled_gap;
        to - from > limits::DAY || (is_sampled && is_recent && to - from > sampled_gap)
    };
    // A much longer gap is the jump only if the cluster has just started after it. Otherwise it is an old outage, and
    // taking it for the jump would shorten every credential that was made since.
    let fits = |from: u64, to: u64| {
        let has_just_started = by_ms > sampled_gap && log_ms - to <= limits::DAY;
        to - from <= by_ms + limits::DAY || has_just_started
    };
    // An outage after the jump would have let the true time catch up, so the last gap that is long enough is the jump.
    let mut gaps = times.windows(2).rev().map(|pair| (pair[0], pair[1]));
    let last = gaps
        .clone()
        .find(|&(from, to)| is_outage(from, to) && to - from + SKEW >= by_ms);
    let jump = last.filter(|&(from, to)| from <= true_ms + SKEW && fits(from, to));
    // Log time may have been ahead before, or have jumped twice. Without a jump, all records would age by `by_ms`.
    let partial = gaps.find(|&(from, to)| (limits::DAY..by_ms).contains(&(to - from)) && to > true_ms + SKEW);
    let noted = noted_jump(r, by_ms, &times);
    let (last_right, first_wrong) = jump.or(noted).or(partial).unwrap_or_default();
    Correction {
        by_ms,
        last_right,
        first_wrong,
        index: 0,
    }
}

/// The last jump that apply has noted, if it is about as long as the error. This finds a jump of some hours where no
/// samples surround it: in a new cluster, or over a day later.
fn noted_jump(r: &dyn Read, by_ms: u64, times: &[u64]) -> Option<(u64, u64)> {
    let meta = crate::meta::meta(r);
    let from = meta.jumped_from;
    let to = meta.jumped_to;
    // The note adds up the jumps of one hold. It describes a single jump only if nothing happened in between.
    let is_single = from < to && !times.iter().any(|time| (from + 1..to).contains(time));
    let lengths = by_ms.saturating_sub(SKEW)..=by_ms + RESTART;
    (is_single && lengths.contains(&(to - from))).then_some((from, to))
}

/// Times at which the cluster was running, in no order.
fn recorded_times(r: &dyn Read) -> Vec<u64> {
    let mut times = Vec::new();
    // The rows before an earlier reset still have their wrong times.
    let first = corrections(r).applied.last().map_or(0, |earlier| earlier.index);
    let rows = tables::JOURNAL.parts::<RowTime>();
    r.scan(&rows.key(first), &rows.key(u64::MAX), &mut |_, value| {
        let at = rows.decode(value).at;
        if times.last() != Some(&at) {
            times.push(at);
        }
        ControlFlow::Continue(())
    });
    tables::CERTIFICATES.visit(r, (), None, &mut |_, value| {
        times.push(tables::CERTIFICATES.decode(value).issued_at);
        ControlFlow::Continue(())
    });
    times.extend(
        crate::access::operators(r)
            .iter()
            .map(|operator| operator.created_at),
    );
    let tokens = tables::TOKENS.list(r, (), usize::MAX);
    times.extend(tokens.iter().map(|token| token.created_at));
    times.extend(crate::cluster::cluster(r).map(|cluster| cluster.created_at));
    times
}

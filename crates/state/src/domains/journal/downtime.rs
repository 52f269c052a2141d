//! Infers cluster downtime from the journal.
//!
//! A running cluster signs a CRL every twelve hours, and each CRL adds a journal row that is only trimmed by age. So a
//! day without any row means that the cluster was down. Invariant: the result depends only on the rows, so it is the
//! same on every replica.

use std::ops::ControlFlow;

use super::{Cursor, read_after};
use crate::read::Read;
use crate::{limits, tables};

/// The longest gap between two rows while the cluster is running.
const LONGEST: u64 = limits::DAY;

/// The fields of a row that this module reads: its log index and time.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Mark {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "3")]
    at: u64,
}

/// The milliseconds between `since` and `now` during which the cluster was down. Trimmed periods count as uptime.
pub(crate) fn off_between(r: &dyn Read, since: u64, now: u64) -> u64 {
    let corrections = crate::clock::shared_corrections(r);
    let corrected = |mark: Mark| Mark {
        at: corrections.true_time(mark.index, mark.at),
        ..mark
    };
    let held = after(r, crate::meta(r).journal_first.index.saturating_sub(1));
    let Some(first) = held.map(corrected) else {
        return 0;
    };
    let end = Mark {
        index: u64::MAX,
        at: now,
    };
    let mut total = 0;
    // Ranges still to search for gaps longer than `LONGEST`.
    let mut left = vec![(first, end)];
    while let Some((from, to)) = left.pop() {
        if to.at <= since || to.at.saturating_sub(from.at) <= LONGEST || from.index >= to.index {
            continue;
        }
        // Check the gap between two adjacent rows near the middle, then search both halves.
        let middle = from.index + (to.index - from.index) / 2;
        let before = up_to(r, middle).map_or(from, corrected);
        let behind = after(r, middle).map_or(end, corrected);
        let pause = behind.at.saturating_sub(before.at);
        if pause > LONGEST {
            total += behind.at.saturating_sub(before.at.max(since));
        }
        left.extend([(from, before), (behind, to)]);
    }
    total
}

/// The first row after the entry at `index`.
fn after(r: &dyn Read, index: u64) -> Option<Mark> {
    let cursor = Cursor {
        index,
        ordinal: u32::MAX,
    };
    read_after(r, cursor, 1).pop()
}

/// The last row at or before the entry at `index`.
fn up_to(r: &dyn Read, index: u64) -> Option<Mark> {
    let table = tables::JOURNAL.parts::<Mark>();
    let mut found = None;
    r.scan_rev(
        &table.key(0u64),
        &table.key((index, u32::MAX)),
        &mut |_, value| {
            found = Some(table.decode(value));
            ControlFlow::Break(())
        },
    );
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Row;
    use crate::read::MemRead;

    /// Builds a journal with one row at each of the given hours. The rows' log indexes are three apart.
    fn journal(hours: &[u64]) -> MemRead {
        let rows = (1u64..).zip(hours).map(|(at, hour)| {
            let row = Row {
                index: at * 3,
                at_ms: hour * limits::HOUR,
                ..Row::default()
            };
            let key = tables::JOURNAL.key((row.index, row.ordinal));
            (key, prost::Message::encode_to_vec(&row).into())
        });
        rows.collect()
    }

    #[test]
    fn only_journal_gaps_longer_than_a_day_count_as_downtime() {
        let running: Vec<u64> = (0..200).map(|at| at * 12).collect();
        let off = |hours: &[u64], since: u64, now: u64| {
            off_between(&journal(hours), since * limits::HOUR, now * limits::HOUR) / limits::HOUR
        };
        assert_eq!(off(&[], 0, 9_999), 0);
        assert_eq!(off(&running, 0, 2_400), 0);
        assert_eq!(
            off(&running, 0, 3_000),
            3_000 - 199 * 12,
            "it has just started again"
        );
        // The cluster is down from hour 120 to 1000, and from 1012 to 1100.
        let mut hours: Vec<u64> = (0..=10).map(|at| at * 12).collect();
        hours.extend([1_000, 1_012, 1_100, 1_100, 1_112]);
        assert_eq!(off(&hours, 0, 1_112), 880 + 88);
        assert_eq!(off(&hours, 500, 1_120), 500 + 88);
        assert_eq!(off(&hours, 1_050, 1_120), 50);
        assert_eq!(off(&hours, 1_100, 1_120), 0);
    }
}

//! A latency [`Histogram`] for Prometheus, and the global histogram of disk sync times.

use std::collections::VecDeque;
use std::sync::Mutex;

use super::{Page, lock};

/// Bucket upper bounds in microseconds: Prometheus's defaults, plus four smaller ones for fast disks.
const BOUNDS_US: [u64; 15] = [
    250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];
/// The number of recent syncs kept: enough for a 99th percentile, but few enough to show a slowdown quickly.
const RECENT: usize = 256;

/// The histogram of all syncs, and the recent sync times. It is global because a process has one database.
static SYNCS: Mutex<(Histogram, VecDeque<u64>)> = Mutex::new((Histogram::EMPTY, VecDeque::new()));

#[derive(Clone, Copy, Default)]
pub(super) struct Histogram {
    buckets: [u64; BOUNDS_US.len() + 1],
    pub(super) sum_us: u64,
}

impl Histogram {
    const EMPTY: Histogram = Histogram {
        buckets: [0; _],
        sum_us: 0,
    };

    pub(super) fn record(&mut self, us: u64) {
        self.buckets[BOUNDS_US.partition_point(|bound| *bound < us)] += 1;
        self.sum_us = self.sum_us.saturating_add(us);
    }

    pub(super) fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    pub(super) fn write(&self, page: &mut Page, name: &str, labels: &str) {
        let bounds = BOUNDS_US.iter().map(|us| (*us as f64 / 1e6).to_string());
        let mut count = 0;
        for (bound, bucket) in bounds.chain(["+Inf".to_owned()]).zip(self.buckets) {
            count += bucket;
            let labels = format!("{labels},le=\"{bound}\"");
            page.sample(&format!("{name}_bucket"), labels.trim_start_matches(','), count);
        }
        page.sample(&format!("{name}_sum"), labels, self.sum_us as f64 / 1e6);
        page.sample(&format!("{name}_count"), labels, count);
    }
}

/// Records a sync that took `us` microseconds.
pub(crate) fn record_sync(us: u64) {
    let (all, recent) = &mut *lock(&SYNCS);
    all.record(us);
    recent.truncate(RECENT - 1);
    recent.push_front(us);
}

/// Returns the histogram of all syncs, and the recent sync times in microseconds, sorted ascending.
pub(super) fn syncs() -> (Histogram, Vec<u64>) {
    let (all, recent) = lock(&SYNCS).clone();
    let mut recent = Vec::from(recent);
    recent.sort_unstable();
    (all, recent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_are_cumulative_with_inclusive_upper_bounds() {
        let (mut histogram, mut page) = (Histogram::EMPTY, Page::default());
        for us in [1_000, 1_001, 60_000_000] {
            histogram.record(us);
        }
        histogram.write(&mut page, "t", "");
        for (bound, count) in [("0.0005", 0), ("0.001", 1), ("10", 2), ("+Inf", 3)] {
            assert!(
                page.0.contains(&format!("t_bucket{{le=\"{bound}\"}} {count}\n")),
                "{}",
                page.0
            );
        }
        assert!(page.0.ends_with("t_sum 60.002001\nt_count 3\n"));
    }
}

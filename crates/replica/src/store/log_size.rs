//! [`LogSize`] estimates the log's size in bytes, so that the log can be kept within a limit.
//!
//! Commands can be large, so a limit on the number of entries alone could fill the disk. Sizes are counted in coarse
//! steps from the start of the process. Older entries count as zero bytes, and the entry limit purges them.

use std::collections::VecDeque;

/// The number of appended bytes between two size samples, and so the precision of the estimate.
const STEP: u64 = 4 * 1024 * 1024;

/// Estimates the log's size by periodically sampling the total bytes appended.
#[derive(Debug, Default)]
pub(crate) struct LogSize {
    /// Pairs of log index and total bytes appended up to it, both ascending.
    marks: VecDeque<(u64, u64)>,
    appended: u64,
    purged: u64,
}

impl LogSize {
    pub(crate) fn append(&mut self, index: u64, bytes: usize) {
        self.appended += bytes as u64;
        let last = self.marks.back().map_or(self.purged, |mark| mark.1);
        if self.appended - last >= STEP {
            self.marks.push_back((index, self.appended));
        }
    }

    pub(crate) fn truncate(&mut self, from: u64) {
        while self.marks.back().is_some_and(|mark| mark.0 >= from) {
            self.marks.pop_back();
        }
        // Round down to the last sample, so the estimate can be off by up to `STEP` bytes.
        self.appended = self.marks.back().map_or(self.purged, |mark| mark.1);
    }

    pub(crate) fn purge(&mut self, upto: u64) {
        while let Some((_, bytes)) = self.marks.pop_front_if(|mark| mark.0 <= upto) {
            self.purged = bytes;
        }
    }

    /// If the log exceeds `limit`, returns the index to purge up to so that about half of `limit` remains.
    pub(crate) fn excess(&self, limit: u64) -> Option<u64> {
        if self.appended - self.purged <= limit {
            return None;
        }
        let enough = self.appended.saturating_sub(limit / 2);
        self.marks
            .iter()
            .take_while(|mark| mark.1 <= enough)
            .last()
            .map(|mark| mark.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_log_is_purged_to_half_its_limit() {
        let mut size = LogSize::default();
        let entry = 1024 * 1024;
        for index in 1..=100 {
            size.append(index, entry);
        }
        assert_eq!(size.excess(100 * entry as u64), None);
        let upto = size.excess(60 * entry as u64).expect("100 MiB are over 60");
        assert!((64..=72).contains(&upto), "{upto}");
        size.purge(upto);
        assert_eq!(size.excess(60 * entry as u64), None);
        size.truncate(81);
        for index in 81..=200 {
            size.append(index, entry);
        }
        assert!(size.excess(60 * entry as u64).is_some_and(|upto| upto > 150));
    }
}

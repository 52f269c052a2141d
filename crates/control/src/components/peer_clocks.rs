//! [`PeerClocks`]: the other voters' wall clocks, against which a replica judges its own.
//!
//! `docs/design/decisions/clocks.md` has the rules.

use std::collections::BTreeMap;

use palyra_pki::ca::BACKDATE_MS;

/// Two clocks are far apart if a certificate that one has just signed may not be valid yet by the other.
pub(crate) const FAR_MS: u64 = BACKDATE_MS;
/// The rounds without any response after which all readings are dropped. The peers may have corrected their clocks, and
/// refuse this replica until it replaces a certificate, which their old readings would forbid.
const SILENT_ROUNDS: u32 = 10;

/// The last readings of the other voters' clocks. The default, before any reading, finds no clock wrong.
#[derive(Debug, Default)]
pub(crate) struct PeerClocks {
    /// By replica id: its wall clock minus this machine's boot clock. A jump of this machine's wall clock does not
    /// change these, and so is noticed without a new reading. A silent voter keeps its last reading.
    pub(crate) offsets: BTreeMap<u64, u64>,
    /// The number of all voters.
    pub(crate) voters: usize,
    /// The rounds since any voter has responded.
    silent_rounds: u32,
}

impl PeerClocks {
    /// Stores one round of readings, which has an item for each other voter.
    pub(crate) fn update(&mut self, readings: impl Iterator<Item = (u64, Option<u64>)>, voters: usize) {
        let earlier = std::mem::take(&mut self.offsets);
        self.silent_rounds = self.silent_rounds.saturating_add(1);
        for (id, reading) in readings {
            if reading.is_some() {
                self.silent_rounds = 0;
            }
            if let Some(offset) = reading.or(earlier.get(&id).copied()) {
                self.offsets.insert(id, offset);
            }
        }
        if self.silent_rounds >= SILENT_ROUNDS {
            self.offsets.clear();
        }
        self.voters = voters;
    }

    /// If `wall_ms` is wrong, returns the time of the nearest clock that contradicts it.
    pub(crate) fn contradiction(&self, wall_ms: u64, log_ms: u64, boot_ms: u64) -> Option<u64> {
        let clocks = self.offsets.values().map(|offset| offset + boot_ms);
        let far = clocks.filter(|clock| clock.abs_diff(wall_ms) > FAR_MS);
        let (earlier, later): (Vec<u64>, Vec<u64>) = far.partition(|clock| *clock < wall_ms);
        let witnesses = if earlier.len() > later.len() {
            earlier
        } else {
            later
        };
        let nearest = *witnesses.iter().min_by_key(|clock| clock.abs_diff(wall_ms))?;
        let are_majority = witnesses.len() > self.voters / 2;
        let are_unopposed = witnesses.len() == self.offsets.len();
        let log_agrees = log_ms.abs_diff(nearest) <= FAR_MS && log_ms.abs_diff(wall_ms) > FAR_MS;
        (are_majority || (are_unopposed && log_agrees)).then_some(nearest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_readings_stop_counting_once_all_peers_are_silent() {
        const AHEAD: u64 = 9 * FAR_MS;
        let mut clocks = PeerClocks::default();
        clocks.update([(2, Some(AHEAD)), (3, Some(AHEAD))].into_iter(), 3);
        for reading in [Some(AHEAD), None] {
            for _ in 0..SILENT_ROUNDS {
                assert_eq!(clocks.contradiction(0, 0, 0), Some(AHEAD));
                clocks.update([(2, reading), (3, None)].into_iter(), 3);
            }
        }
        assert_eq!(clocks.contradiction(0, 0, 0), None);
    }

    #[test]
    fn clock_is_wrong_against_a_majority_or_against_all_peers_and_the_log() {
        const MINUTE: u64 = 60_000;
        let cases: [(&str, u64, &[u64], usize, bool); 10] = [
            ("ahead of both", 220, &[100, 100], 3, true),
            ("behind both", 10, &[100, 100], 3, true),
            ("within the limit", 105, &[100, 100], 3, false),
            ("one peer is wrong", 100, &[100, 220], 3, false),
            ("the median", 100, &[10, 220], 3, false),
            ("only log time differs", 220, &[220, 220], 3, false),
            ("the log supports the only peer", 220, &[100], 3, true),
            ("the log contradicts the only peer", 100, &[220], 3, false),
            ("two of five", 220, &[220, 100, 100, 100], 5, true),
            ("alone", 220, &[], 1, false),
        ];
        for (case, own, peers, voters, is_wrong) in cases {
            let offsets = (2..)
                .zip(peers.iter().map(|clock| (clock - 7) * MINUTE))
                .collect();
            let clocks = PeerClocks {
                offsets,
                voters,
                silent_rounds: 0,
            };
            let found = clocks.contradiction(own * MINUTE, 100 * MINUTE, 7 * MINUTE);
            assert_eq!(found.is_some(), is_wrong, "{case}");
        }
    }
}

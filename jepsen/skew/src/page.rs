//! The shared memory page through which the harness sets a process's clock skew and sees that the clock was read.
//!
//! The harness includes this source file directly, because linking the preload library (the shim) would replace the
//! harness's own clock. The layout is eight 64-bit words in native byte order:
//!
//! | word | written by | meaning |
//! |---|---|---|
//! | 0 | harness | [`MAGIC`] |
//! | 1, 2, 3 | harness | [`Setting`]: offset, drift, since |
//! | 4 | harness | the checksum of words 1 to 3, [`Setting::sum`] |
//! | 5 | shim | number of reads that returned a skewed time |
//! | 6 | shim | the last skewed time returned, in nanoseconds since the Unix epoch |
//! | 7 | shim | number of processes that have mapped the page |
//!
//! Writing words 1 to 4 needs no lock: a reader detects a torn write by the checksum and reads again. If the checksum
//! stays wrong, the process sees the real time.

/// Length of the file in bytes: one memory page.
pub const PAGE_LEN: usize = 4096;
/// The first word: `jepsenSK`.
pub const MAGIC: u64 = u64::from_be_bytes(*b"jepsenSK");
/// The byte offset of the [`Setting`] in the page.
pub const SETTING_AT: usize = 8;
/// The byte offset in the page of the counters that the preload library writes.
pub const SEEN_AT: usize = 40;
/// The environment variable that holds the path of the page's file.
pub const VARIABLE: &str = "JEPSEN_SKEW";

const BILLION: i128 = 1_000_000_000;

/// How far a wall clock is off, as a function of the true time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Setting {
    /// Nanoseconds ahead of the true time.
    pub offset: i64,
    /// Nanoseconds that the clock gains per real second; negative if it is slow.
    pub drift: i64,
    /// The true time at which the drift began, nanoseconds since the Unix epoch.
    pub since: i64,
}

impl Setting {
    /// Converts a real time to the skewed time. Both are nanoseconds since the Unix epoch.
    #[must_use]
    pub fn shown(&self, real: i64) -> i64 {
        let elapsed = i128::from(real) - i128::from(self.since);
        let gained = elapsed * i128::from(self.drift) / BILLION;
        clamp(i128::from(real) + i128::from(self.offset) + gained)
    }

    /// Converts a skewed time to real time: the inverse of [`Setting::shown`], to a nanosecond. If the clock is stopped
    /// or runs backwards, only the offset is applied.
    #[must_use]
    pub fn real(&self, shown: i64) -> i64 {
        let rate = BILLION + i128::from(self.drift);
        let steady = i128::from(shown) - i128::from(self.offset);
        if rate <= 0 {
            return clamp(steady);
        }
        let elapsed = (steady - i128::from(self.since)) * BILLION / rate;
        clamp(i128::from(self.since) + elapsed)
    }

    /// Returns the checksum that detects a partly written setting.
    #[must_use]
    pub fn sum(&self) -> u64 {
        let words = [self.offset, self.drift, self.since];
        words.iter().fold(MAGIC, |sum, word| {
            let mixed = (sum ^ u64::from_ne_bytes(word.to_ne_bytes())).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            mixed ^ (mixed >> 29)
        })
    }

    /// Encodes words 1 to 4, which the harness writes at [`SETTING_AT`] in a single write.
    #[must_use]
    pub fn encode(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.offset.to_ne_bytes());
        bytes[8..16].copy_from_slice(&self.drift.to_ne_bytes());
        bytes[16..24].copy_from_slice(&self.since.to_ne_bytes());
        bytes[24..].copy_from_slice(&self.sum().to_ne_bytes());
        bytes
    }
}

/// Returns the initial contents of the file, with no skew.
#[must_use]
pub fn blank() -> Vec<u8> {
    let mut page = vec![0; PAGE_LEN];
    page[..8].copy_from_slice(&MAGIC.to_ne_bytes());
    page[SETTING_AT..SEEN_AT].copy_from_slice(&Setting::default().encode());
    page
}

fn clamp(nanoseconds: i128) -> i64 {
    let bound = if nanoseconds < 0 { i64::MIN } else { i64::MAX };
    i64::try_from(nanoseconds).unwrap_or(bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_000_000_000;

    #[test]
    fn skewed_time_includes_both_the_offset_and_the_drift() {
        let setting = Setting {
            offset: -5_000_000_000,
            drift: 1_000_000,
            since: NOW,
        };
        assert_eq!(setting.shown(NOW), NOW - 5_000_000_000);
        let later = NOW + 10_000_000_000;
        assert_eq!(
            setting.shown(later),
            later - 5_000_000_000 + 10_000_000,
            "a millisecond in each second"
        );
        assert_eq!(Setting::default().shown(NOW), NOW);
    }

    #[test]
    fn skewed_time_can_be_converted_back_to_real_time() {
        let drifts = [-999_999_999, -500_000_000, -1, 0, 1, 250_000_000, 4_000_000_000];
        let offsets = [-3_600_000_000_000, 0, 7, 86_400_000_000_000];
        for (drift, offset) in drifts.into_iter().flat_map(|d| offsets.map(|o| (d, o))) {
            let setting = Setting {
                offset,
                drift,
                since: NOW,
            };
            let real = NOW + 12_345_678_901;
            let back = setting.real(setting.shown(real));
            // Allow a larger error for slow clocks: an almost stopped clock shows the same value for up to a second.
            let blur = 1_000_000_000 / (1_000_000_000 + drift).min(1_000_000_000) + 1;
            assert!(
                (back - real).abs() <= blur,
                "{setting:?}: {back} instead of {real}"
            );
        }
    }

    #[test]
    fn extreme_clock_skew_settings_do_not_overflow() {
        let wild = Setting {
            offset: i64::MAX,
            drift: i64::MAX,
            since: i64::MIN,
        };
        assert_eq!(wild.shown(NOW), i64::MAX);
        let stopped = Setting {
            drift: -1_000_000_000,
            offset: 5,
            since: 0,
        };
        assert_eq!(stopped.real(NOW), NOW - 5);
    }

    #[test]
    fn checksum_detects_a_partly_written_clock_setting() {
        let old = Setting::default();
        let new = Setting {
            offset: 3_600_000_000_000,
            drift: -40,
            since: NOW,
        };
        let half = Setting {
            offset: new.offset,
            ..old
        };
        assert_ne!(half.sum(), old.sum());
        assert_ne!(half.sum(), new.sum());
        assert_eq!(blank().len(), PAGE_LEN);
    }
}

//! [`Damper`]: decides which results of a check are reported, because each report is an entry in the cluster's log.
//!
//! Invariants: a worse state is never held back once two of three results agree on it; every other change takes a token
//! from a bucket, so a flapping check stays at its worse state and writes at a bounded rate.

use std::time::Duration;

use palyra_types::facts::Health;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How many improvements may be reported in a row.
const BURST: u32 = 6;
/// The time after which one more may be reported, on a standard and on a metered link.
const REFILL: [Duration; 2] = [Duration::from_secs(10 * 60), Duration::from_secs(4 * 3600)];
/// After this many improved results in a row, the change is lasting, and needs only a token of a larger bucket.
const LASTING: u32 = 3;
/// The longest wait for the result that decides on a doubtful first one.
const SECOND_LOOK: Duration = Duration::from_secs(30);

/// One result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reading {
    pub(super) code: i32,
    /// Empty if the state is `ok`.
    pub(super) cause: String,
}

impl Reading {
    pub(super) fn state(&self) -> Health {
        Health::of_exit_code(self.code)
    }
}

pub(super) struct Damper {
    /// Whether the check is one of the agent's. Other words in its cause are a change, as when a second disk fills.
    is_shipped: bool,
    /// Whether the only result so far is worse than the reported one. An application may still be starting.
    is_doubtful: bool,
    /// The states of the last two results, newest first.
    recent: [Option<Health>; 2],
    /// How many results in a row have differed from the reported one without being worse.
    improved: u32,
    /// When the bucket is full again.
    refilled_at: Instant,
}

impl Damper {
    pub(super) fn new(is_shipped: bool) -> Damper {
        Damper {
            is_shipped,
            is_doubtful: false,
            recent: [None; 2],
            improved: 0,
            refilled_at: Instant::now(),
        }
    }

    /// The time between the starts of the last run and the next.
    pub(super) fn pause(&self, every: Duration) -> Duration {
        if self.is_doubtful {
            every.min(SECOND_LOOK)
        } else {
            every
        }
    }

    /// Whether `new` replaces the `reported` result. A result that a job asked for counts at once, and so does the
    /// first, unless it is doubtful.
    pub(super) fn admits(
        &mut self,
        reported: Option<&Reading>,
        new: &Reading,
        is_asked: bool,
        now: Instant,
    ) -> bool {
        let before = self.recent;
        let improved = std::mem::take(&mut self.improved) + 1;
        self.recent = [Some(new.state()), before[0]];
        let Some(old) = reported else { return true };
        let words = |reading: &Reading| reading.cause.replace(char::is_numeric, "");
        self.is_doubtful = !self.is_shipped && before[0].is_none() && new.state() > old.state();
        if new.state() == old.state() && (!self.is_shipped || words(new) == words(old)) {
            return false;
        } else if is_asked || (before[0].is_none() && !self.is_doubtful) {
            self.recent[1] = None;
            return true;
        } else if new.state() > old.state() {
            return before.iter().any(|state| *state > Some(old.state()));
        }
        let refill = REFILL[usize::from(palyra_client::link::is_metered())];
        let burst = if improved >= LASTING { 2 * BURST } else { BURST };
        if improved < 2 || self.refilled_at > now + refill * (burst - 1) {
            self.improved = improved;
            return false;
        }
        self.refilled_at = self.refilled_at.max(now) + refill;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reported exit code after each of these, which are five seconds apart and have changing numbers.
    fn reported(codes: &str) -> String {
        let mut damper = Damper::new(true);
        let mut now = Instant::now();
        let mut last = None;
        let step = |(at, digit): (usize, u8)| {
            let new = Reading {
                code: i32::from(digit - b'0'),
                cause: format!("load {at}"),
            };
            now += Duration::from_secs(5);
            let is_news = damper.admits(last.as_ref(), &new, false, now);
            if is_news {
                last = Some(new);
            }
            if is_news { char::from(digit) } else { '.' }
        };
        codes.bytes().enumerate().map(step).collect()
    }

    #[test]
    fn stored_states_keep_their_format() {
        let text = include_str!("../../tests/golden/checks.json");
        let stored: std::collections::BTreeMap<String, Reading> = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&stored).unwrap(), text.trim());
    }

    #[test]
    fn lasting_change_is_reported_and_a_single_result_is_not() {
        assert_eq!(reported("1111111"), "1......");
        assert_eq!(reported("0020022202200"), "0.....2.....0");
        assert_eq!(reported("0202020"), "0..2...");
        assert_eq!(reported("0121212"), "0.2....");
    }

    #[test]
    fn application_that_is_still_starting_is_not_reported() {
        let reading = |code| Reading {
            code,
            cause: String::new(),
        };
        for second in [0, 2] {
            let mut damper = Damper::new(false);
            assert!(!damper.admits(Some(&reading(0)), &reading(2), false, Instant::now()));
            assert_eq!(damper.pause(REFILL[0]), SECOND_LOOK);
            let is_news = damper.admits(Some(&reading(0)), &reading(second), false, Instant::now());
            assert_eq!((is_news, damper.pause(REFILL[0])), (second == 2, REFILL[0]));
        }
    }

    #[test]
    fn flapping_check_reports_at_a_bounded_rate_and_its_end_is_reported() {
        for period in 1..20 {
            let hour = ("0".repeat(period) + &"2".repeat(period)).repeat(360 / period);
            let changes = reported(&hour).replace('.', "");
            assert!(
                changes.len() <= 2 * (2 * BURST as usize + 7) && changes.ends_with('2'),
                "{period}: {changes}"
            );
        }
        assert!(reported(&("0022".repeat(100) + "000")).ends_with('0'));
    }
}

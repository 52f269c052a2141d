//! [`LogClock`] provides log time: the time that a leader stamps on entries and that deadlines are checked against.
//!
//! Log time advances with the leader's boot clock and catches up with the leader's wall clock by at most 0.1 % of the
//! elapsed time, so a wall clock jump moves no deadline. Followers take it from heartbeats and extrapolate with their
//! own boot clocks, so a leader change causes no jump either. A restarted replica that wins an election gets the time
//! from its voters. Only if none of them knows it, as after a full outage, does the leader use its wall clock.
//!
//! The timestamps of entries and heartbeats never go back. After log time was set back they are ahead of it by a fixed
//! offset, which the state records, so that an entry in flight during the reset still gets the right time.
//!
//! Invariants: [`LogClock::now`] is never earlier than the state's clock, and time keeps advancing from the last
//! applied timestamp.

use std::sync::Mutex;

use crate::MutexExt;

/// The maximum catch-up rate: log time gains at most 1 ms on the boot clock per this many milliseconds.
const SLEW: u64 = 1_000;
/// Log time catches up in steps of at least this many milliseconds, to avoid rounding errors.
const STEP_MS: u64 = 1_000;
/// If the leader's time is at most this far behind ours, we assume network delay and keep our time.
const LATE_MS: u64 = 2_000;

/// One instant on both the log clock and the boot clock, in milliseconds.
#[derive(Clone, Copy, Default)]
struct Anchor {
    log: u64,
    boot: u64,
}

impl Anchor {
    fn at(self, boot_ms: u64) -> u64 {
        self.log.saturating_add(boot_ms.saturating_sub(self.boot))
    }
}

#[derive(Default)]
struct ClockState {
    /// The latest timestamp in the applied state, with the boot-clock time at which it was applied.
    state: Option<Anchor>,
    /// The log time: this replica's own while it leads, otherwise as received from the leader.
    time: Option<Anchor>,
    /// Whether other replicas use this time too, because it was received from or sent to them.
    shared: bool,
    /// The difference between timestamps, which the anchors hold, and log time.
    set_back_ms: u64,
    /// The last time that was read.
    last_read: Option<Anchor>,
    /// The boot time of the first reading, or of the first one after the last jump forward.
    steady_since: u64,
}

/// Tracks log time on one replica.
#[derive(Default)]
pub(crate) struct LogClock(Mutex<ClockState>);

impl LogClock {
    /// Records the state's clock and its offset at boot time `boot_ms`.
    pub(crate) fn applied(&self, clock_ms: u64, set_back_ms: u64, boot_ms: u64) {
        let mut clock = self.0.locked();
        clock.set_back_ms = set_back_ms;
        let state_ms = clock_ms + set_back_ms;
        // Ignore a timestamp that advanced less than the boot clock did: it comes from a stalled clock.
        let late = clock.state.is_some_and(|state| state_ms < state.at(boot_ms));
        if !late {
            clock.state = Some(Anchor {
                log: state_ms,
                boot: boot_ms,
            });
        }
    }

    /// The log time to send in a vote response, or `None` if no other replica shares it.
    pub(crate) fn shared(&self, boot_ms: u64) -> Option<u64> {
        let clock = self.0.locked();
        clock.time.filter(|_| clock.shared).map(|time| time.at(boot_ms))
    }

    /// Adopts the log time from a vote response, unless this replica already shares a time with others.
    pub(crate) fn heard_of_voter(&self, voter_ms: u64, boot_ms: u64) {
        let mut clock = self.0.locked();
        if !clock.shared {
            clock.shared = true;
            clock.time = Some(Anchor {
                log: voter_ms,
                boot: boot_ms,
            });
        }
    }

    /// Returns [`LogClock::stamp`] for sending to followers, and marks the time as shared.
    pub(crate) fn tell(&self, wall_ms: u64, boot_ms: u64) -> u64 {
        {
            let mut clock = self.0.locked();
            // The wall clock was ahead at the start, and was corrected before the election. Do not spread its error.
            let is_ahead = clock
                .time
                .is_some_and(|time| time.at(boot_ms) > wall_ms + clock.set_back_ms + LATE_MS);
            if !clock.shared && is_ahead {
                clock.time = None;
            }
            clock.shared = true;
        }
        self.stamp(wall_ms, boot_ms)
    }

    /// Updates the log time from a leader's message.
    pub(crate) fn heard(&self, leader_ms: u64, boot_ms: u64) {
        let mut clock = self.0.locked();
        clock.shared = true;
        let own = clock.time.map_or(0, |time| time.at(boot_ms));
        if leader_ms >= own || own - leader_ms > LATE_MS {
            clock.time = Some(Anchor {
                log: leader_ms,
                boot: boot_ms,
            });
        }
    }

    /// Returns the log time, which deadlines are checked against.
    pub(crate) fn now(&self, wall_ms: u64, boot_ms: u64) -> u64 {
        let mut clock = self.0.locked();
        let stamp = LogClock::read(&mut clock, wall_ms, boot_ms);
        stamp.saturating_sub(clock.set_back_ms)
    }

    /// Returns the timestamp for a new entry.
    pub(crate) fn stamp(&self, wall_ms: u64, boot_ms: u64) -> u64 {
        LogClock::read(&mut self.0.locked(), wall_ms, boot_ms)
    }

    /// Returns for how many milliseconds this replica has seen log time advance without a jump.
    pub(crate) fn steady_for(&self, wall_ms: u64, boot_ms: u64) -> u64 {
        let mut clock = self.0.locked();
        LogClock::read(&mut clock, wall_ms, boot_ms);
        boot_ms.saturating_sub(clock.steady_since)
    }

    /// Returns the current timestamp, and records whether it has jumped since the last call.
    fn read(clock: &mut ClockState, wall_ms: u64, boot_ms: u64) -> u64 {
        let now = LogClock::advance(clock, wall_ms, boot_ms);
        let before = clock.last_read.replace(Anchor {
            log: now,
            boot: boot_ms,
        });
        if before.is_none_or(|before| now > before.at(boot_ms) + LATE_MS) {
            clock.steady_since = boot_ms;
        }
        now
    }

    fn advance(clock: &mut ClockState, wall_ms: u64, boot_ms: u64) -> u64 {
        let wall_ms = wall_ms + clock.set_back_ms;
        let state = clock.state.map_or(0, |state| state.at(boot_ms));
        let Some(time) = clock.time else {
            let now = wall_ms.max(state);
            clock.time = Some(Anchor {
                log: now,
                boot: boot_ms,
            });
            return now;
        };
        let passed = boot_ms.saturating_sub(time.boot);
        let steady = time.at(boot_ms);
        let gained = wall_ms.saturating_sub(steady).min(passed / SLEW);
        let now = (steady + gained).max(state);
        if passed >= STEP_MS || now > steady + gained {
            clock.time = Some(Anchor {
                log: now,
                boot: boot_ms,
            });
        }
        now
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn wall_clock_jump_does_not_move_log_time() {
        let clock = LogClock::default();
        assert_eq!(
            clock.now(5_000, 50),
            5_000,
            "who starts has nothing but its wall clock"
        );
        assert_eq!(clock.now(5_010 + HOUR, 60), 5_010, "an hour ahead");
        assert_eq!(clock.now(5_020 - HOUR.min(5_020), 70), 5_020, "and far behind");
        // A quarter of an hour with a wall clock that is two seconds ahead.
        let mut last = 5_020;
        for boot in 71..900_070 {
            let now = clock.now(5_000 + (boot - 50) + 2_000, boot);
            assert!(now > last, "{boot}");
            last = now;
        }
        let ahead = last - (5_000 + 900_069 - 50);
        assert!((850..=900).contains(&ahead), "a thousandth of the time: {ahead}");
    }

    #[test]
    fn first_leader_does_not_spread_a_time_that_its_clock_has_taken_back() {
        let clock = LogClock::default();
        clock.applied(5_000, 0, 10);
        assert_eq!(clock.now(48 * HOUR, 10), 48 * HOUR);
        assert_eq!(clock.tell(HOUR, 20), HOUR);
        assert_eq!(clock.tell(0, 30), HOUR + 10, "a shared time stays");
    }

    #[test]
    fn log_time_is_steady_since_the_start_or_the_last_jump() {
        let clock = LogClock::default();
        assert_eq!(clock.steady_for(HOUR, 100), 0);
        clock.heard(HOUR + 5_010, 5_100);
        assert_eq!(clock.steady_for(9 * HOUR, 5_100), 5_000);
        clock.heard(2 * HOUR, 6_000);
        clock.now(HOUR, 6_000);
        assert_eq!(clock.steady_for(HOUR, 6_500), 500);
    }

    #[test]
    fn reset_moves_log_time_back_and_leaves_timestamps_alone() {
        let clock = LogClock::default();
        clock.heard(48 * HOUR, 10);
        clock.applied(HOUR, 47 * HOUR, 10);
        assert_eq!(clock.now(HOUR + 10, 20), HOUR + 10);
        assert_eq!(clock.stamp(HOUR + 10, 20), 48 * HOUR + 10);
        let restarted = LogClock::default();
        restarted.applied(HOUR, 47 * HOUR, 10);
        assert_eq!(restarted.tell(2 * HOUR, 20), 49 * HOUR);
        assert_eq!(restarted.now(2 * HOUR, 20), 2 * HOUR);
    }

    #[test]
    fn follower_continues_from_leader_log_time() {
        let follower = LogClock::default();
        assert_eq!(follower.now(HOUR, 10), HOUR, "its wall clock is an hour ahead");
        follower.heard(7_000, 20);
        assert_eq!(follower.now(HOUR + 30, 50), 7_030, "the leader decides");
        follower.heard(6_500, 60);
        assert_eq!(
            follower.now(HOUR + 40, 60),
            7_040,
            "a word that was long on its way"
        );
        follower.heard(9_000, 70);
        assert_eq!(
            follower.now(0, 80),
            9_010,
            "as leader itself, with a wall clock that is behind"
        );
    }

    #[test]
    fn restarted_candidate_gets_the_log_time_from_its_voters() {
        let (stayed, started) = (LogClock::default(), LogClock::default());
        assert_eq!(stayed.now(7_000, 10), 7_000);
        assert_eq!(stayed.shared(10), None, "nobody else has its wall clock");
        stayed.heard(8_000, 20);
        assert_eq!(started.now(HOUR, 500), HOUR, "its wall clock is ahead");
        started.heard_of_voter(stayed.shared(30).unwrap(), 510);
        assert_eq!(started.now(HOUR + 20, 520), 8_020);
        started.heard_of_voter(20_000, 530);
        assert_eq!(started.tell(HOUR + 40, 540), 8_040, "it has the time by now");
        let leads = LogClock::default();
        assert_eq!((leads.tell(9_000, 10), leads.shared(20)), (9_000, Some(9_010)));
    }

    #[test]
    fn log_time_advances_and_is_never_before_the_last_applied_timestamp() {
        let clock = LogClock::default();
        for (state, boot, wall) in [
            (500, 9_000, 0),
            (900, 9_001, 10),
            (900, 9_002, 20),
            (5_000, 9_003, 30),
        ] {
            clock.applied(state, 0, boot);
            assert!(clock.now(wall, boot) >= state);
        }
        clock.applied(5_000, 0, 9_050);
        assert_eq!(
            clock.now(40, 9_103),
            5_100,
            "an entry by a clock that stands still holds nothing up"
        );
    }
}

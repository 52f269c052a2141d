//! [`Pulse`]: decides when a session sends a heartbeat, looks for another replica, or gives up.
//!
//! Heartbeats are the only signal of liveness. A node cannot tell a silent replica from a loss of signal, so an overdue
//! answer first starts a [search](super::search), and the session stays open for [`HOLD`] in case that finds nothing.

use std::time::Duration;

use tokio::time::Instant;

/// The heartbeat interval while jobs come and go, so that their results move to another replica sooner.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long [`ACTIVE_INTERVAL`] lasts. The replica expects prompt heartbeats for a minute after a job.
const ACTIVE: Duration = Duration::from_secs(65);
/// The interval of an idle standard link. A longer one was set by an operator, and is kept during jobs too.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long an answer may take on a fast link.
const LATE: Duration = Duration::from_secs(3);
/// Likewise after a long interval, so that a silent replica is still noticed within about six seconds.
const LATE_WHEN_IDLE: Duration = Duration::from_millis(1_500);
/// The longest wait for an answer. TCP doubles its pause, so it may resend 20 s after an outage of 20 s.
const HOLD: Duration = Duration::from_secs(45);
/// The heartbeat interval over QUIC while an answer is overdue. Unlike TCP, QUIC sends new data without waiting.
const NUDGE: Duration = Duration::from_secs(1);
/// Above this round trip, a TCP session does not search: two lost packets would start one, and cost a handshake.
const SLOW: Duration = Duration::from_secs(1);
/// The round trips that an answer may take in addition: one, and a retransmission.
const ROUND_TRIPS: u32 = 4;

/// The session's next action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send the heartbeat with this sequence number.
    Beat(u64),
    Search,
    GiveUp,
}

/// The circumstances that the timing depends on.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Terms {
    /// The heartbeat interval that the replica granted.
    pub(crate) interval: Duration,
    pub(crate) round_trip: Duration,
    pub(crate) is_metered: bool,
    pub(crate) is_quic: bool,
    /// Whether the session may wait for an outage to end. Otherwise it gives up instead of searching.
    pub(crate) may_hold: bool,
    /// How many sessions before this one were given up during a large transfer. Each doubles the wait.
    pub(crate) moves: u32,
}

impl Terms {
    /// Lengthens a wait if an operator has lengthened the heartbeat interval, at most sixfold. A fleet with such an
    /// interval is too large to ask again every second, or to dial at once when a replica pauses: that would keep the
    /// replica late, and make yet more nodes do so.
    pub(crate) fn calmly(&self, wait: Duration) -> Duration {
        let factor = self.interval.div_duration_f32(IDLE_INTERVAL).clamp(1.0, 6.0);
        if self.is_metered || factor <= 1.0 {
            wait
        } else {
            wait.mul_f64(factor.into())
        }
    }
}

/// The heartbeat timing of one session.
#[derive(Debug)]
pub(crate) struct Pulse {
    pub(crate) terms: Terms,
    sequence: u64,
    beat_at: Instant,
    /// When the next heartbeat would be due without any job.
    idle_beat_at: Instant,
    active_until: Instant,
    /// When the first heartbeat after the replica's last message was sent.
    asked_at: Option<Instant>,
    /// The heartbeat whose round trip is being measured.
    timed: Option<(u64, Instant)>,
    is_overdue: bool,
}

impl Pulse {
    pub(crate) fn new(terms: Terms, now: Instant) -> Pulse {
        Pulse {
            terms,
            sequence: 0,
            beat_at: now,
            idle_beat_at: now,
            active_until: now,
            asked_at: None,
            timed: None,
            is_overdue: false,
        }
    }

    /// Records any message from the replica.
    pub(crate) fn heard(&mut self) {
        (self.asked_at, self.is_overdue) = (None, false);
    }

    /// Records the answer to a heartbeat, and returns its round trip if it was being measured.
    pub(crate) fn answered(&mut self, sequence: u64, now: Instant) -> Option<Duration> {
        let (timed, at) = self.timed.take_if(|(timed, _)| *timed <= sequence)?;
        (timed == sequence).then(|| now - at)
    }

    /// Records traffic other than heartbeats. A heartbeat follows soon, and shows whether the connection works.
    pub(crate) fn worked(&mut self, now: Instant) {
        if self.terms.is_metered || self.terms.interval <= IDLE_INTERVAL {
            self.beat_at = self.beat_at.min(now + ACTIVE_INTERVAL);
        }
        if !self.terms.is_metered && self.terms.interval <= IDLE_INTERVAL {
            self.active_until = now + ACTIVE;
        }
    }

    /// Records the answer to a result. The replica says in it whether it still expects fast heartbeats.
    pub(crate) fn result_answered(&mut self, may_rest: bool, now: Instant) {
        if may_rest {
            self.active_until = now;
            self.beat_at = self.idle_beat_at;
        } else if !self.terms.is_metered {
            self.worked(now);
        }
    }

    fn interval(&self, now: Instant) -> Duration {
        match self.terms.interval {
            interval if self.is_overdue && self.terms.is_quic => interval.min(self.terms.calmly(NUDGE)),
            interval if now < self.active_until => interval.min(ACTIVE_INTERVAL),
            interval => interval,
        }
    }

    /// Returns when the session stops waiting for an answer, and what it does then.
    fn deadline(&self) -> Option<(Instant, Step)> {
        let (asked_at, terms) = (self.asked_at?, &self.terms);
        let interval = self.interval(asked_at);
        let (wait, step) = if !terms.may_hold {
            (interval.min(ACTIVE_INTERVAL) * 2, Step::GiveUp)
        } else if self.is_overdue || terms.is_metered || (!terms.is_quic && terms.round_trip > SLOW) {
            (HOLD, Step::GiveUp)
        } else {
            let late = if interval < IDLE_INTERVAL {
                LATE
            } else {
                terms.calmly(LATE_WHEN_IDLE)
            };
            let late = late.min(interval * 2) * (1 << terms.moves.min(3));
            (late.min(HOLD), Step::Search)
        };
        Some((asked_at + wait + terms.round_trip * ROUND_TRIPS, step))
    }

    /// Returns when to call [`Pulse::step`].
    pub(crate) fn due(&self) -> Instant {
        self.deadline()
            .map_or(self.beat_at, |(deadline, _)| deadline.min(self.beat_at))
    }

    /// Returns the step that is due.
    pub(crate) fn step(&mut self, now: Instant) -> Step {
        if let Some((_, step)) = self.deadline().filter(|(deadline, _)| *deadline <= now) {
            self.is_overdue = true;
            self.beat_at = self.beat_at.min(now + self.interval(now));
            return step;
        }
        self.sequence += 1;
        self.beat_at = now + self.interval(now);
        self.idle_beat_at = now + self.terms.interval;
        self.asked_at.get_or_insert(now);
        self.timed.get_or_insert((self.sequence, now));
        Step::Beat(self.sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standard() -> Terms {
        Terms {
            interval: IDLE_INTERVAL,
            may_hold: true,
            ..Terms::default()
        }
    }

    /// Returns the milliseconds from the first unanswered heartbeat to the search, and to giving up.
    fn without_answers(terms: Terms) -> (Option<u128>, u128) {
        let start = Instant::now();
        let (mut pulse, mut search) = (Pulse::new(terms, start), None);
        loop {
            let now = pulse.due();
            match pulse.step(now) {
                Step::Beat(_) => {}
                Step::Search => assert!(search.replace((now - start).as_millis()).is_none()),
                Step::GiveUp => return (search, (now - start).as_millis()),
            }
        }
    }

    /// Returns the number of heartbeats in `span`, if each is answered at once.
    fn beats(pulse: &mut Pulse, span: Duration) -> u64 {
        let (until, before) = (pulse.due() + span, pulse.sequence);
        while pulse.due() < until {
            assert!(matches!(pulse.step(pulse.due()), Step::Beat(_)));
            pulse.heard();
        }
        pulse.sequence - before
    }

    #[test]
    fn silent_session_searches_early_and_outlasts_an_outage() {
        let with = |change: fn(&mut Terms)| {
            let mut terms = standard();
            change(&mut terms);
            without_answers(terms)
        };
        assert_eq!(with(|_| {}), (Some(1_500), 45_000));
        assert_eq!(with(|it| it.is_quic = true), (Some(1_500), 45_000));
        assert_eq!(with(|it| it.round_trip = SLOW), (Some(5_500), 49_000));
        assert_eq!(with(|it| it.round_trip = SLOW * 2), (None, 53_000));
        assert_eq!(with(|it| it.moves = 99), (Some(12_000), 45_000));
        assert_eq!(with(|it| it.interval *= 2), (Some(3_000), 45_000));
        assert_eq!(with(|it| it.interval *= 12), (Some(9_000), 45_000));
        assert_eq!(with(|it| it.is_metered = true), (None, 45_000));
        assert_eq!(with(|it| it.may_hold = false), (None, 4_000));
    }

    #[test]
    fn fast_heartbeats_end_when_the_replica_says_so() {
        let mut pulse = Pulse::new(standard(), Instant::now());
        pulse.worked(pulse.due());
        pulse.result_answered(true, pulse.due());
        assert_eq!(beats(&mut pulse, Duration::from_secs(60)), 12);
        pulse.result_answered(false, pulse.due());
        assert_eq!(beats(&mut pulse, Duration::from_secs(60)), 30);
    }

    #[test]
    fn job_speeds_heartbeats_up_for_a_minute_but_only_once_on_a_metered_link() {
        let (start, day) = (Instant::now(), Duration::from_hours(24));
        let mut pulse = Pulse::new(standard(), start);
        assert_eq!(beats(&mut pulse, day), 17_280);
        pulse.worked(pulse.due());
        assert_eq!(beats(&mut pulse, Duration::from_secs(60)), 30);
        beats(&mut pulse, Duration::from_secs(10));
        assert_eq!(beats(&mut pulse, Duration::from_secs(60)), 12);

        let metered = Terms {
            interval: Duration::from_secs(150),
            is_metered: true,
            ..standard()
        };
        let mut pulse = Pulse::new(metered, start);
        beats(&mut pulse, Duration::from_secs(1));
        pulse.worked(start);
        assert_eq!(pulse.due(), start + ACTIVE_INTERVAL);
        assert_eq!(beats(&mut pulse, day), 576);
    }
}

//! [`RenewalTimer`]: schedules certificate renewal at half of the lifetime plus jitter, or at once on request.
//!
//! Invariants: renewal is due by the local clock or by the lifetime that a replica reports, whichever comes first,
//! since the local clock may be wrong; a retry is never immediate, and its backoff is capped at an eighth of the time
//! left.

use std::time::Duration;

use palyra_pki::PeerIdentity;
use palyra_proto::node::v1 as wire;
use tokio::time::Instant;

use crate::base::random_below;

const FIRST_AGAIN: Duration = Duration::from_secs(1);
const LAST_AGAIN: Duration = Duration::from_secs(600);
const LEAST_AGAIN: Duration = Duration::from_millis(250);

/// Decides when the next certificate renewal is due.
#[derive(Debug)]
pub(crate) struct RenewalTimer {
    /// The due time by the wall clock, which keeps running while the machine is suspended.
    wall_ms: u64,
    not_after_ms: u64,
    /// The times reported by a replica, converted to the monotonic clock.
    told: Option<Told>,
    /// Set when an immediate renewal was requested.
    asked: bool,
    /// The earliest time for the next attempt.
    again_at: Option<Instant>,
    failures: u32,
}

#[derive(Debug)]
struct Told {
    renew_at: Instant,
    ends_at: Instant,
}

impl RenewalTimer {
    /// Schedules renewal at half of the certificate's lifetime. Jitter of up to a tenth spreads the fleet's renewals.
    pub(crate) fn of(peer: &PeerIdentity) -> Self {
        let life = peer.not_after_ms.saturating_sub(peer.not_before_ms);
        Self {
            wall_ms: peer.not_before_ms + life / 2 + random_below(life / 10 + 1),
            not_after_ms: peer.not_after_ms,
            told: None,
            asked: false,
            again_at: None,
            failures: 0,
        }
    }

    /// Records the certificate's remaining lifetime as reported by a replica.
    pub(crate) fn told(&mut self, times: &wire::CertificateTimes, now: Instant) {
        let jitter = random_below(times.life_ms / 10 + 1);
        let after = |ms: u64| now + Duration::from_millis(ms.min(u64::from(u32::MAX) * 1000));
        self.told = Some(Told {
            renew_at: after(times.renew_in_ms.saturating_add(jitter)),
            ends_at: after(times.expires_in_ms),
        });
    }

    /// Makes the renewal due immediately.
    pub(crate) fn ask(&mut self) {
        self.asked = true;
        self.again_at = None;
    }

    /// Whether a renewal should start now.
    pub(crate) fn is_due(&self, wall_ms: u64, now: Instant) -> bool {
        if self.again_at.is_some_and(|at| now < at) {
            return false;
        }
        let by_word = self.told.as_ref().is_some_and(|told| now >= told.renew_at);
        self.asked || by_word || wall_ms >= self.wall_ms
    }

    /// Records the start of an attempt, and blocks further attempts for `patience`.
    pub(crate) fn begin(&mut self, patience: Duration, now: Instant) {
        self.again_at = Some(now + patience);
    }

    /// Records a failed attempt. Returns the backoff before the next one.
    pub(crate) fn failed(&mut self, wall_ms: u64, now: Instant) -> Duration {
        self.failures = self.failures.saturating_add(1);
        let by_clock = Duration::from_millis(self.not_after_ms.saturating_sub(wall_ms));
        let left = self
            .told
            .as_ref()
            .map_or(by_clock, |told| told.ends_at.saturating_duration_since(now));
        let pause = FIRST_AGAIN
            .saturating_mul(1 << (self.failures - 1).min(16))
            .min(LAST_AGAIN)
            .min(left / 8)
            .max(LEAST_AGAIN);
        let millis = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        // Jitter within the upper half, so that retries are spread out but never immediate.
        let pause = Duration::from_millis(millis / 2 + random_below(millis / 2 + 1));
        self.again_at = Some(now + pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use palyra_pki::{Role, SpiffeId, TrustDomain};

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn timer(not_before_ms: u64) -> RenewalTimer {
        let domain = TrustDomain::new("palyra.test.internal").unwrap();
        RenewalTimer::of(&PeerIdentity {
            id: SpiffeId::new(domain, Role::Node, "01JD7ZA1B2C3D4E5F6G7H8J9K0").unwrap(),
            fingerprint: [0; 32],
            serial: String::new(),
            not_before_ms,
            not_after_ms: not_before_ms + 24 * HOUR,
            spki_sha256: [0; 32],
        })
    }

    #[test]
    fn certificate_renewal_is_due_shortly_after_half_of_the_lifetime() {
        let now = Instant::now();
        let dues: std::collections::BTreeSet<u64> = (0..50).map(|_| timer(0).wall_ms).collect();
        assert!(dues.len() > 10, "a fleet does not renew in step");
        assert!(
            dues.iter()
                .all(|due| (12 * HOUR..=14 * HOUR + HOUR / 2).contains(due))
        );
        assert!(!timer(0).is_due(12 * HOUR - 1, now) && timer(0).is_due(15 * HOUR, now));
    }

    #[test]
    fn certificate_is_renewed_on_time_despite_a_wrong_local_clock() {
        let now = Instant::now();
        // By this machine's clock the certificate is not even valid yet.
        let mut timer = timer(100 * HOUR);
        let times = wire::CertificateTimes {
            renew_in_ms: 1_000,
            expires_in_ms: 11_000,
            life_ms: 20_000,
        };
        timer.told(&times, now);
        assert!(!timer.is_due(0, now + Duration::from_millis(999)));
        assert!(timer.is_due(0, now + Duration::from_millis(3_001)));
    }

    #[test]
    fn renewal_backoff_shrinks_as_the_certificate_nears_expiry() {
        let now = Instant::now();
        let mut calm = timer(0);
        for _ in 0..20 {
            calm.failed(12 * HOUR, now);
        }
        let pause = calm.failed(12 * HOUR, now);
        assert!((LAST_AGAIN / 2..=LAST_AGAIN).contains(&pause), "{pause:?}");
        let pause = calm.failed(24 * HOUR - 8_000, now);
        assert!(pause <= Duration::from_secs(1), "{pause:?}");
        let pause = calm.failed(25 * HOUR, now);
        assert!((LEAST_AGAIN / 2..=LEAST_AGAIN).contains(&pause), "{pause:?}");
    }

    #[test]
    fn manual_renewal_starts_at_once_but_backs_off_after_a_failure() {
        let now = Instant::now();
        let mut timer = timer(0);
        assert!(!timer.is_due(HOUR, now));
        timer.ask();
        assert!(timer.is_due(HOUR, now));
        timer.begin(Duration::from_secs(10), now);
        assert!(!timer.is_due(HOUR, now));
        let pause = timer.failed(HOUR, now);
        assert!(!timer.is_due(HOUR, now) && timer.is_due(HOUR, now + pause));
    }
}

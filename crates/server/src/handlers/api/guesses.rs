//! [`Guesses`] counts invalid tokens per source address, so that guessing cannot flood the log or use up CPU time.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use palyra_control::network_of;
use tokio::time::Instant;

/// The number of invalid tokens that one source may present within [`SPAN`].
const ALLOWED: u32 = 30;
/// The length of the rate-limit window.
const SPAN: Duration = Duration::from_secs(60);
/// The maximum number of sources to track.
const SOURCES: usize = 4_096;

/// For each source, the number of recent invalid tokens and the start of its window.
#[derive(Debug, Default)]
pub(super) struct Guesses(Mutex<HashMap<IpAddr, (u32, Instant)>>);

impl Guesses {
    /// Returns whether the source has reached its limit.
    pub(super) fn is_over(&self, source: IpAddr) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known
            .get(&network_of(source))
            .is_some_and(|(count, since)| *count >= ALLOWED && since.elapsed() < SPAN)
    }

    /// Records an invalid token from the source.
    pub(super) fn note(&self, source: IpAddr) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= SOURCES {
            known.retain(|_, (_, since)| since.elapsed() < SPAN);
        }
        if known.len() >= SOURCES {
            known.clear();
        }
        let entry = known.entry(network_of(source)).or_insert((0, Instant::now()));
        if entry.1.elapsed() >= SPAN {
            *entry = (0, Instant::now());
        }
        entry.0 += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn invalid_token_limit_applies_per_address_and_resets_after_its_window() {
        let (guesses, source) = (Guesses::default(), IpAddr::from([192, 0, 2, 1]));
        for _ in 0..ALLOWED {
            assert!(!guesses.is_over(source));
            guesses.note(source);
        }
        assert!(guesses.is_over(source) && !guesses.is_over(IpAddr::from([192, 0, 2, 2])));
        tokio::time::advance(SPAN).await;
        assert!(!guesses.is_over(source));
        guesses.note(source);
        assert!(!guesses.is_over(source));
    }
}

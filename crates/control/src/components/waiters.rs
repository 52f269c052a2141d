//! [`Waiters`]: lets calls on this replica wait for a record to change, such as a job, run or approval.
//!
//! A waiter registers before it reads the state, so no wake-up is lost. A wake-up only means "read again". A cancelled
//! waiter leaves nothing behind.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::Id;
use tokio::sync::Notify;

use crate::base::error::Error;
use crate::base::sync::Mutex;

#[derive(Debug)]
struct Signal {
    notify: Arc<Notify>,
    listeners: usize,
}

/// The registry of waiters, by the id of the record that they wait for.
#[derive(Debug)]
pub(crate) struct Waiters {
    signals: Mutex<(usize, BTreeMap<Id, Signal>)>,
    limit: usize,
}

/// One waiter's registration, removed when this is dropped.
#[derive(Debug)]
struct WaitRegistration<'a> {
    waiters: &'a Waiters,
    id: Id,
}

impl Drop for WaitRegistration<'_> {
    fn drop(&mut self) {
        let mut signals = self.waiters.signals.lock();
        signals.0 -= 1;
        if let Some(signal) = signals.1.get_mut(&self.id) {
            signal.listeners -= 1;
            if signal.listeners == 0 {
                signals.1.remove(&self.id);
            }
        }
    }
}

impl Waiters {
    pub(crate) fn new(limit: usize) -> Waiters {
        Waiters {
            signals: Mutex::new((0, BTreeMap::new())),
            limit,
        }
    }

    /// Wakes the waiters of the record `id`.
    pub(crate) fn wake(&self, id: Id) {
        if let Some(signal) = self.signals.lock().1.get(&id) {
            signal.notify.notify_waiters();
        }
    }

    /// Wakes all waiters.
    pub(crate) fn wake_all(&self) {
        for signal in self.signals.lock().1.values() {
            signal.notify.notify_waiters();
        }
    }

    fn register(&self, id: Id) -> Result<(WaitRegistration<'_>, Arc<Notify>), Error> {
        let mut signals = self.signals.lock();
        if signals.0 >= self.limit {
            return Err(Error::Busy {
                what: "waiting calls",
            });
        }
        signals.0 += 1;
        let signal = signals.1.entry(id).or_insert_with(|| Signal {
            notify: Arc::new(Notify::new()),
            listeners: 0,
        });
        signal.listeners += 1;
        let notify = Arc::clone(&signal.notify);
        Ok((WaitRegistration { waiters: self, id }, notify))
    }

    /// Calls `look` now and after each wake-up, until it reports done or `wait` elapses, and returns its last value.
    ///
    /// Fails with [`Error::Busy`] if there are too many waiters.
    pub(crate) async fn until<T>(
        &self,
        id: Id,
        wait: Duration,
        mut look: impl FnMut() -> (T, bool),
    ) -> Result<T, Error> {
        let (_registration, notify) = self.register(id)?;
        let deadline = platform::now() + wait;
        loop {
            let mut woken = std::pin::pin!(notify.notified());
            woken.as_mut().enable();
            let (seen, done) = look();
            if done
                || platform::timeout(deadline.saturating_duration_since(platform::now()), woken)
                    .await
                    .is_err()
            {
                return Ok(seen);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wake_up_between_check_and_wait_is_not_lost() {
        let waiters = Waiters::new(1);
        let mut looks = 0;
        let seen = waiters
            .until(Id::ZERO, Duration::from_secs(60), || {
                looks += 1;
                waiters.wake(Id::ZERO);
                (looks, looks == 3)
            })
            .await;
        assert_eq!(seen, Ok(3));
        assert!(waiters.signals.lock().1.is_empty(), "nothing is left behind");
    }

    #[tokio::test]
    async fn waiter_over_limit_gets_busy_error() {
        let waiters = Waiters::new(0);
        let seen = waiters.until(Id::ZERO, Duration::ZERO, || ((), true)).await;
        assert_eq!(
            seen,
            Err(Error::Busy {
                what: "waiting calls"
            })
        );
    }
}

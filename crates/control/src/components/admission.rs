//! [`Admission`]: a FIFO queue that limits how many nodes attach (open a session) at the same time.
//!
//! Each attach is a log entry, and when a replica dies thousands of nodes reconnect at once. The queue is bounded in
//! length and in waiting time; beyond that, a node is refused with a retry delay. A cancelled attach leaves no state.
//! Messages of existing sessions do not pass through this queue.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::Id;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::base::error::Error;
use crate::base::limits::Limits;
use crate::base::pace::{Pace, SessionRefusal};
use crate::base::sync::Mutex;

/// The minimum and maximum retry delay for a node that is refused.
const BACK_MIN: Duration = Duration::from_millis(250);
const BACK_MAX: Duration = Duration::from_secs(30);
/// The assumed duration of an attach, until one has been measured.
const FIRST_GUESS: Duration = Duration::from_millis(20);

/// The queue and the concurrency limit for attaches.
#[derive(Debug)]
pub(crate) struct Admission {
    turns: Semaphore,
    in_flight: usize,
    queue: usize,
    patience: Duration,
    /// The number of queued or running attaches of each device.
    attaching: Mutex<BTreeMap<Id, u32>>,
    /// The moving average of an attach's duration, in microseconds.
    takes: AtomicU64,
}

/// Counts a device as attaching until it is dropped.
#[derive(Debug)]
struct PendingAttach<'a> {
    admission: &'a Admission,
    device_id: Id,
}

impl Drop for PendingAttach<'_> {
    fn drop(&mut self) {
        let mut attaching = self.admission.attaching.lock();
        if let Some(times) = attaching.get_mut(&self.device_id) {
            *times -= 1;
            if *times == 0 {
                attaching.remove(&self.device_id);
            }
        }
    }
}

/// The permit for one attach. Dropping it lets the next one proceed.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    pending: PendingAttach<'a>,
    began: Instant,
    _permit: SemaphorePermit<'a>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let took = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        let takes = &self.pending.admission.takes;
        let before = takes.load(Ordering::Relaxed);
        takes.store(before - before / 8 + took / 8, Ordering::Relaxed);
    }
}

impl Admission {
    pub(crate) fn new(limits: &Limits, patience: Duration) -> Admission {
        Admission {
            turns: Semaphore::new(limits.attaches),
            in_flight: limits.attaches,
            queue: limits.attach_queue,
            patience,
            attaching: Mutex::new(BTreeMap::new()),
            takes: AtomicU64::new(u64::try_from(FIRST_GUESS.as_micros()).unwrap_or(u64::MAX)),
        }
    }

    fn pending(&self, device_id: Id) -> Result<PendingAttach<'_>, Error> {
        let mut attaching = self.attaching.lock();
        if attaching.len() >= self.in_flight + self.queue {
            let waiting = attaching.len();
            drop(attaching);
            return Err(self.full(waiting));
        }
        *attaching.entry(device_id).or_default() += 1;
        Ok(PendingAttach {
            admission: self,
            device_id,
        })
    }

    /// Waits for a permit, in arrival order. Fails with [`SessionRefusal::TooManyAttaches`], which has a retry delay.
    pub(crate) async fn turn(&self, device_id: Id) -> Result<Turn<'_>, Error> {
        let pending = self.pending(device_id)?;
        let waited = platform::timeout(self.patience, self.turns.acquire()).await;
        let Ok(Ok(permit)) = waited else {
            return Err(self.full(self.waiting()));
        };
        Ok(Turn {
            pending,
            began: platform::now(),
            _permit: permit,
        })
    }

    fn full(&self, waiting: usize) -> Error {
        SessionRefusal::TooManyAttaches {
            waiting,
            pace: self.back_in(waiting),
        }
        .into()
    }

    /// Estimates how long the queue takes to drain, and returns that as both the retry delay and the jitter.
    fn back_in(&self, waiting: usize) -> Pace {
        let takes = Duration::from_micros(self.takes.load(Ordering::Relaxed));
        let rounds = u32::try_from(waiting / self.in_flight.max(1)).unwrap_or(u32::MAX);
        let wait = takes.saturating_mul(rounds).clamp(BACK_MIN, BACK_MAX);
        Pace {
            after: wait,
            spread: wait,
        }
    }

    /// Returns the number of devices with a queued or running attach.
    pub(crate) fn waiting(&self) -> usize {
        self.attaching.lock().len()
    }

    /// Returns up to `limit` devices with a queued or running attach, and whether there are more.
    pub(crate) fn attaching(&self, limit: usize) -> (Vec<Id>, bool) {
        let attaching = self.attaching.lock();
        let some = attaching.keys().copied().take(limit).collect();
        (some, attaching.len() > limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u128) -> Id {
        Id::from_bytes(number.to_be_bytes())
    }

    fn small() -> Admission {
        let limits = Limits {
            attaches: 1,
            attach_queue: 2,
            ..Limits::default()
        };
        Admission::new(&limits, Duration::from_secs(8))
    }

    #[tokio::test(start_paused = true)]
    async fn attach_queue_is_fifo_and_bounded() {
        let admission = small();
        let first = admission.turn(id(1)).await.unwrap();
        let order = Mutex::new(Vec::new());
        let wait = async |number: u128| {
            let turn = admission.turn(id(number)).await.unwrap();
            order.lock().push(number);
            drop(turn);
        };
        let late = async {
            tokio::task::yield_now().await;
            let refused = admission.turn(id(4)).await.unwrap_err();
            assert_eq!((refused.code().as_str(), refused.is_retryable()), ("E1051", true));
            assert!(refused.pace().is_some_and(|pace| pace.after >= BACK_MIN));
            assert_eq!(admission.attaching(2), (vec![id(1), id(2)], true));
            drop(first);
        };
        tokio::join!(wait(2), wait(3), late);
        assert_eq!(*order.lock(), [2, 3]);
        assert_eq!(admission.waiting(), 0, "nobody is left behind");
    }

    #[tokio::test(start_paused = true)]
    async fn queued_attach_request_times_out() {
        let admission = small();
        let _held = admission.turn(id(1)).await.unwrap();
        let refused = admission.turn(id(2)).await.unwrap_err();
        assert_eq!(refused.code(), "E1051");
        assert_eq!(admission.waiting(), 1);
    }

    #[test]
    fn retry_delay_grows_with_queue_length() {
        let admission = small();
        let (short, long) = (admission.back_in(100), admission.back_in(1_000));
        assert!(short.after < long.after && long.after <= BACK_MAX);
    }
}

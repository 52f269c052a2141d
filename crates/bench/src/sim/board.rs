//! The [`Board`] on which simulated nodes record the replica that they are attached to.
//!
//! This is the nodes' own view, not the cluster's. Times are microseconds since the board was created.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The attach state of one node.
#[derive(Debug, Default)]
pub(crate) struct Seat {
    /// The replica that holds the node's session, or 0 if none.
    replica: AtomicU64,
    /// When the node last attached.
    attached_us: AtomicU64,
    /// Number of times the node has attached.
    attaches: AtomicU64,
}

/// The attach state of all simulated nodes.
#[derive(Debug)]
pub(crate) struct Board {
    began: Instant,
    seats: Vec<Seat>,
    attached: AtomicU64,
    changed: Notify,
    troubles: Mutex<BTreeMap<String, u64>>,
}

impl Board {
    /// Creates a board for `nodes` nodes.
    pub(crate) fn new(nodes: usize) -> Board {
        Board {
            began: Instant::now(),
            seats: std::iter::repeat_with(Seat::default).take(nodes).collect(),
            attached: AtomicU64::new(0),
            changed: Notify::new(),
            troubles: Mutex::default(),
        }
    }

    fn us(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.began).as_micros()).unwrap_or(u64::MAX)
    }

    /// Records that a node attached to a replica.
    pub(crate) fn attached(&self, node: usize, replica: u64) {
        let seat = &self.seats[node];
        seat.attached_us.store(self.us(Instant::now()), Ordering::Relaxed);
        seat.attaches.fetch_add(1, Ordering::Relaxed);
        if seat.replica.swap(replica, Ordering::Release) == 0 {
            self.attached.fetch_add(1, Ordering::Relaxed);
        }
        self.changed.notify_waiters();
    }

    /// Records that a node's session closed.
    pub(crate) fn ended(&self, node: usize) {
        let seat = &self.seats[node];
        if seat.replica.swap(0, Ordering::Release) != 0 {
            self.attached.fetch_sub(1, Ordering::Relaxed);
        }
        self.changed.notify_waiters();
    }

    /// Counts a node error by kind, for the final report.
    pub(crate) fn trouble(&self, kind: &str) {
        let mut troubles = self.troubles.lock().unwrap_or_else(PoisonError::into_inner);
        // Limit the number of distinct error kinds, because messages that contain addresses or numbers are all
        // different.
        if troubles.len() < 64 || troubles.contains_key(kind) {
            *troubles.entry(kind.to_owned()).or_default() += 1;
        }
    }

    /// Returns the error counts by kind, and resets them.
    pub(crate) fn take_troubles(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut *self.troubles.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// How many nodes are attached.
    pub(crate) fn count(&self) -> usize {
        usize::try_from(self.attached.load(Ordering::Relaxed)).unwrap_or(usize::MAX)
    }

    /// The replica that holds a node's session; 0 when none does.
    pub(crate) fn replica_of(&self, node: usize) -> u64 {
        self.seats[node].replica.load(Ordering::Acquire)
    }

    /// The nodes whose session is at a replica.
    pub(crate) fn at(&self, replica: u64) -> Vec<usize> {
        (0..self.seats.len())
            .filter(|node| self.replica_of(*node) == replica)
            .collect()
    }

    /// Returns the total number of sessions that the nodes have opened.
    pub(crate) fn attaches(&self) -> u64 {
        self.seats
            .iter()
            .map(|seat| seat.attaches.load(Ordering::Relaxed))
            .sum()
    }

    /// Waits until `wanted` nodes are attached.
    pub(crate) async fn await_attached(&self, wanted: usize, within: Duration) -> Result<()> {
        let until = Instant::now() + within;
        loop {
            let changed = self.changed.notified();
            if self.count() >= wanted {
                return Ok(());
            }
            if timeout_at(until, changed).await.is_err() {
                let (count, troubles) = (self.count(), self.take_troubles());
                bail!(
                    "{count} of {wanted} nodes are attached after {} s; {troubles:?}",
                    within.as_secs()
                );
            }
        }
    }

    /// Waits until each of `nodes` has attached after `since`. Returns how long each took.
    pub(crate) async fn rehomed(
        &self,
        nodes: &[usize],
        since: Instant,
        within: Duration,
    ) -> Result<Vec<Duration>> {
        let (from, until) = (self.us(since), Instant::now() + within);
        loop {
            let changed = self.changed.notified();
            let took: Vec<Duration> = nodes
                .iter()
                .filter_map(|node| self.back_after(*node, from))
                .collect();
            if took.len() == nodes.len() {
                return Ok(took);
            }
            if timeout_at(until, changed).await.is_err() {
                let (back, all, troubles) = (took.len(), nodes.len(), self.take_troubles());
                bail!(
                    "{back} of {all} nodes are back after {} s; {troubles:?}",
                    within.as_secs()
                );
            }
            // Sleep so that changes accumulate, because each check scans all nodes.
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn back_after(&self, node: usize, from: u64) -> Option<Duration> {
        let seat = &self.seats[node];
        let attached = seat.attached_us.load(Ordering::Relaxed);
        let back = self.replica_of(node) != 0 && attached > from;
        back.then(|| Duration::from_micros(attached - from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn node_that_attaches_twice_is_counted_once() {
        let board = Board::new(3);
        board.attached(0, 1);
        board.attached(1, 2);
        board.attached(1, 3);
        assert_eq!((board.count(), board.attaches()), (2, 3));
        assert_eq!((board.at(3), board.at(2)), (vec![1], vec![]));
        board.ended(0);
        board.ended(0);
        assert_eq!(board.count(), 1);
        assert!(board.await_attached(2, Duration::ZERO).await.is_err());
    }

    #[tokio::test]
    async fn node_counts_as_reconnected_only_if_it_attaches_after_the_kill() {
        let board = Board::new(2);
        board.attached(0, 1);
        board.attached(1, 2);
        tokio::time::sleep(Duration::from_millis(2)).await;
        let killed = Instant::now();
        assert!(board.rehomed(&[0], killed, Duration::ZERO).await.is_err());
        board.ended(0);
        tokio::time::sleep(Duration::from_millis(2)).await;
        board.attached(0, 2);
        let took = board.rehomed(&[0], killed, Duration::from_secs(1)).await.unwrap();
        assert!(took.len() == 1 && took[0] >= Duration::from_millis(1));
    }

    #[test]
    fn reading_the_node_error_counts_resets_them() {
        let board = Board::new(1);
        board.trouble("E0501");
        board.trouble("E0501");
        assert_eq!(board.take_troubles().get("E0501"), Some(&2));
        assert!(board.take_troubles().is_empty());
    }
}

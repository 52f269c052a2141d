//! [`WorkerSession`]: the in-memory state of a worker, kept with its node's session.
//!
//! Losing it only causes a delay, because it can be rebuilt from the replicated state. No lease is offered before the
//! worker is reconciled in this session. Each offer and each end of a lease is sent once per session. A worker's
//! messages about one lease are committed one at a time, in arrival order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;

use palyra_state::Id;
use tokio::sync::oneshot;

use crate::base::sync::Mutex;

/// The maximum number of file chunks queued for one session.
const CHUNKS: usize = 8;

/// The worker's part of a node session.
#[derive(Debug, Default)]
pub(crate) struct WorkerSession {
    inside: Mutex<SessionState>,
    /// Held while an attestation challenge is being opened.
    pub(crate) opening: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
pub(crate) struct SessionState {
    /// Whether the worker's reported leases have been reconciled with the replicated state in this session.
    pub(crate) reconciled: bool,
    /// Leases that were offered and are not accepted yet.
    pub(crate) offered: BTreeSet<Id>,
    /// Leases that the worker was told to end, kept while the state still lists them.
    pub(crate) told: BTreeSet<Id>,
    /// The send time of the attestation challenge that the worker has not answered yet, if any.
    pub(crate) shown: Option<u64>,
    /// An attestation challenge is being opened.
    pub(crate) asking: bool,
    /// The reasons for which the worker was already asked to attest.
    pub(crate) asked: BTreeSet<(AttestReason, u64)>,
    /// The start and end of the validity of the worker's attestation statement.
    pub(crate) statement: Option<(u64, u64)>,
    /// The last operator cleanup request that was sent to the worker.
    pub(crate) cleanup: u64,
    lines: BTreeMap<Id, oneshot::Receiver<()>>,
    chunks: usize,
}

/// A position in a per-lease queue. Dropping it lets the next message proceed.
#[derive(Debug)]
pub(crate) struct Turn {
    before: Option<oneshot::Receiver<()>>,
    _mine: oneshot::Sender<()>,
}

impl Turn {
    /// Waits until the previous message in the queue is done.
    pub(crate) async fn comes(&mut self) {
        if let Some(before) = self.before.take() {
            // The previous message signals completion by dropping its sender, so the error is expected.
            let _ = before.await;
        }
    }
}

impl WorkerSession {
    pub(crate) fn lock(&self) -> MutexGuard<'_, SessionState> {
        self.inside.lock()
    }

    /// Joins the queue for the id `what`.
    pub(crate) fn queue(&self, what: Id) -> Turn {
        let (mine, next) = oneshot::channel();
        let mut inside = self.lock();
        let waits = |line: &mut oneshot::Receiver<()>| {
            matches!(line.try_recv(), Err(oneshot::error::TryRecvError::Empty))
        };
        inside.lines.retain(|_, line| waits(line));
        let before = inside.lines.insert(what, next);
        Turn { before, _mine: mine }
    }

    /// Reserves a place for one file chunk in the session's queue. Returns false if the chunk limit is reached.
    pub(crate) fn begin_chunk(&self) -> bool {
        let mut inside = self.lock();
        let fits = inside.chunks < CHUNKS;
        inside.chunks += usize::from(fits);
        fits
    }

    /// Releases a file chunk's place in the session's queue.
    pub(crate) fn end_chunk(&self) {
        let mut inside = self.lock();
        inside.chunks = inside.chunks.saturating_sub(1);
    }
}

/// Why a worker is asked to attest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum AttestReason {
    /// The worker has not attested yet, or asked for a challenge.
    First,
    /// The worker's statement is about to expire.
    Expiring,
    /// An operator requested it.
    Reverify,
    /// The worker policy changed after the worker's statement was rejected.
    Policy,
}

impl AttestReason {
    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn messages_of_one_lease_are_processed_in_order() {
        let session = WorkerSession::default();
        let other = Id::from_bytes([1; 16]);
        let mut first = session.queue(Id::ZERO);
        let mut second = session.queue(Id::ZERO);
        let mut third = session.queue(Id::ZERO);
        let mut elsewhere = session.queue(other);
        assert!(first.comes().now_or_never().is_some());
        assert!(
            elsewhere.comes().now_or_never().is_some(),
            "another lease does not wait"
        );
        assert!(
            third
                .before
                .as_mut()
                .is_some_and(|line| line.now_or_never().is_none())
        );
        drop(first);
        assert!(second.comes().now_or_never().is_some());
        drop(second);
        assert!(third.comes().now_or_never().is_some());
        drop((third, elsewhere));
        drop(session.queue(other));
        assert_eq!(
            session.lock().lines.len(),
            1,
            "nothing is left behind but the last"
        );
    }

    #[test]
    fn queued_file_chunks_are_bounded() {
        let session = WorkerSession::default();
        assert!((0..CHUNKS).all(|_| session.begin_chunk()));
        assert!(!session.begin_chunk());
        session.end_chunk();
        assert!(session.begin_chunk());
    }
}

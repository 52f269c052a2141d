//! Cuts a replica off from its peers until a deadline, for a drill.
//!
//! [`IsolatingTransport`] stops outgoing messages, and [`super::links::Links::check`] refuses incoming ones. The
//! deadline is on the monotonic clock and only in memory, so a restart ends the isolation too.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use palyra_platform as platform;

use crate::Replica;
use crate::net::peer::{Bodies, Lane, Method, PeerError, PeerTransport};
use crate::transport::AddressBook;

/// The cause in the errors of an isolated replica.
pub(crate) const CAUSE: &str = "the replica is cut off by a drill";

/// The deadline in milliseconds since boot; 0 if the replica has never been isolated. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Isolation(Arc<AtomicU64>);

impl Isolation {
    pub(crate) fn is_active(&self) -> bool {
        let deadline = self.0.load(Ordering::Relaxed);
        deadline != 0 && platform::boot_ms() < deadline
    }

    /// Ends `messages` when the isolation begins.
    fn interrupt(&self, messages: BoxStream<'static, Bytes>) -> BoxStream<'static, Bytes> {
        let isolation = self.clone();
        messages
            .take_while(move |_| ready(!isolation.is_active()))
            .boxed()
    }
}

impl Replica {
    /// Stops all Raft messages and peer calls from and to this replica for `duration_ms`.
    pub fn isolate_for(&self, duration_ms: u64) {
        let deadline = platform::boot_ms() + duration_ms;
        self.core.links.isolation.0.store(deadline, Ordering::Relaxed);
    }

    /// Whether the time of [`Replica::isolate_for`] is running.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.core.links.isolation.is_active()
    }
}

/// A transport that reaches no peer during an isolation.
pub(crate) struct IsolatingTransport {
    pub(crate) inner: Arc<dyn PeerTransport>,
    pub(crate) isolation: Isolation,
}

fn unreachable<T: Send + 'static>() -> BoxFuture<'static, Result<T, PeerError>> {
    Box::pin(ready(Err(PeerError::Unreachable(CAUSE.to_owned()))))
}

impl PeerTransport for IsolatingTransport {
    fn call(
        &self,
        to: u64,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        if self.isolation.is_active() {
            return unreachable();
        }
        self.inner.call(to, method, body, timeout)
    }

    fn stream(
        &self,
        to: u64,
        lane: Lane,
        requests: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bodies, PeerError>> {
        if self.isolation.is_active() {
            return unreachable();
        }
        self.inner.stream(to, lane, self.isolation.interrupt(requests))
    }

    fn snapshot(
        &self,
        to: u64,
        frames: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        if self.isolation.is_active() {
            return unreachable();
        }
        self.inner.snapshot(to, self.isolation.interrupt(frames))
    }

    fn report_stall(&self, to: u64, lane: Lane) {
        self.inner.report_stall(to, lane);
    }

    fn is_gone(&self, id: u64) -> BoxFuture<'static, bool> {
        self.inner.is_gone(id)
    }

    fn address_book(&self) -> Option<Arc<AddressBook>> {
        self.inner.address_book()
    }
}

//! A cancellable stream, used to stop an append stream's requests as soon as its responses are dropped.
//!
//! openraft feeds all append streams to a peer from one source, and considers a stream closed once it drops the
//! responses. But the transport may still poll the old request stream. That steals entries from the next stream, and
//! the leader then waits for ever for their acknowledgement (`jepsen scenario palyra-requests-after-the-end`).
//!
//! Invariant: after a [`CancelGuard`] is dropped, its [`Cancellable`] stream yields no more items.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use futures::Stream;
use futures::stream::BoxStream;

use crate::MutexExt;

struct Shared<T> {
    /// `None` after cancellation.
    stream: Option<BoxStream<'static, T>>,
    /// The waker of the task that is polling the stream.
    waker: Option<Waker>,
}

/// Cancels its stream when dropped.
pub(crate) struct CancelGuard<T>(Arc<Mutex<Shared<T>>>);

/// A stream that ends when its [`CancelGuard`] is dropped.
pub(crate) struct Cancellable<T>(Arc<Mutex<Shared<T>>>);

/// Wraps a stream and returns the guard that cancels it.
pub(crate) fn cancellable<T>(stream: BoxStream<'static, T>) -> (CancelGuard<T>, Cancellable<T>) {
    let shared = Arc::new(Mutex::new(Shared {
        stream: Some(stream),
        waker: None,
    }));
    (CancelGuard(Arc::clone(&shared)), Cancellable(shared))
}

impl<T> Drop for CancelGuard<T> {
    fn drop(&mut self) {
        let (stream, waker) = {
            let mut shared = self.0.locked();
            (shared.stream.take(), shared.waker.take())
        };
        // Drop the stream outside the lock, because its destructor may run arbitrary code.
        drop(stream);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Stream for Cancellable<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut shared = self.0.locked();
        let Some(stream) = shared.stream.as_mut() else {
            return Poll::Ready(None);
        };
        let polled = stream.as_mut().poll_next(cx);
        shared.waker = polled.is_pending().then(|| cx.waker().clone());
        polled
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn stream_yields_items_until_cancelled() {
        let (open, inner_stream) = cancellable(stream::iter(1..=3).boxed());
        assert_eq!(inner_stream.collect::<Vec<_>>().await, vec![1, 2, 3]);
        drop(open);
    }

    #[tokio::test]
    async fn cancelled_stream_yields_no_more_items() {
        let (open, mut inner_stream) = cancellable(stream::iter(1..=3).boxed());
        assert_eq!(inner_stream.next().await, Some(1));
        drop(open);
        assert_eq!(inner_stream.next().await, None);
        assert_eq!(inner_stream.next().await, None);
    }

    #[tokio::test]
    async fn cancelling_a_stream_wakes_its_reader_and_drops_the_inner_stream() {
        let held = Arc::new(());
        let inner = Arc::clone(&held);
        let endless = stream::pending::<u8>().inspect(move |_| drop(Arc::clone(&inner)));
        let (open, mut inner_stream) = cancellable(endless.boxed());
        let shut = async {
            tokio::task::yield_now().await;
            drop(open);
        };
        let ((), next) = futures::join!(shut, inner_stream.next());
        assert_eq!(next, None);
        assert_eq!(Arc::strong_count(&held), 1);
    }
}

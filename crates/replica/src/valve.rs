//! A cancellable stream, used to stop an append stream's requests as soon as its responses are dropped.
//!
//! openraft feeds all append streams to a peer from one source, and considers a stream closed once it drops the
//! responses. But the transport may still poll the old request stream. That steals entries from the next stream, and
//! the leader then waits for ever for their acknowledgement (`jepsen scenario palyra-requests-after-the-end`).
//!
//! Invariant: after a [`CancelGuard`] is dropped, its [`Cancellable`] stream yields no more items.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use futures::Stream;
use futures::stream::BoxStream;

struct Inside<T> {
    /// `None` after cancellation.
    stream: Option<BoxStream<'static, T>>,
    /// The waker of the task that is polling the stream.
    waits: Option<Waker>,
}

/// Cancels its stream when dropped.
pub(crate) struct Valve<T>(Arc<Mutex<Inside<T>>>);

/// A stream that ends when its [`CancelGuard`] is dropped.
pub(crate) struct Behind<T>(Arc<Mutex<Inside<T>>>);

/// Wraps a stream and returns the guard that cancels it.
pub(crate) fn valve<T>(stream: BoxStream<'static, T>) -> (Valve<T>, Behind<T>) {
    let inside = Arc::new(Mutex::new(Inside {
        stream: Some(stream),
        waits: None,
    }));
    (Valve(Arc::clone(&inside)), Behind(inside))
}

impl<T> Drop for Valve<T> {
    fn drop(&mut self) {
        let (stream, waits) = {
            let mut inside = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            (inside.stream.take(), inside.waits.take())
        };
        // Drop the stream outside the lock, because its destructor may run arbitrary code.
        drop(stream);
        if let Some(waker) = waits {
            waker.wake();
        }
    }
}

impl<T> Stream for Behind<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut inside = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(stream) = inside.stream.as_mut() else {
            return Poll::Ready(None);
        };
        let polled = stream.as_mut().poll_next(cx);
        inside.waits = polled.is_pending().then(|| cx.waker().clone());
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
        let (open, behind) = valve(stream::iter(1..=3).boxed());
        assert_eq!(behind.collect::<Vec<_>>().await, vec![1, 2, 3]);
        drop(open);
    }

    #[tokio::test]
    async fn cancelled_stream_yields_nothing() {
        let (open, mut behind) = valve(stream::iter(1..=3).boxed());
        assert_eq!(behind.next().await, Some(1));
        drop(open);
        assert_eq!(behind.next().await, None);
        assert_eq!(behind.next().await, None);
    }

    #[tokio::test]
    async fn cancellation_wakes_reader_and_drops_inner_stream() {
        let held = Arc::new(());
        let inner = Arc::clone(&held);
        let endless = stream::pending::<u8>().inspect(move |_| drop(Arc::clone(&inner)));
        let (open, mut behind) = valve(endless.boxed());
        let shut = async {
            tokio::task::yield_now().await;
            drop(open);
        };
        let ((), next) = futures::join!(shut, behind.next());
        assert_eq!(next, None);
        assert_eq!(Arc::strong_count(&held), 1);
    }
}

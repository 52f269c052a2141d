//! Copies a tunnel's or a WebSocket's bytes in both directions.
//!
//! Invariants: an idle relay holds no buffer; no bytes are forwarded once the terms deny the route.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use crate::lease::Shared;
use crate::network::Route;
use crate::stream::Stream;

/// The copy buffer's size: large enough to amortise two system calls, small enough for the CPU cache.
const CHUNK: usize = 128 * 1024;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK]);
}

/// Copies until both directions are closed, either fails, the route is refused or the lease ends.
pub(crate) async fn relay(lease: &Shared, route: &Route, mut tool: Stream, mut server: Stream) {
    let (mut up, mut down, mut judged) = (Direction::default(), Direction::default(), None);
    let copy = poll_fn(|cx| {
        let terms = lease.terms();
        if !judged.as_ref().is_some_and(|judged| Arc::ptr_eq(judged, &terms)) {
            route
                .judge(&terms)
                .map_err(|denial| io::Error::other(denial.message))?;
            judged = Some(terms);
        }
        SCRATCH.with_borrow_mut(|scratch| {
            loop {
                // The directions take turns chunk by chunk, so that a busy one cannot starve the other.
                let received = down.step(cx, scratch, &mut server, &mut tool)?;
                let sent = up.step(cx, scratch, &mut tool, &mut server)?;
                if up == Direction::Closed && down == Direction::Closed {
                    return Poll::Ready(io::Result::Ok(()));
                }
                if received.is_pending() && sent.is_pending() {
                    return Poll::Pending;
                }
            }
        })
    });
    tokio::select! {
        biased;
        () = lease.ended.cancelled() => {}
        _ = copy => {}
    }
}

#[derive(Default, PartialEq)]
enum Direction {
    #[default]
    Reading,
    /// Holds the bytes that the receiver has not accepted yet. The stream is flushed once they are written.
    Writing(Bytes),
    Closing,
    Closed,
}

impl Direction {
    /// Advances this direction by one read or write. A closed direction stays pending.
    fn step(
        &mut self,
        cx: &mut Context<'_>,
        scratch: &mut [u8],
        from: &mut Stream,
        to: &mut Stream,
    ) -> Poll<io::Result<()>> {
        let to = Pin::new(to);
        match self {
            Direction::Reading => {
                let mut chunk = ReadBuf::new(scratch);
                ready!(Pin::new(from).poll_read(cx, &mut chunk))?;
                *self = match chunk.filled() {
                    [] => Direction::Closing,
                    bytes => match to.poll_write(cx, bytes)? {
                        Poll::Ready(written) => Direction::Writing(Bytes::copy_from_slice(&bytes[written..])),
                        Poll::Pending => Direction::Writing(Bytes::copy_from_slice(bytes)),
                    },
                };
            }
            Direction::Writing(rest) if rest.is_empty() => {
                ready!(to.poll_flush(cx))?;
                *self = Direction::Reading;
            }
            Direction::Writing(rest) => match ready!(to.poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => rest.advance(written),
            },
            Direction::Closing => {
                ready!(to.poll_shutdown(cx))?;
                *self = Direction::Closed;
            }
            Direction::Closed => return Poll::Pending,
        }
        Poll::Ready(Ok(()))
    }
}

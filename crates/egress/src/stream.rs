//! [`Stream`], a type-erased byte stream, and [`Watched`], which enforces the idle timeout and byte limits.
//!
//! Invariant: bytes are counted on the upstream socket, so headers, TLS records and tunnels all count.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use palyra_types::allowlist::Denial;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use crate::escape::Escaper;
use crate::lease::Shared;
use crate::network::Route;

trait Io: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Io for T {}

/// A boxed stream of any type. Using a single type avoids compiling hyper and rustls several times.
pub(crate) struct Stream {
    io: Pin<Box<dyn Io>>,
    /// Bytes that were read ahead for inspection. The next read returns them first.
    pub(crate) unread: Vec<u8>,
    escaper: Option<Escaper>,
}

impl Stream {
    pub(crate) fn new(io: impl AsyncRead + AsyncWrite + Send + 'static) -> Stream {
        Stream {
            io: Box::pin(io),
            unread: Vec::new(),
            escaper: None,
        }
    }

    /// Wraps a stream that is at the start of a request, so that reads pass through an [`Escaper`].
    pub(crate) fn escaped(self) -> Stream {
        Stream {
            escaper: Some(Escaper::default()),
            ..Stream::new(self)
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let (now, later) = self.unread.split_at(self.unread.len().min(buf.remaining()));
            buf.put_slice(now);
            self.unread = later.to_vec();
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        match ready!(self.io.as_mut().poll_read(cx, buf)) {
            // Treat this as a normal EOF, since many servers omit TLS close_notify. HTTP framing still detects
            // truncation.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            read => read?,
        }
        if let Some(escaped) = self
            .escaper
            .as_mut()
            .and_then(|it| it.escape(&buf.filled()[before..]))
        {
            buf.set_filled(before);
            self.unread = escaped;
            return self.poll_read(cx, buf);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}

/// The peer of a [`Watched`] stream.
pub(crate) enum Side {
    /// The tool's side. Dropping `_open` notifies `Lease::serve` that the stream is closed.
    Tool {
        _open: oneshot::Sender<()>,
    },
    Server {
        lease: Arc<Shared>,
        route: Arc<Route>,
    },
}

/// A stream that fails when it is idle or exceeds a byte limit. One task must poll both directions.
pub(crate) struct Watched<S> {
    io: S,
    side: Side,
    idle: Duration,
    active: Instant,
    timer: Pin<Box<Sleep>>,
}

impl<S> Watched<S> {
    pub(crate) fn new(io: S, idle: Duration, side: Side) -> Watched<S> {
        Watched {
            io,
            side,
            idle,
            active: Instant::now(),
            timer: Box::pin(sleep(idle)),
        }
    }

    /// Turns a pending poll into an error after the idle timeout. The timer is reset only when it fires, to save work.
    fn or_idle<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            return poll;
        }
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let deadline = self.active + self.idle;
            if deadline <= Instant::now() {
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "silent for `idle_timeout`",
                )));
            }
            self.timer.as_mut().reset(deadline);
        }
    }
}

fn cut(lease: &Shared, route: &Route, denial: Denial) -> io::Error {
    lease.report(Some(&route.target), &denial, None);
    io::Error::other(denial.message)
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let poll = Pin::new(&mut self.io).poll_read(cx, buf);
        ready!(self.or_idle(cx, poll))?;
        self.active = Instant::now();
        if let Side::Server { lease, route } = &self.side
            && buf.filled().len() > before
            && let Err(denial) = lease.received.charge(buf.filled().len() - before)
        {
            buf.set_filled(before);
            return Poll::Ready(Err(cut(lease, route, denial)));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        // Charge before writing, so that parallel connections cannot exceed the limit together.
        if let Side::Server { lease, route } = &self.side {
            lease
                .sent
                .charge(buf.len())
                .map_err(|denial| cut(lease, route, denial))?;
        }
        let poll = Pin::new(&mut self.io).poll_write(cx, buf);
        let mut unwritten = buf.len();
        if let Poll::Ready(Ok(written)) = poll {
            unwritten -= written;
            self.active = Instant::now();
        }
        if let Side::Server { lease, .. } = &self.side {
            lease.sent.refund(unwritten);
        }
        self.or_idle(cx, poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_flush(cx);
        self.or_idle(cx, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_shutdown(cx);
        self.or_idle(cx, poll)
    }
}

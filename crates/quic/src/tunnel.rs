//! [`Tunnel`]: a byte stream over the binary messages of a WebSocket, for both of its ends.
//!
//! The tunnel carries a TLS connection, whose `close_notify` ends one direction. A WebSocket cannot be half closed, so
//! `shutdown` only flushes, and the tunnel closes when it is dropped. The peer is not authenticated, so both its
//! messages and the pongs that it has not read are limited.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_websockets::{Limits, Message, WebSocketStream};

/// The path of the WebSocket on a replica's HTTP listener.
pub const PATH: &str = "/v1/tunnel";
/// The WebSocket's subprotocol.
pub const PROTOCOL: &str = "palyra.tls.v1";
/// The largest message that is accepted, in bytes.
pub const RECEIVED_MAX: usize = 128 * 1024;
/// The largest message that is sent: one TLS record.
const SENT_MAX: usize = 16 * 1024 + 256;
/// After this many pings, reading pauses until their pongs are written.
const PONGS_MAX: u8 = 16;

/// Returns the limits with which both ends build their WebSocket.
#[must_use]
pub fn limits() -> Limits {
    Limits::default().max_payload_len(Some(RECEIVED_MAX))
}

/// A WebSocket as a byte stream. Flush after writing.
#[derive(Debug)]
pub struct Tunnel<S> {
    socket: WebSocketStream<S>,
    unread: Bytes,
    /// The pongs that were queued since the last flush.
    pongs: u8,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Tunnel<S> {
    /// Wraps a WebSocket whose handshake is complete.
    pub fn new(socket: WebSocketStream<S>) -> Tunnel<S> {
        let (unread, pongs) = (Bytes::new(), 0);
        Tunnel {
            socket,
            unread,
            pongs,
        }
    }

    /// Returns the connection that carries the WebSocket.
    pub fn get_ref(&self) -> &S {
        self.socket.get_ref()
    }
}

/// Converts a WebSocket's error, and keeps the kind of an I/O error.
#[must_use]
pub fn io_error(error: tokio_websockets::Error) -> io::Error {
    match error {
        // Drop a wrapped error, or an alert of the outer TLS would pass for one of the inner TLS.
        tokio_websockets::Error::Io(error) => io::Error::new(error.kind(), error.to_string()),
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Tunnel<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            if self.pongs >= PONGS_MAX {
                ready!(self.as_mut().poll_flush(cx))?;
            }
            match ready!(self.socket.poll_next_unpin(cx))
                .transpose()
                .map_err(io_error)?
            {
                None => return Poll::Ready(Ok(())),
                Some(message) if message.is_binary() => self.unread = message.into_payload().into(),
                Some(message) if message.is_text() => {
                    return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
                }
                // The library answers pings and closing frames when it is polled again.
                Some(message) => self.pongs += u8::from(message.is_ping()),
            }
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        if self.unread.is_empty() {
            // An empty slice would keep its whole buffer alive.
            self.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Tunnel<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_ready_unpin(cx)).map_err(io_error)?;
        let part = &buf[..buf.len().min(SENT_MAX)];
        let message = Message::binary(Bytes::copy_from_slice(part));
        self.socket.start_send_unpin(message).map_err(io_error)?;
        // Start writing now, because rustls does not flush the alert with which it refuses a certificate.
        let _ = self.poll_flush(cx)?;
        Poll::Ready(Ok(part.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.socket.poll_flush_unpin(cx)).map_err(io_error)?;
        self.pongs = 0;
        Poll::Ready(Ok(()))
    }

    /// Sends no closing frame, because that would end both directions. The inner TLS marks the end of its own bytes.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

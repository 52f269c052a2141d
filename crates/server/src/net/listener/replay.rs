//! Puts bytes back in front of a connection, after they were read to decide how to serve it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use palyra_control::Pipe;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Returns a connection that yields `read` before the bytes of `pipe`.
pub(crate) fn replay(read: Vec<u8>, pipe: Box<dyn Pipe>) -> Box<dyn Pipe> {
    if read.is_empty() {
        return pipe;
    }
    Box::new(Replay { read, pipe })
}

struct Replay {
    read: Vec<u8>,
    pipe: Box<dyn Pipe>,
}

impl AsyncRead for Replay {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read.is_empty() {
            return Pin::new(&mut self.pipe).poll_read(cx, buf);
        }
        let (now, later) = self.read.split_at(self.read.len().min(buf.remaining()));
        buf.put_slice(now);
        // Allocate again, so that a long-lived connection does not keep the buffer.
        self.read = later.to_vec();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Replay {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.pipe.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(cx)
    }
}

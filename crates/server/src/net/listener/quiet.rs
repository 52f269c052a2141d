//! [`Socket`]: a TCP connection of a crowded listener, which is polled only every [`PAUSE`] while it is quiet.
//!
//! Most of the cost of a lone heartbeat is to wake a thread and to warm its caches. So quiet sockets are registered
//! with a second I/O driver, which wakes all their tasks at once. The tasks stay on the main runtime. A socket that
//! gets busy moves back, so a call or a transfer is delayed by a few pauses at most.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};

/// With fewer connections, two heartbeats rarely arrive within one pause.
pub(super) const CROWD: usize = 1_000;
/// The time between two polls of the quiet sockets.
const PAUSE: Duration = Duration::from_millis(20);
/// The most sockets that one poll reports.
const EVENTS: usize = 16_384;
/// A socket is quiet when data arrive after a silence of this length.
const SILENCE: Duration = Duration::from_secs(1);
/// A socket is busy after this many reads without such a silence. A job's messages take fewer.
const BUSY_READS: u8 = 4;
/// Likewise after it has sent this many bytes.
const BUSY_BYTES: usize = 16 << 10;

/// The second I/O driver. Without it, sockets stay where they are.
static QUIET_DRIVER: LazyLock<Option<Handle>> = LazyLock::new(|| {
    let started = start_driver();
    started
        .inspect_err(|error| tracing::warn!(%error, "cannot start the thread for quiet connections"))
        .ok()
});

fn start_driver() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread()
        .enable_io()
        .max_io_events_per_tick(EVENTS)
        .on_thread_park(|| std::thread::sleep(PAUSE))
        .build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("palyrad-quiet".to_owned())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// A connection that moves between the two I/O drivers.
pub(super) struct Socket {
    /// `None` after a failed move, which closes the connection.
    tcp: Option<TcpStream>,
    is_quiet: bool,
    read_at: Instant,
    /// The reads since the last silence.
    reads: u8,
    /// The bytes that were written since then.
    sent_bytes: usize,
    /// The tasks that last waited to read and to write. The driver that the socket leaves would not wake them.
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    pub(super) fn new(tcp: TcpStream) -> Socket {
        Socket {
            tcp: Some(tcp),
            is_quiet: false,
            read_at: Instant::now(),
            reads: 0,
            sent_bytes: 0,
            reader: None,
            writer: None,
        }
    }

    fn tcp(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        self.tcp
            .as_mut()
            .map(Pin::new)
            .ok_or(io::ErrorKind::NotConnected.into())
    }

    /// Counts a read that has returned data, and moves the socket if it has become quiet or busy.
    fn note_read(&mut self, now: Instant) {
        let was_silent = now - std::mem::replace(&mut self.read_at, now) >= SILENCE;
        if was_silent {
            self.reads = 0;
            self.sent_bytes = 0;
        }
        self.reads = self.reads.saturating_add(1);
        self.set_quiet(was_silent || (self.is_quiet && self.reads < BUSY_READS));
    }

    fn set_quiet(&mut self, is_quiet: bool) {
        if is_quiet == self.is_quiet {
            return;
        }
        let Some(driver) = QUIET_DRIVER.as_ref() else {
            return;
        };
        let _entered = is_quiet.then(|| driver.enter());
        let moved = self.tcp.take().map(|tcp| TcpStream::from_std(tcp.into_std()?));
        self.tcp = moved.and_then(Result::ok);
        self.is_quiet = is_quiet;
        self.reader
            .take()
            .into_iter()
            .chain(self.writer.take())
            .for_each(Waker::wake);
    }

    /// Counts the bytes of a write. A quiet socket that has sent more than a few messages moves back.
    fn note_write(&mut self, cx: &Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match written {
            Poll::Pending => self.writer = Some(cx.waker().clone()),
            Poll::Ready(Ok(bytes)) => self.sent_bytes = self.sent_bytes.saturating_add(bytes),
            Poll::Ready(Err(_)) => {}
        }
        if self.sent_bytes >= BUSY_BYTES {
            self.set_quiet(false);
        }
        written
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = self.tcp()?.poll_read(cx, buf);
        if read.is_pending() {
            self.reader = Some(cx.waker().clone());
        } else if buf.filled().len() > before {
            self.note_read(Instant::now());
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.tcp()?.poll_write(cx, buf);
        self.note_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.tcp()?.poll_write_vectored(cx, bufs);
        self.note_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp()?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Sends a byte to the socket and back. The socket waits for it before it is sent.
    async fn echo(client: &mut TcpStream, socket: &mut Socket, byte: u8) {
        let (received, sent) = tokio::join!(biased; socket.read_u8(), client.write_u8(byte));
        sent.unwrap();
        socket.write_u8(received.unwrap()).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), byte);
    }

    #[tokio::test]
    async fn socket_carries_data_while_it_moves_to_the_quiet_driver_and_back() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut socket = Socket::new(listener.accept().await.unwrap().0);
        socket.read_at -= SILENCE;
        echo(&mut client, &mut socket, 0).await;
        assert!(socket.is_quiet);
        for byte in 1..BUSY_READS {
            assert!(socket.is_quiet);
            socket.read_at = Instant::now() + 60 * SILENCE;
            echo(&mut client, &mut socket, byte).await;
        }
        assert!(!socket.is_quiet);

        socket.read_at -= SILENCE;
        echo(&mut client, &mut socket, 8).await;
        assert!(socket.is_quiet);
        socket.write_all(&[0; BUSY_BYTES]).await.unwrap();
        assert!(!socket.is_quiet, "a download is not quiet");
        client.read_exact(&mut [0; BUSY_BYTES]).await.unwrap();

        socket.read_at -= SILENCE;
        echo(&mut client, &mut socket, 9).await;
        drop(client);
        assert_eq!(
            socket.read(&mut [0]).await.unwrap(),
            0,
            "a quiet socket sees its end"
        );
    }
}

//! Keeps a transfer from filling the queue of a slow line, in which the session's heartbeats would wait for seconds.
//!
//! TCP sends until a router drops packets, and the kernel grows a socket's buffer to allow that. The buffer limits the
//! bytes in flight, so [`Window`] sizes it to the measured rate: enough for one round trip and a short queue.
//!
//! An upload starts with a small buffer, because a write returns before the bytes have left. A download starts with the
//! kernel's own sizing, because a receive window that starts small cannot grow. A buffer that was set has a low maximum
//! and cannot be handed back to the kernel, so a transfer that outgrows it takes a new connection.

use std::time::Duration;

use socket2::{SockRef, Socket};
use tokio::time::Instant;

use crate::connect::{self, Tls};
use crate::link::{self, Flow};

/// The delay that a transfer may add to the line. Linux doubles a buffer's size, and with it this delay.
const QUEUE: Duration = Duration::from_millis(250);
/// The smallest buffer in bytes. TCP needs several segments in flight to recover from a loss without a timeout.
const SMALLEST: u64 = 8 * 1024;
/// The largest size to ask for, in bytes. The socket option is a C `int`.
const LARGEST: u64 = 64 << 20;
/// The time over which the rate is measured.
const SAMPLE: Duration = Duration::from_secs(1);

/// The buffer of one connection, in the direction of the transfer.
pub(super) struct Window {
    /// `None` if the process has no file descriptor left. The transfer then works without a limit.
    socket: Option<Socket>,
    flow: Flow,
    round_trip: Duration,
    /// The size that was last set, or `None` while the kernel sizes the buffer.
    size: Option<u64>,
    /// The receive window does not grow beyond the buffer that the kernel had chosen.
    ceiling: u64,
    /// The last estimate in bytes per second.
    rate: u64,
    since: Instant,
    moved: u64,
}

impl Window {
    /// Starts to watch a connection. `is_fast` says that an earlier connection of the transfer outgrew its buffer.
    pub(super) fn new(tls: &Tls, flow: Flow, is_fast: bool) -> Window {
        let mut window = Window {
            socket: SockRef::from(tls.get_ref().0.get_ref().tcp()).try_clone().ok(),
            flow,
            // Measure once: later round trips include the queue that this transfer causes.
            round_trip: connect::round_trip(tls).min(link::round_trip()),
            size: None,
            ceiling: u64::MAX,
            rate: 0,
            since: Instant::now(),
            moved: 0,
        };
        if flow == Flow::Sent && !is_fast {
            window.set(SMALLEST);
        }
        window
    }

    /// Returns the most bytes to write at once, so that a write to a slow line does not look like a stall.
    pub(super) fn step(&self) -> usize {
        self.size
            .and_then(|size| usize::try_from(size).ok())
            .unwrap_or(usize::MAX)
    }

    /// Records that `bytes` were moved and `left` remain. Returns false if a new connection would be faster.
    pub(super) fn moved(&mut self, bytes: usize, left: u64) -> bool {
        self.moved += bytes as u64;
        let elapsed = self.since.elapsed();
        // On a fast line, a small buffer must not last for a whole sample.
        if elapsed < SAMPLE && self.size.is_none_or(|size| self.moved < 8 * size) {
            return true;
        }
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX).max(1);
        // One pause of the replica or the disk must not shrink the buffer much.
        self.rate = (self.moved.saturating_mul(1_000_000) / micros).max(self.rate / 2);
        (self.since, self.moved) = (Instant::now(), 0);
        let wanted = self.bytes_in(QUEUE + self.round_trip).clamp(SMALLEST, LARGEST);
        if self.size.is_none() {
            let chosen = self.granted();
            if chosen <= 4 * wanted {
                return true;
            }
            if self.flow == Flow::Received {
                self.ceiling = chosen;
            }
        }
        self.set(wanted);
        let usable = self.granted().min(self.ceiling);
        let is_outgrown = wanted > usable && 3 * self.bytes_in(self.round_trip) > usable;
        !(is_outgrown && elapsed >= SAMPLE && left > self.bytes_in(5 * SAMPLE))
    }

    fn bytes_in(&self, time: Duration) -> u64 {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.rate.saturating_mul(micros) / 1_000_000
    }

    fn granted(&self) -> u64 {
        let size = self.socket.as_ref().map(|socket| match self.flow {
            Flow::Sent => socket.send_buffer_size(),
            Flow::Received => socket.recv_buffer_size(),
        });
        size.and_then(Result::ok).map_or(LARGEST, |size| size as u64)
    }

    fn set(&mut self, size: u64) {
        self.size = Some(size);
        let (Some(socket), Ok(mut size)) = (&self.socket, usize::try_from(size)) else {
            return;
        };
        let set = |size| match self.flow {
            Flow::Sent => socket.set_send_buffer_size(size),
            Flow::Received => socket.set_recv_buffer_size(size),
        };
        // Linux lowers a size that is too large, but macOS refuses it.
        while set(size).is_err() && size as u64 > SMALLEST {
            size /= 2;
        }
    }
}

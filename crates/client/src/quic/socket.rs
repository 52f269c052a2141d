//! A UDP socket that reports ICMP "port unreachable" errors.
//!
//! TCP notices immediately when a replica's process has exited, but QUIC would wait for its idle timeout. The ICMP
//! error gives the same early signal, and the kernel checks that it refers to one of our datagrams. The socket stays
//! unconnected, so that connections survive a change of the local address.
//!
//! An ICMP error is only a hint for [`Socket::refusals`]. It never makes a send or a receive fail.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use palyra_host::sys;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::sync::watch;

use crate::link::{Flow, count_udp};

/// The maximum number of datagrams to process in one batch.
const BURST: usize = 64;

/// A UDP socket for quinn that reports ICMP "port unreachable" errors.
#[derive(Debug)]
pub(super) struct Socket {
    io: tokio::net::UdpSocket,
    state: UdpSocketState,
    refused: watch::Sender<()>,
}

impl Socket {
    /// Binds a socket of the same address family as `peer`.
    pub(super) fn towards(peer: SocketAddr) -> io::Result<Arc<Socket>> {
        let any: SocketAddr = if peer.is_ipv4() {
            (std::net::Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket = UdpSocket::bind(any)?;
        sys::report_icmp_errors(&socket);
        socket.set_nonblocking(true)?;
        Ok(Arc::new(Socket {
            state: UdpSocketState::new((&socket).into())?,
            io: tokio::net::UdpSocket::from_std(socket)?,
            refused: watch::Sender::new(()),
        }))
    }

    /// Returns a channel that changes when an ICMP error reports that nothing listens on the peer's port.
    pub(super) fn refusals(&self) -> watch::Receiver<()> {
        self.refused.subscribe()
    }

    /// Asks for a receive buffer that suits many connections. The kernel may grant less.
    pub(super) fn enlarge(&self) {
        let _ = self.state.set_recv_buffer_size((&self.io).into(), 4 << 20);
    }

    /// Records a socket error and drains the error queue, which would otherwise fill the receive buffer.
    fn hint(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            self.refused.send_replace(());
        }
        sys::drain_icmp_errors(&self.io, BURST);
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.io.try_io(Interest::WRITABLE, || {
            self.state.try_send((&self.io).into(), transmit)
        });
        match sent {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                // Treat the datagram as lost. QUIC retransmits its contents.
                self.hint(&error);
                Ok(())
            }
            sent => sent.inspect(|()| {
                let bytes = transmit.contents.len();
                count_udp(Flow::Sent, bytes, transmit.segment_size.unwrap_or(bytes));
            }),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.io.poll_recv_ready(cx))?;
            let received = self.io.try_io(Interest::READABLE, || {
                self.state.recv((&self.io).into(), bufs, meta)
            });
            match received {
                Ok(count) => {
                    for received in &meta[..count] {
                        count_udp(Flow::Received, received.len, received.stride);
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => self.hint(&error),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

type Waiting = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

/// Waits until the socket is writable again.
struct Writable {
    socket: Arc<Socket>,
    waiting: Option<Waiting>,
}

impl std::fmt::Debug for Writable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Writable")
    }
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = Arc::clone(&self.socket);
        let waiting = self
            .waiting
            .get_or_insert_with(|| Box::pin(async move { socket.io.writable().await }));
        let writable = ready!(waiting.as_mut().poll(cx));
        self.waiting = None;
        Poll::Ready(writable)
    }
}

//! [`Endpoint`] connects the QUIC state machines of `quinn-proto` to a UDP socket.
//!
//! quinn's own endpoint keeps a send buffer and a channel for each connection, which take 26 KiB while the connection
//! is idle. Here a connection allocates both only while it has datagrams (docs/design/decisions/session-memory.md).
//!
//! Lock order: a connection's state, then the endpoint's table, then a connection's inbox.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use quinn::udp::{self, RecvMeta, UdpSocketState};
use quinn_proto::{self as proto, ConnectionHandle, DatagramEvent, Transmit, VarInt};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::Notify;

use super::driver::{Connection, Driver};
use super::refusal::Refusal;

/// The number of buffers that one system call can fill.
const BATCH: usize = 16;
/// The size of each buffer. The kernel may join several datagrams of one sender into it.
const BUFFER: usize = 64 * 1024;
/// The socket's receive buffer, which all nodes share. Linux caps it at `net.core.rmem_max`.
const RECEIVE_BUFFER: usize = 8 << 20;
/// The most datagrams that one system call sends. Longer bursts overflow the queues of slow links.
const SEGMENTS: usize = 10;
/// The pause after the socket has failed to receive.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A server's QUIC endpoint. It receives datagrams only while [`Endpoint::receive`] runs.
pub(super) struct Endpoint {
    socket: UdpSocket,
    udp: UdpSocketState,
    table: Mutex<Table>,
    crypto: Arc<dyn proto::crypto::ServerConfig>,
    /// Notified when the last connection has been removed.
    emptied: Notify,
}

struct Table {
    protocol: proto::Endpoint,
    connections: HashMap<ConnectionHandle, Arc<Driver>>,
}

/// A connection attempt. Dropping it refuses the connection.
pub(super) struct Incoming {
    endpoint: Arc<Endpoint>,
    attempt: Option<Box<proto::Incoming>>,
    refusal: Option<Refusal>,
    /// The address that the attempt came from.
    pub(super) source: SocketAddr,
    /// Whether the client says that it follows deferrals.
    pub(super) is_agent: bool,
    /// Whether the client has proved that it receives datagrams at `source`.
    pub(super) is_validated: bool,
}

impl Endpoint {
    /// Creates an endpoint on a bound socket.
    pub(super) fn new(
        config: proto::EndpointConfig,
        server: proto::ServerConfig,
        socket: std::net::UdpSocket,
    ) -> io::Result<Arc<Endpoint>> {
        let udp = UdpSocketState::new((&socket).into())?;
        if let Err(error) = udp.set_recv_buffer_size((&socket).into(), RECEIVE_BUFFER) {
            tracing::debug!(%error, "cannot enlarge the QUIC socket's receive buffer");
        }
        let (may_probe_mtu, crypto) = (!udp.may_fragment(), Arc::clone(&server.crypto));
        let table = Table {
            protocol: proto::Endpoint::new(Arc::new(config), Some(Arc::new(server)), may_probe_mtu, None),
            connections: HashMap::new(),
        };
        Ok(Arc::new(Endpoint {
            socket: UdpSocket::from_std(socket)?,
            udp,
            table: Mutex::new(table),
            crypto,
            emptied: Notify::new(),
        }))
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes each datagram to its connection, and each connection attempt to `arrived`. Never returns.
    pub(super) async fn receive(self: &Arc<Self>, arrived: impl Fn(Incoming)) {
        let mut memory = vec![0; BATCH * BUFFER];
        let mut buffers: Vec<_> = memory.chunks_mut(BUFFER).map(IoSliceMut::new).collect();
        let mut metas = vec![RecvMeta::default(); BATCH];
        loop {
            let read = || self.udp.recv((&self.socket).into(), &mut buffers, &mut metas);
            let filled = match self.socket.async_io(Interest::READABLE, read).await {
                Ok(filled) => filled,
                // Anybody can cause this error with an ICMP message, so it must not pause the endpoint.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => continue,
                Err(error) => {
                    tracing::warn!(listener = "quic", %error, "cannot receive a datagram");
                    tokio::time::sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            for (buffer, meta) in buffers.iter().zip(&metas).take(filled) {
                let datagrams = buffer[..meta.len].chunks(meta.stride.max(1));
                datagrams
                    .filter_map(|datagram| self.route(datagram, meta))
                    .for_each(&arrived);
            }
        }
    }

    fn route(self: &Arc<Self>, datagram: &[u8], meta: &RecvMeta) -> Option<Incoming> {
        let ecn = meta.ecn.and_then(|ecn| proto::EcnCodepoint::from_bits(ecn as u8));
        let (now, data, mut reply) = (Instant::now(), BytesMut::from(datagram), Vec::new());
        let mut table = self.table();
        let protocol = &mut table.protocol;
        match protocol.handle(now, meta.addr, meta.dst_ip, ecn, data, &mut reply)? {
            DatagramEvent::ConnectionEvent(handle, event) => table.connections.get(&handle)?.deliver(event),
            DatagramEvent::Response(transmit) => self.reply(&transmit, &reply),
            DatagramEvent::NewConnection(attempt) => {
                return Some(Incoming {
                    endpoint: Arc::clone(self),
                    source: attempt.remote_address(),
                    is_validated: attempt.remote_address_validated(),
                    is_agent: attempt.orig_dst_cid().ends_with(palyra_quic::AGENT_MARK),
                    attempt: Some(Box::new(attempt)),
                    refusal: Refusal::of(datagram),
                });
            }
        }
        None
    }

    /// Returns the most datagrams that [`Endpoint::send`] takes at once.
    pub(super) fn segments(&self) -> usize {
        self.udp.max_gso_segments().min(SEGMENTS)
    }

    /// Sends a connection's datagrams once the socket has room for them.
    pub(super) async fn send(&self, transmit: &Transmit, bytes: &[u8]) {
        let write = || self.write(transmit, bytes);
        // QUIC treats a datagram that could not be sent as lost.
        let _ = self.socket.async_io(Interest::WRITABLE, write).await;
    }

    /// Sends a datagram that belongs to no connection. If the socket is full it is dropped, and the peer asks again.
    fn reply(&self, transmit: &Transmit, bytes: &[u8]) {
        let _ = self.write(transmit, bytes);
    }

    fn write(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()> {
        let datagrams = udp::Transmit {
            destination: transmit.destination,
            ecn: transmit
                .ecn
                .and_then(|ecn| udp::EcnCodepoint::from_bits(ecn as u8)),
            contents: &bytes[..transmit.size],
            segment_size: transmit.segment_size,
            src_ip: transmit.src_ip,
        };
        self.udp.send((&self.socket).into(), &datagrams)
    }

    /// Handles an event from a connection, and returns the event for that connection if there is one.
    pub(super) fn handle_event(
        &self,
        handle: ConnectionHandle,
        event: proto::EndpointEvent,
    ) -> Option<proto::ConnectionEvent> {
        let mut table = self.table();
        if event.is_drained() {
            table.connections.remove(&handle);
            if table.connections.is_empty() {
                self.emptied.notify_waiters();
            }
        }
        table.protocol.handle_event(handle, event)
    }

    /// Stops accepting connections.
    pub(super) fn stop_accepting(&self) {
        self.table().protocol.set_server_config(None);
    }

    /// Closes every connection, and waits until their peers have had time to learn that.
    pub(super) async fn close(&self, code: VarInt, reason: &[u8]) {
        let emptied = self.emptied.notified();
        let open: Vec<_> = self.table().connections.values().cloned().collect();
        for connection in &open {
            connection.close(code, reason);
        }
        if !open.is_empty() {
            emptied.await;
        }
    }
}

impl Incoming {
    /// Starts the handshake. Returns `None` if the attempt is invalid.
    pub(super) fn accept(mut self) -> Option<Connection> {
        let (attempt, mut reply) = (self.attempt.take()?, Vec::new());
        // Hold the lock until the connection is in the table, so that its next datagram finds it.
        let mut table = self.endpoint.table();
        match table.protocol.accept(*attempt, Instant::now(), &mut reply, None) {
            Ok((handle, protocol)) => {
                let driver = Driver::new(protocol);
                table.connections.insert(handle, Arc::clone(&driver));
                Some(driver.start(Arc::clone(&self.endpoint), handle))
            }
            Err(error) => {
                if let Some(transmit) = error.response {
                    self.endpoint.reply(&transmit, &reply);
                }
                None
            }
        }
    }

    /// Refuses the connection, and tells the client why.
    pub(super) fn refuse(mut self, reason: &str) {
        let packet = (self.refusal.as_ref()).and_then(|it| it.packet(&*self.endpoint.crypto, reason));
        if let Some(packet) = packet
            && let Some(attempt) = self.attempt.take()
        {
            let transmit = Transmit {
                destination: self.source,
                ecn: None,
                size: packet.len(),
                segment_size: None,
                src_ip: attempt.local_ip(),
            };
            self.endpoint.table().protocol.ignore(*attempt);
            self.endpoint.reply(&transmit, &packet);
        }
    }

    /// Asks the client to prove its address. Refuses the connection if the client has been asked before.
    pub(super) fn retry(mut self) {
        let Some(attempt) = self.attempt.take() else {
            return;
        };
        let mut reply = Vec::new();
        let retried = self.endpoint.table().protocol.retry(*attempt, &mut reply);
        match retried {
            Ok(transmit) => self.endpoint.reply(&transmit, &reply),
            Err(error) => self.attempt = Some(Box::new(error.into_incoming())),
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if let Some(attempt) = self.attempt.take() {
            let mut reply = Vec::new();
            let transmit = self.endpoint.table().protocol.refuse(*attempt, &mut reply);
            self.endpoint.reply(&transmit, &reply);
        }
    }
}

//! [`Port`]: the local UDP port of a QUIC connection. A node opens one for each connection.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use quinn::{Endpoint, EndpointConfig, TokioRuntime};

use super::socket::Socket;

/// The most connections of one port.
static SHARE: AtomicUsize = AtomicUsize::new(1);
/// The shared ports, each with the one peer that it leads to.
static SHARED: Mutex<Vec<(SocketAddr, Arc<Port>)>> = Mutex::new(Vec::new());

/// Lets up to `connections` connections to one replica share a local port, which takes 2 MB of buffers. This is for
/// load generators: all connections of a port learn together that the replica's port is closed.
#[doc(hidden)]
pub fn share_ports(connections: usize) {
    SHARE.store(connections, Relaxed);
}

/// A UDP socket and the QUIC endpoint on it.
pub(super) struct Port {
    pub(super) endpoint: Endpoint,
    pub(super) socket: Arc<Socket>,
}

impl Port {
    /// Returns a port for a new connection to `peer`.
    pub(super) fn towards(peer: SocketAddr) -> io::Result<Arc<Port>> {
        let share = SHARE.load(Relaxed);
        if share <= 1 {
            return Port::open(peer);
        }
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let has_room =
            |(to, port): &&(SocketAddr, Arc<Port>)| *to == peer && Arc::strong_count(port) <= share;
        if let Some((_, port)) = shared.iter().find(has_room) {
            return Ok(Arc::clone(port));
        }
        let port = Port::open(peer)?;
        port.socket.enlarge();
        shared.push((peer, Arc::clone(&port)));
        Ok(port)
    }

    fn open(peer: SocketAddr) -> io::Result<Arc<Port>> {
        let socket = Socket::towards(peer)?;
        let shared = Arc::clone(&socket);
        let runtime = Arc::new(TokioRuntime);
        let endpoint = Endpoint::new_with_abstract_socket(EndpointConfig::default(), None, shared, runtime)?;
        Ok(Arc::new(Port { endpoint, socket }))
    }
}

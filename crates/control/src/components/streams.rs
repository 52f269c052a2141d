//! [`Streams`]: the tickets that nodes may redeem at this replica, and the counts of relayed bytes.
//!
//! A ticket is random, belongs to one device, can be redeemed once, and is valid only while its [`Ticket`] exists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use palyra_pki::PeerIdentity;
use palyra_state::Id;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use crate::base::sync::Mutex;
use crate::components::connections::ConnectionGuard;

/// A connection that carries the bytes of a stream. Dropping it without `shutdown` must abort the connection.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Pipe for T {}

/// The node or the operator of a stream, with the registration through which a revocation cuts the stream.
#[derive(Debug)]
pub(crate) struct Party {
    pub(crate) peer: PeerIdentity,
    pub(crate) guard: ConnectionGuard,
}

/// The connection of a node that redeemed a ticket, or the reason why the node cannot open the target.
pub(crate) type Arrival = Result<(Box<dyn Pipe>, Party), String>;

/// An operator who waits for a node.
pub(crate) struct Expected {
    device_id: Id,
    pub(crate) stream_id: Id,
    pub(crate) arrive: oneshot::Sender<Arrival>,
}

/// A replica's in-memory state for streams.
#[derive(Default)]
pub(crate) struct Streams {
    tickets: Mutex<BTreeMap<Bytes, Expected>>,
    /// The streams whose end this process will record.
    pub(crate) live: Mutex<BTreeSet<Id>>,
    pub(crate) bytes_to_nodes: AtomicU64,
    pub(crate) bytes_from_nodes: AtomicU64,
}

/// An issued ticket. Dropping it invalidates the ticket, and takes its stream out of [`Streams::live`].
pub(crate) struct Ticket {
    stream_id: Id,
    streams: Arc<Streams>,
    pub(crate) secret: Bytes,
    pub(crate) arrival: oneshot::Receiver<Arrival>,
}

impl Streams {
    pub(crate) fn issue(self: Arc<Self>, device_id: Id, stream_id: Id) -> Ticket {
        let mut secret = vec![0; 32];
        palyra_platform::fill_random(&mut secret);
        let (secret, (arrive, arrival)) = (Bytes::from(secret), oneshot::channel());
        let expected = Expected {
            device_id,
            stream_id,
            arrive,
        };
        self.tickets.lock().insert(secret.clone(), expected);
        self.live.lock().insert(stream_id);
        Ticket {
            stream_id,
            streams: self,
            secret,
            arrival,
        }
    }

    /// Uses up a ticket. An attempt by another device leaves the ticket valid.
    pub(crate) fn redeem(&self, secret: &Bytes, device_id: Id) -> Option<Expected> {
        let mut tickets = self.tickets.lock();
        tickets.get(secret).filter(|it| it.device_id == device_id)?;
        tickets.remove(secret)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.streams.tickets.lock().remove(&self.secret);
        self.streams.live.lock().remove(&self.stream_id);
    }
}

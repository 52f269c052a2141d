//! Runs one QUIC connection: handshake, admission, calls and close.
//!
//! The connection stays in `control`'s registry until after it is closed. Every close carries a reason code, and
//! cancels the connection's running calls.

use std::net::SocketAddr;
use std::sync::Arc;

use palyra_control::{ConnectionGuard, Transport, Unwelcome};
use palyra_pki::PeerIdentity;
use palyra_quic::close::Close;
use rustls_pki_types::CertificateDer;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::admission::{ConnectionPermit, Handshake};
use super::calls::{self, Callee};
use super::driver::Connection;
use super::endpoint::Incoming;
use super::{FIRST_STREAMS, SPARE, Shared};
use crate::handlers::nodeplane::Origin;
use crate::telemetry::quic_meter::Meter;

/// The maximum number of concurrent calls with large messages per connection.
pub(super) const LARGE: usize = 4;
/// How a connection is closed when the listener stops.
const DRAINING: (Close, &str) = (Close::Draining, "the replica is shutting down");

/// A connection that may make calls.
struct Admitted {
    connection: Connection,
    permit: ConnectionPermit,
    guard: ConnectionGuard,
    callee: Arc<Callee>,
}

/// Serves a connection from its first datagram to its end.
pub(super) async fn serve(shared: Arc<Shared>, incoming: Incoming, handshake: Handshake) {
    // Boxed, so that an idle connection does not keep the memory of its handshake.
    let Some(admitted) = Box::pin(open(&shared, incoming, handshake)).await else {
        return;
    };
    let _open = Open::new(&shared.meter);
    let (close, reason) = tokio::select! {
        biased;
        end = admitted.guard.closed() => (Close::of_word(end.as_str()), end.message()),
        () = admitted.permit.replaced() => {
            (Close::Replaced, "a newer connection with the same identity replaced this one")
        }
        () = shared.stop.now.cancelled() => DRAINING,
        ended = take_calls(&shared, &admitted.connection, &admitted.callee) => ended,
    };
    // The select above has dropped all calls, so nothing more is read from this connection.
    admitted.connection.close(close.code(), reason.as_bytes());
}

/// Completes the handshake and admits the connection, or closes it with the reason.
async fn open(shared: &Shared, incoming: Incoming, handshake: Handshake) -> Option<Box<Admitted>> {
    let source = incoming.source;
    let Some(connection) = run_handshake(shared, incoming).await else {
        Meter::count(&shared.meter.refused);
        return None;
    };
    let (peer, leaf) = match identity(&connection) {
        Ok(peer) => peer,
        Err(error) => {
            tracing::debug!(listener = "quic", %source, error, "certificate refused");
            connection.close(Close::Protocol.code(), error.as_bytes());
            return None;
        }
    };
    if let Some(fault) = &handshake.full {
        Meter::count(&shared.meter.refused);
        connection.close(Close::Busy.code(), super::words(fault).as_bytes());
        return None;
    }
    let permit = handshake.done();
    if let Err(error) = Box::pin(shared.door.control.readmit(&peer, &leaf)).await {
        let words = format!("{}: {error}", error.code());
        connection.close(Close::Busy.code(), words.as_bytes());
        return None;
    }
    Meter::count(&shared.meter.accepted);
    admit(shared, connection, source, peer, permit)
}

async fn run_handshake(shared: &Shared, incoming: Incoming) -> Option<Connection> {
    let source = incoming.source;
    let connection = shared.door.in_turn(|| incoming.accept()).await?;
    match tokio::time::timeout(shared.limits.handshake, connection.established()).await {
        Ok(Ok(())) => Some(connection),
        Ok(Err(error)) => {
            tracing::debug!(listener = "quic", %source, %error, "handshake failed");
            None
        }
        Err(_) => {
            tracing::debug!(listener = "quic", %source, "handshake timed out");
            None
        }
    }
}

fn identity(connection: &Connection) -> Result<(PeerIdentity, Vec<u8>), String> {
    let shown = connection.peer_identity();
    let chain = shown.and_then(|shown| shown.downcast::<Vec<CertificateDer<'static>>>().ok());
    let leaf = chain.as_deref().and_then(|chain| chain.first());
    let leaf = leaf.ok_or("no certificate was presented")?;
    Ok((
        PeerIdentity::from_der(leaf).map_err(|error| error.to_string())?,
        leaf.to_vec(),
    ))
}

/// Registers the connection with `control`.
fn admit(
    shared: &Shared,
    connection: Connection,
    source: SocketAddr,
    peer: PeerIdentity,
    mut permit: ConnectionPermit,
) -> Option<Box<Admitted>> {
    let (guard, welcome) = match shared.door.control.accept(&peer, &source.to_string()) {
        Ok(guard) => {
            permit.belongs_to(peer.id.to_string());
            (guard, true)
        }
        Err(unwelcome) => {
            let Unwelcome { error, stays } = *unwelcome;
            tracing::info!(who = %peer.id, %source, %error, "connection will be refused");
            let Some(guard) = stays else {
                let words = format!("{}: {error}; {}", error.code(), error.next());
                connection.close(Close::Busy.code(), words.as_bytes());
                return None;
            };
            (guard, false)
        }
    };
    let callee = Arc::new(Callee {
        plane: shared.plane.clone(),
        from: Origin {
            peer,
            connection: welcome.then(|| guard.id()),
            transport: Transport::Quic,
        },
        replica_id: shared.door.control.replica_id(),
        limits: shared.limits,
        meter: Arc::clone(&shared.meter),
        large: Arc::new(Semaphore::new(LARGE)),
    });
    Some(Box::new(Admitted {
        connection,
        permit,
        guard,
        callee,
    }))
}

/// Serves calls until the peer closes the connection, or until the listener stops and the last call has finished.
async fn take_calls(shared: &Shared, connection: &Connection, callee: &Arc<Callee>) -> (Close, &'static str) {
    let limit = usize::try_from(shared.limits.streams).unwrap_or(usize::MAX);
    let mut tasks = JoinSet::new();
    let mut stopping = false;
    loop {
        if stopping && tasks.is_empty() {
            return DRAINING;
        }
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next(), if !tasks.is_empty() => {
                if let Err(error) = ended && error.is_panic() {
                    tracing::error!(%error, "a call over QUIC has panicked");
                }
            }
            () = shared.stop.gently.cancelled(), if !stopping => stopping = true,
            accepted = connection.accept(), if !stopping => {
                let Ok((send, receive)) = accepted else {
                    return (Close::Done, "");
                };
                // A finished call's stream may count for a moment longer, so raise the limit before it is reached.
                if tasks.len() + 3 >= FIRST_STREAMS as usize {
                    connection.allow_streams(shared.limits.streams.saturating_add(SPARE));
                }
                if tasks.len() >= limit {
                    tasks.spawn(calls::refuse(Arc::clone(callee), send, receive, limit));
                } else {
                    tasks.spawn(calls::serve(Arc::clone(callee), send, receive));
                }
            }
        }
    }
}

/// A guard that counts a connection as open until it is dropped.
struct Open<'a>(&'a Meter);

impl<'a> Open<'a> {
    fn new(meter: &'a Meter) -> Open<'a> {
        Meter::count(&meter.open);
        Open(meter)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, std::sync::atomic::Ordering::Relaxed);
    }
}

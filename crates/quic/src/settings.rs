//! QUIC flow-control windows and timers, shared by client and server.

use std::sync::Arc;
use std::time::Duration;

use quinn::{IdleTimeout, TransportConfig, VarInt};

/// The idle timeout that both sides offer for a node's connection, so that it outlasts a loss of signal. The shorter of
/// the two offers applies.
pub const SESSION_IDLE: Duration = Duration::from_secs(75);
/// The flow-control window of one stream, large enough for a maximum-size frame.
const STREAM_WINDOW: u32 = 640 * 1024;
/// The receive window of a connection: unread bytes across all its streams.
const WINDOW: u32 = 2 * 1024 * 1024;
/// The maximum unacknowledged bytes that a connection buffers for sending.
const SEND_WINDOW: u64 = 2 * 1024 * 1024;
/// The buffer size for handshake bytes that arrive out of order.
const CRYPTO_BUFFER: usize = 16 * 1024;

/// Returns transport settings that allow `streams` concurrent calls from the peer, close the connection after `idle`
/// without traffic, and send a keepalive every `keepalive`.
#[must_use]
pub fn transport(streams: u32, idle: Duration, keepalive: Duration) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(WINDOW))
        .send_window(SEND_WINDOW)
        .crypto_buffer_size(CRYPTO_BUFFER)
        // Disable QUIC datagrams, which are unused.
        .datagram_receive_buffer_size(None)
        .keep_alive_interval(Some(keepalive));
    let idle_ms = u32::try_from(idle.as_millis()).unwrap_or(u32::MAX);
    config.max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(idle_ms))));
    Arc::new(config)
}

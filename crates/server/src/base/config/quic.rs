//! The `[quic]` section.

use serde::Deserialize;

use super::quantity::Count;

/// Limits for QUIC. They are separate from the TCP limits because datagrams are cheap to send and easy to spoof.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct QuicSection {
    /// The maximum number of connections.
    pub(crate) connections: Count<1, 100_000>,
    /// The maximum number of connections per identity. A node uses one, or briefly two while it reconnects.
    pub(crate) per_identity: Count<1, 1_000>,
    /// The maximum number of connections from one source address.
    pub(crate) per_source: Count<1, 100_000>,
    /// The maximum number of concurrent calls per connection.
    pub(crate) streams: Count<4, 1_000>,
    /// With more handshakes than this in progress, clients must first validate their address (QUIC Retry).
    pub(crate) retry_above: Count<0, 10_000>,
}

impl Default for QuicSection {
    fn default() -> QuicSection {
        const DEFAULT: QuicSection = QuicSection {
            connections: Count::of(256),
            per_identity: Count::of(8),
            per_source: Count::of(192),
            streams: Count::of(32),
            retry_above: Count::of(32),
        };
        DEFAULT
    }
}

//! Hands byte streams to the control plane, which authorises and relays them (`proto/stream.proto`).
//!
//! A stream has a connection of its own, so it shares no flow control with a session or with another stream.

use palyra_control::Control;
use tonic::transport::server::Connected as _;

use crate::net::listener::Connection;

/// Serves a connection to the listener for nodes and operators that negotiated the stream protocol.
pub(crate) async fn serve(control: Control, mut connection: Connection) {
    let peer = connection.connect_info();
    if let Some(identity) = peer.identity.clone() {
        connection.read_ahead(palyra_control::limits::STREAM_BUFFER);
        let source = peer.source.to_string();
        control.serve_stream(identity, source, Box::new(connection)).await;
    }
}

/// Opens a stream for the operator `peer` at the address `source`, for use within this process.
pub(crate) async fn open(
    control: &Control,
    peer: &palyra_pki::PeerIdentity,
    source: &str,
    target: palyra_proto::stream::v1::Target,
) -> Result<tokio::io::DuplexStream, palyra_control::Error> {
    control.open_stream(peer, source, target).await
}

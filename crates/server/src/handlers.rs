//! Serves calls over gRPC, QUIC, HTTP and MCP: identifies the caller, and maps wire messages to `palyra-control`.

pub(crate) mod api;
mod devtools;
mod grpc;
mod mcp;
mod nodeplane;
pub(crate) mod ports;
pub(crate) mod quic;

//! Sockets, TLS and connection limits, for incoming and outgoing connections. This layer handles no calls.

pub(crate) mod dial;
pub(crate) mod door;
pub(crate) mod inbound_limit;
pub(crate) mod listener;
pub(crate) mod outbound;
pub(crate) mod public;
pub(crate) mod serve;
pub(crate) mod sockets;
pub(crate) mod streams;
pub(crate) mod tls;

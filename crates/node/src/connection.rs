//! The connection to the control plane: choosing a replica and a transport, and running a session over them.

mod feed;
pub(crate) mod poll;
pub(crate) mod registrar;
pub(crate) mod route;
pub(crate) mod seeds;
pub(crate) mod session;
pub(crate) mod transport;

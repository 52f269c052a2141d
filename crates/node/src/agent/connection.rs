//! The connection to the control plane: choosing a replica and a transport, and running a session over them.

mod feed;
mod line;
pub(crate) mod link;
mod moving;
pub(crate) mod poll;
mod probe;
mod pulse;
pub(crate) mod registrar;
pub(crate) mod route;
mod search;
pub(crate) mod session;
pub(crate) mod transport;

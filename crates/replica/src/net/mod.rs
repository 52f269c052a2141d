//! The peer protocol, independent of its transport: the client (`network`) and the server (`service`).

pub(crate) mod incoming;
mod isolation;
pub(crate) mod links;
pub(crate) mod network;
pub(crate) mod peer;
mod progress;
pub(crate) mod service;

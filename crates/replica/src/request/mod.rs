//! Serves callers' requests: writes and their forwarding to the leader, linearizable reads, and journal feeds.

pub(crate) mod feed;
pub(crate) mod forward_session;
pub(crate) mod forwarder;
pub(crate) mod propose;
pub(crate) mod read;
pub(crate) mod rounds;

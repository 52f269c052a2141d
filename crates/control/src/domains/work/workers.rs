//! Workers: their messages in a node's session, the delivery and renewal of leases, and the operator handlers.
//!
//! The rules are in `palyra_state::workers` and `palyra_state::runs`. A worker is served only in its node's session.
//! Messages for it are derived from the replicated state. A message with a stale fencing token is refused on every
//! replica.

pub(crate) mod admin;
pub(crate) mod browsers;
pub(crate) mod delivery;
mod large_files;
pub(crate) mod leases;
pub(crate) mod logs;
pub(crate) mod monitor;
pub(crate) mod policy;
pub(crate) mod renewals;
pub(crate) mod runs;
mod session;

//! Workers, as the control plane serves them: their side of a node's session, the leases that they are given,
//! renewals, and what operators see and decide of them.
//!
//! What never lives here: the rules (`palyra_state::workers` and `palyra_state::runs`). Invariants: a worker is
//! served on the session of its node, and by nothing else; the state is the outbox; a message that carries a
//! stale fence is refused, wherever it arrives.

pub(crate) mod care;
pub(crate) mod delivery;
pub(crate) mod fleet;
pub(crate) mod leases;
pub(crate) mod logs;
pub(crate) mod policy;
pub(crate) mod renewals;
pub(crate) mod runs;
mod session;

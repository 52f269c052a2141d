//! Protection against faults that Raft does not handle: rolled-back disks, diverged state, staleness and clock jumps.

pub(crate) mod divergence;
pub(crate) mod freshness;
pub(crate) mod log_clock;
pub(crate) mod rollback;

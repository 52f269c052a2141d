//! Drives openraft: its type configuration, the shared `Core`, membership changes, failover and status.

pub(crate) mod core;
pub(crate) mod failover;
pub(crate) mod members;
pub(crate) mod status;
pub(crate) mod types;

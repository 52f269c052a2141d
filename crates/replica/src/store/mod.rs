//! Raft's storage: the log, the state machine, snapshots, views, and their on-disk encoding.

pub(crate) mod codec;
#[cfg(test)]
mod conformance;
pub(crate) mod kept_view;
pub(crate) mod log;
pub(crate) mod log_size;
pub(crate) mod machine;
pub(crate) mod meta;
pub(crate) mod snapshot;
pub(crate) mod snapshot_pin;
pub(crate) mod view;

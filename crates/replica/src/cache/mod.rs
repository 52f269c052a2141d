//! In-memory caches of the state. The state machine updates them, and each can be rebuilt from storage.

pub(crate) mod apply;
pub(crate) mod device_changes;
pub(crate) mod journal_tail;
pub(crate) mod trust;
pub(crate) mod view;

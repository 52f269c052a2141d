//! The work that a replica does beside serving calls: backups, blobs, the search index, its registration, admin
//! recovery, the reset of log time, and the HTTP clients for model providers and receivers.

pub(crate) mod backup;
pub(crate) mod blobs;
pub(crate) mod predecessor;
pub(crate) mod providers;
pub(crate) mod receivers;
pub(crate) mod recover;
pub(crate) mod registration;
pub(crate) mod reset_time;
pub(crate) mod search;
#[cfg(test)]
pub(crate) mod testing;

//! The replica's own files in its data directory: the lock, keys, certificates and the record of the last shutdown.

pub(crate) mod damage;
pub(crate) mod expired_ca;
pub(crate) mod files;
pub(crate) mod kek;
pub(crate) mod key_store;
pub(crate) mod time_confirmation;
pub(crate) mod watermark;

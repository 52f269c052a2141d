//! The lowest layer: configuration, logging, fatal errors, and conversions to wire messages.

pub(crate) mod config;
pub(crate) mod convert;
pub(crate) mod exit;
pub(crate) mod logging;
pub(crate) mod open_files;
pub(crate) mod status;

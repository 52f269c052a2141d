//! [`Process`]: the diagnostics that the server process provides to the control plane.

use std::time::Duration;

use palyra_proto::debug::v1::Vitals;

/// The process that a replica runs in. No method waits for a disk or a quorum.
pub trait Process: Send + Sync {
    /// Returns the process's current health figures.
    fn vitals(&self) -> Vitals;
    /// Returns the text of the `/metrics` page.
    fn metrics(&self) -> String;
    /// Returns the recent log lines, without secrets.
    fn log(&self) -> String;
    /// Returns the process's settings, without secrets.
    fn settings(&self) -> String;
    /// Overrides the configured log level for `ttl`. An empty level ends the override. The error says why it failed.
    fn set_log_level(&self, level: &str, ttl: Duration) -> Result<(), String>;
}

/// A reference to the server process. It is weak because the process owns the control plane.
pub(crate) type ProcessRef = std::sync::OnceLock<std::sync::Weak<dyn Process>>;

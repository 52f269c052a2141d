//! What the control plane asks of the process around it.

use std::time::Duration;

use palyra_proto::debug::v1::Vitals;

/// The process that a replica runs in. No method waits for a disk or a quorum.
pub trait Process: Send + Sync {
    /// Its vital signs now.
    fn vitals(&self) -> Vitals;
    /// Its page `/metrics`.
    fn metrics(&self) -> String;
    /// Its recent log lines, without secrets.
    fn log(&self) -> String;
    /// Its settings, without secrets.
    fn settings(&self) -> String;
    /// Overrides the configured log level for `ttl`. An empty level ends the override.
    ///
    /// # Errors
    /// Why the level was not changed.
    fn set_log_level(&self, level: &str, ttl: Duration) -> Result<(), String>;
}

/// Weak, because the process holds the control plane.
pub(crate) type Slot = std::sync::OnceLock<std::sync::Weak<dyn Process>>;

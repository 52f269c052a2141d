//! The agent's configuration: its options and role, the unit that may hold them, and the handle for reloads.

pub(crate) mod lost_after;
pub(crate) mod options;
pub(crate) mod reload;
pub(crate) mod role;
pub(crate) mod run;
#[cfg(target_os = "linux")]
pub(crate) mod systemd;
pub(crate) mod transport;

//! Reserved names of bundles, capabilities and principals.

/// The bundle that contains the agent. Only admins push it, because every machine would run it.
pub const AGENT: &str = "palyra-agent";
/// The capability that installs a bundle.
pub const INSTALL: &str = "bundle.install";
/// The capability that installs the bundle [`AGENT`].
pub const UPGRADE: &str = "agent.upgrade";

/// The principal of a budget that gives each operator an allowance of their own.
pub const EACH: &str = "*";

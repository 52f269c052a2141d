//! Reserved names of bundles, capabilities and principals.

/// The bundle that contains the agent. Only admins push it, because every machine would run it.
pub const AGENT: &str = "palyra-agent";
/// The capability that installs a bundle.
pub const INSTALL: &str = "bundle.install";
/// The capability that goes back to the kept version of a bundle.
pub const ROLLBACK: &str = "bundle.rollback";
/// The capability that removes a bundle.
pub const UNINSTALL: &str = "bundle.remove";
/// The capability that writes a file.
pub const FILE_PUT: &str = "file.put";
/// The capability that sends a file.
pub const FILE_GET: &str = "file.get";
/// The capability that installs the bundle [`AGENT`].
pub const UPGRADE: &str = "agent.upgrade";
/// The capabilities that change a machine's bundles. Their results say whether anything changed.
pub const BUNDLE_CAPABILITIES: [&str; 4] = [INSTALL, ROLLBACK, UNINSTALL, UPGRADE];

/// The principal of a budget that gives each operator an allowance of their own.
pub const EACH: &str = "*";

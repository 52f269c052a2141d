//! Reserved names of bundles, capabilities and principals.

/// The bundle that contains the agent. Only admins push it, because every machine would run it.
pub const AGENT: &str = "palyra-agent";
/// The bundle that replaces a machine's list of trusted keys.
pub const KEYS: &str = "palyra-trusted-keys";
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
/// The standard capability that shows the state of a systemd unit.
pub const SERVICE_STATUS: &str = "service.status";
/// The standard capability that stops a systemd unit.
pub const SERVICE_STOP: &str = "service.stop";
/// The standard capabilities that change the state of a systemd unit.
pub const SERVICE_CHANGES: [&str; 3] = ["service.start", "service.restart", SERVICE_STOP];
/// The standard capability that installs updates.
pub const PACKAGES_UPGRADE: &str = "packages.upgrade";
/// The standard capability that reboots the machine.
pub const MACHINE_REBOOT: &str = "machine.reboot";
/// The standard capability that installs an image of the operating system.
pub const OS_UPGRADE: &str = "os.upgrade";
/// The standard capability that reads the log of a systemd unit.
pub const LOGS_READ: &str = "logs.read";
/// The standard capability that lists the installed packages. A machine that offers it reports its inventory.
pub const PACKAGES_LIST: &str = "packages.list";
/// The first line of a result of [`LOGS_READ`] for a unit that a bundle has opened, and that the machine's owner does
/// not list. Replicas recognise stored results by it, so it must never change.
pub const RESTRICTED_LOG: &str = "-- this log is for operators and admins only --";
/// The built-in and standard capabilities that only read, and so cannot cut a machine off.
pub const QUERIES: [&str; 9] = [
    "echo",
    "system.health",
    "system.identity",
    FILE_GET,
    LOGS_READ,
    SERVICE_STATUS,
    PACKAGES_LIST,
    "packages.version",
    "packages.updates",
];
/// The capabilities whose jobs cannot undo each other, whatever their inputs are.
pub const UNORDERED: [&str; 5] = [
    FILE_GET,
    LOGS_READ,
    SERVICE_STATUS,
    "packages.version",
    PACKAGES_UPGRADE,
];

/// The capabilities that change the same kind of thing as this one: files, bundles or units. Empty for any other.
#[must_use]
pub fn family(capability: &str) -> &'static [&'static str] {
    let all: [&[&str]; 3] = [&[FILE_PUT], &BUNDLE_CAPABILITIES, &SERVICE_CHANGES];
    all.into_iter()
        .find(|family| family.contains(&capability))
        .unwrap_or_default()
}

/// The principal of a budget that gives each operator an allowance of their own.
pub const EACH: &str = "*";

/// The port that `palyra ssh` uses.
pub const SSH_PORT: &str = "ssh";
/// In the approval policy, the word for every port.
pub const ALL_PORTS: &str = "all";
/// In the approval policy, the word for no port.
pub const NO_PORTS: &str = "off";
/// The rule of [`is_port`], for errors.
pub const PORT_RULE: &str =
    "a port's name starts with a letter, has up to 30 of a-z 0-9 _ -, and is not all, off or none";

/// Whether this is a valid name for a port of a node.
#[must_use]
pub fn is_port(name: &str) -> bool {
    name.len() <= crate::limits::PORT_NAME
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
        && ![ALL_PORTS, NO_PORTS, "none"].contains(&name)
}

//! The names of facts, which describe a node's machine, and the digest by which an agent and a replica compare them.
//!
//! Invariant: the name of a fact always means the fact, never a label.

use std::collections::BTreeMap;

use crate::ids::Digest;

/// The start of a fact's name in a selector, as in `fact.os=debian`.
pub const PREFIX: &str = "fact.";

/// The fact that lists the machine's IP addresses, separated by spaces.
pub const ADDRESS: &str = "address";

/// The fact that lists the node's MCP servers that keep failing. It is absent if there are none.
pub const MCP_FAILING: &str = "mcp_failing";

/// The fact that lists the capabilities and bundles that the node cannot offer, each with the cause. It is absent if
/// there are none.
pub const UNAVAILABLE: &str = "unavailable";

/// The fact that lists the names of the node's ports, separated by spaces. Selectors cannot use it.
pub const PORTS: &str = "ports";

/// The start of the name of a fact that holds the version of an installed bundle: `bundle.NAME`. These facts have
/// limits of their own, and an agent reports a change of them at once.
pub const BUNDLE: &str = "bundle.";

/// The start of the name of a fact that describes a bundle's configuration and its other versions: `state.NAME`.
/// Selectors cannot use it.
pub const STATE: &str = "state.";

/// The start of the name of a fact that holds the [`Health`] of a check: `check.NAME`.
pub const CHECK: &str = "check.";
/// The start of the name of a fact that says why a check is not `ok`: `cause.NAME`. Selectors cannot use it.
pub const CAUSE: &str = "cause.";

/// The check that an agent adds while it fails to save or restore the data of a bundle.
pub const SAVED_DATA_CHECK: &str = "saved-data";

/// How many excerpts of logs a node may send in a row, for checks and bundles that have begun to fail.
pub const EXCERPTS_OF_NODE: usize = 8;
/// How many of those are reserved for bundles, so that a flapping check cannot take the log from a dying application.
pub const EXCERPTS_RESERVED: usize = 2;
/// The time after which a node may send one more excerpt.
pub const EXCERPT_INTERVAL: u64 = crate::limits::HOUR;

/// Whether a node may send an excerpt for this fact. Each excerpt adds [`EXCERPT_INTERVAL`] to `debt_ms`, which the
/// passing time reduces.
#[must_use]
pub fn may_send_excerpt(fact: &str, debt_ms: u64) -> bool {
    let reserved = if fact.starts_with(STATE) {
        0
    } else {
        EXCERPTS_RESERVED
    };
    debt_ms.div_ceil(EXCERPT_INTERVAL) < (EXCERPTS_OF_NODE - reserved) as u64
}

/// The fact with the digest of the machine's [inventory](crate::inventory), or else with why it could not be read. It
/// is absent unless the owner offers `packages.list`.
pub const INVENTORY: &str = "inventory";
/// The fact that lists the machine's MAC addresses, separated by spaces.
pub const MAC: &str = "mac";

/// The fact with the booted slot of a machine that has RAUC.
pub const OS_SLOT: &str = "os_slot";
/// The fact with the version of the image in that slot.
pub const OS_IMAGE: &str = "os_image";

/// The fact with the audience in the owner's list of trusted keys.
pub const AUDIENCE: &str = "audience";
/// The fact that lists the units which the owner has opened to a standard capability.
pub const UNITS: &str = "units";
/// The fact that lists the directories which the owner has opened for copies.
pub const DIRECTORIES: &str = "directories";
/// The fact that describes the entries of the owner's list of trusted keys.
pub const SIGNERS: &str = "signers";
/// The facts about the owner's choices. They do not count towards `limits::FACTS_BYTES`.
pub const CHOICES: [&str; 4] = [AUDIENCE, DIRECTORIES, SIGNERS, UNITS];
/// The size of each of [`CHOICES`] in bytes, which is enough for about eight signers.
pub const CHOICE_MAX: usize = 1024;

/// The facts that only clusters from feature level 7 store. Earlier releases took `fact.NAME` with these names for a
/// label, so on a node with such a label, a selector still means the label.
pub const ADDED_NAMES: [&str; 10] = [
    AUDIENCE,
    DIRECTORIES,
    "disk_size",
    INVENTORY,
    MAC,
    OS_IMAGE,
    OS_SLOT,
    "serial",
    SIGNERS,
    UNITS,
];

/// The fact among [`ADDED_NAMES`] that a name in a selector means, without [`PREFIX`].
#[must_use]
pub fn added(key: &str) -> Option<&str> {
    key.strip_prefix(PREFIX).filter(|name| ADDED_NAMES.contains(name))
}

/// The name of the check that a fact is about. These facts have limits of their own.
#[must_use]
pub fn check_of(fact: &str) -> Option<&str> {
    fact.strip_prefix(CHECK).or_else(|| fact.strip_prefix(CAUSE))
}

/// Whether only clusters from feature level 6 store this fact. A report carries such facts apart from the others.
#[must_use]
pub fn is_optional(fact: &str) -> bool {
    check_of(fact).is_some() || fact.starts_with(STATE)
}

/// The state of a health check, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The program exited with 0.
    Ok,
    /// The program exited with 1.
    Warning,
    /// The program could not run, took too long, or had another exit code.
    Unknown,
    /// The program exited with 2.
    Critical,
}

impl Health {
    /// All states, in the order of their exit codes in Nagios plugins.
    pub const ALL: [Health; 4] = [Health::Ok, Health::Warning, Health::Critical, Health::Unknown];

    /// The state that a program's exit code stands for.
    #[must_use]
    pub fn of_exit_code(code: i32) -> Health {
        Health::ALL[usize::try_from(code).map_or(3, |code| code.min(3))]
    }

    /// The value of the fact.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        ["ok", "warning", "unknown", "critical"][self as usize]
    }

    /// Reads the value of a fact.
    #[must_use]
    pub fn parse(text: &str) -> Option<Health> {
        Health::ALL.into_iter().find(|it| it.as_str() == text)
    }
}

/// The name of the fact that holds the installed version of the bundle `name`.
#[must_use]
pub fn bundle(name: &str) -> String {
    format!("{BUNDLE}{name}")
}

/// The fact that a name in a selector means, without [`PREFIX`]. `None` if there is no such fact.
#[must_use]
pub fn named(key: &str) -> Option<&str> {
    (key.strip_prefix(PREFIX))
        .filter(|name| NAMES.contains(name) || name.starts_with(BUNDLE) || name.starts_with(CHECK))
}

/// The facts that selectors can use, without [`PREFIX`].
pub const NAMES: [&str; 16] = [
    ADDRESS,
    "agent_version",
    "arch",
    "cpu_model",
    "cpus",
    "hostname",
    "kernel",
    MCP_FAILING,
    "memory",
    "os",
    "os_name",
    "os_release",
    "product",
    UNAVAILABLE,
    "vendor",
    "virtualization",
];

/// The size of a set of facts in bytes, which `limits::FACTS_BYTES` bounds.
#[must_use]
pub fn size(facts: &BTreeMap<String, String>) -> usize {
    facts.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// The SHA-256 of one line `name=value` for each fact, in the order of the names.
#[must_use]
pub fn digest(facts: &BTreeMap<String, String>) -> Digest {
    let lines = facts.iter().flat_map(|(name, value)| [name, "=", value, "\n"]);
    Digest::of(lines.collect::<String>().as_bytes())
}

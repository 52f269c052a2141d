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

/// The start of the name of a fact that holds the version of an installed bundle: `bundle.NAME`. These facts have
/// limits of their own, and an agent reports a change of them at once.
pub const BUNDLE: &str = "bundle.";

/// The name of the fact that holds the installed version of the bundle `name`.
#[must_use]
pub fn bundle(name: &str) -> String {
    format!("{BUNDLE}{name}")
}

/// The fact that a name in a selector means, without [`PREFIX`]. `None` if there is no such fact.
#[must_use]
pub fn named(key: &str) -> Option<&str> {
    (key.strip_prefix(PREFIX)).filter(|name| NAMES.contains(name) || name.starts_with(BUNDLE))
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

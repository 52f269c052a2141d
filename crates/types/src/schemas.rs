//! The digest with which an agent and a replica compare the input schemas of a node's capabilities.

use std::collections::BTreeMap;

use crate::Digest;

/// The digest under which a schema is stored. Empty text stands for a schema that is not stored, and has the digest
/// [`Digest::ZERO`].
#[must_use]
pub fn address(text: &str) -> Digest {
    if text.is_empty() {
        return Digest::ZERO;
    }
    Digest::of(text.as_bytes())
}

/// The SHA-256 of one line `capability=address` for each schema, in the order of the names.
#[must_use]
pub fn digest(addresses: &BTreeMap<String, Digest>) -> Digest {
    let mut lines = String::new();
    for (name, address) in addresses {
        lines.extend([name, "=", &address.to_string(), "\n"]);
    }
    Digest::of(lines.as_bytes())
}

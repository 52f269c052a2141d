//! Checks that nodes which can only use the public address survive the loss of a replica.

use super::Severity::Warning;
use super::{Facts, Findings};

/// Warns about each replica without a public address, if another replica has one.
pub(super) fn check(facts: &Facts, found: &mut Findings) {
    let replicas = &facts.status.replicas;
    let Some(other) = replicas.iter().find(|replica| !replica.public_addr.is_empty()) else {
        return;
    };
    for replica in facts.reachable().filter(|replica| replica.public_addr.is_empty()) {
        let evidence = format!("advertises no public address, but {} does", other.name);
        let fix = "set listen.public or advertise.public in its palyrad.toml, and restart it";
        found.add(Warning, &replica.name, evidence, fix);
    }
}

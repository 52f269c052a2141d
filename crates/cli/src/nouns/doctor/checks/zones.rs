//! The check of availability zones and standbys.

use palyra_proto::cluster::v1::ZoneStatus;

use super::{Facts, Findings, Info, Warning};

pub(super) fn check(facts: &Facts, found: &mut Findings) -> Option<String> {
    let status = &facts.status;
    let is_standby = |name: &String| {
        status
            .replicas
            .iter()
            .any(|replica| replica.name == *name && replica.kind == "standby")
    };
    for zone in status.zones.iter().filter(|zone| !zone.tolerated) {
        // With two sites, a standby is the best that can be done.
        if zone.survivors.iter().any(is_standby) {
            found.add(
                Info,
                "",
                zone.summary(),
                "for automatic failover, spread the voters over three zones",
            );
        } else {
            let fix = "spread healthy voters over three zones, or add a standby: docs/guides/zones.md";
            found.add(Warning, "", zone.summary(), fix);
        }
    }
    for standby in status
        .replicas
        .iter()
        .filter(|replica| replica.unaware_nodes() > 0)
    {
        let fix = "a node learns the address when it is online: palyra node ls";
        found.add(Warning, "", standby.purpose().unwrap_or_default(), fix);
    }
    if status.zones.is_empty() {
        return Some("no zones are set, so the loss of a site is not judged".to_owned());
    }
    Some(
        status
            .zones
            .iter()
            .map(ZoneStatus::summary)
            .collect::<Vec<_>>()
            .join("; "),
    )
}

//! Quorum arithmetic for error messages and advice.

use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};

/// Whether a replica is reachable and has had recent contact with a quorum.
pub(super) fn takes_part(replica: &ReplicaStatus) -> bool {
    replica.reachable && replica.contact_age_ms <= replica.max_staleness_ms
}

/// Whether a replica reports a reason why it could not start again.
pub(crate) fn could_not_restart(replica: &ReplicaStatus) -> bool {
    let mut conditions = replica.conditions.iter().map(String::as_str);
    conditions.any(|condition| {
        matches!(
            condition,
            "DatabaseDamaged" | "KeyUnavailable" | "CannotRestart" | "ClockWrong"
        )
    })
}

/// Whether a replica with these conditions is receiving the entries or the snapshot that it lacks.
pub(crate) fn is_catching_up(conditions: &[String]) -> bool {
    conditions.iter().any(|name| name == "CatchingUp")
}

/// The number of voters that are reachable and in contact with a quorum.
pub(super) fn present(status: &StatusResponse) -> u32 {
    let counts = |replica: &ReplicaStatus| u32::from(replica.status == "voter" && takes_part(replica));
    status.replicas.iter().map(counts).sum()
}

/// The smallest majority of `voters`.
pub(super) fn majority(voters: u32) -> u32 {
    voters / 2 + 1
}

/// A warning that an even number of voters adds no fault tolerance. Empty for an odd number.
pub(super) fn advice(voters: u32) -> String {
    if voters == 0 || !voters.is_multiple_of(2) {
        return String::new();
    }
    let (fewer, more, tolerated) = (voters - 1, voters + 1, voters / 2);
    format!("{voters} voters tolerate no more failures than {fewer}; {more} would tolerate {tolerated}")
}

/// The status of a healthy test cluster whose replicas have the given feature levels. The first replica is the leader.
#[cfg(test)]
pub(super) fn example(levels: &[u32]) -> StatusResponse {
    let replica = |(id, level): (u64, &u32)| ReplicaStatus {
        id,
        name: format!("r{id}"),
        status: "voter".to_owned(),
        reachable: true,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: *level,
        ..ReplicaStatus::default()
    };
    StatusResponse {
        leader_id: 1,
        voters: u32::try_from(levels.len()).unwrap(),
        feature_level: levels.iter().copied().min().unwrap(),
        replicas: (1..).zip(levels).map(replica).collect(),
        ..StatusResponse::default()
    }
}

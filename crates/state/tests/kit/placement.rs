//! Test helpers for the kinds of replicas and for drills.

use palyra_state::Command;
use palyra_state::cluster::{
    self, BeginDrill, RecordDrill, ReplaceVoter, ReplicaKind, ReplicaSettings, SetReplica,
};

use super::World;

pub const COMMANDS: [&str; 4] = [
    "cluster.set_replica",
    "cluster.replace_voter",
    "cluster.begin_drill",
    "cluster.record_drill",
];

pub fn set_kind(replica_id: u64, kind: ReplicaKind) -> SetReplica {
    let settings = ReplicaSettings {
        zone: Some("a".to_owned()),
        kind: Some(kind as i32),
        prefers_leader: Some(false),
    };
    SetReplica { replica_id, settings }
}

pub fn drill(replica_ids: &[u64]) -> BeginDrill {
    BeginDrill {
        replica_ids: replica_ids.to_vec(),
        duration: 60_000,
    }
}

pub fn test_write(world: &World, sequence: u32) -> RecordDrill {
    RecordDrill {
        index: cluster::drill(&world.state).map_or(1, |drill| drill.index),
        sequence,
        result: "fine".to_owned(),
    }
}

/// A command in which replica 2 is the spare, or is cut off.
pub fn command(world: &World, name: &str) -> Command {
    match name {
        "cluster.set_replica" => set_kind(2, ReplicaKind::Spare).into(),
        "cluster.replace_voter" => ReplaceVoter { voter: 1, spare: 2 }.into(),
        "cluster.begin_drill" => drill(&[2]).into(),
        "cluster.record_drill" => test_write(world, 1).into(),
        _ => panic!("no such command: {name}"),
    }
}

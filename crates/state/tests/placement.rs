//! Tests of the kinds of replicas and of drills.

use palyra_state::Actor;
use palyra_state::cluster::{
    self, AdmitReplica, RemoveReplica, ReplaceVoter, ReplicaKind, ReplicaStatus, SetReplicaStatus,
};

use crate::kit::placement::{drill, set_kind, test_write};
use crate::kit::{World, certificate, commands, operator, replica};

pub(crate) fn set_status(world: &mut World, replica_id: u64, status: ReplicaStatus) {
    let status = status as i32;
    world.accept(Actor::System, SetReplicaStatus { replica_id, status });
}

/// A cluster with the voter 1 and the spare 2.
pub(crate) fn with_spare() -> World {
    let mut world = World::born();
    let mut mint = commands::mint_token(&mut world, "token", "r2");
    mint.settings = Some(set_kind(2, ReplicaKind::Spare).settings);
    world.refuse("E0115", operator("root"), mint.clone());
    world.raise_level(7);
    world.accept(operator("root"), mint);
    let allocate = commands::allocate(&mut world, "token", "r2");
    world.accept(replica(1), allocate);
    let admit = AdmitReplica {
        replica_id: 2,
        authority_cert_der: "authority of r2".into(),
        certificate: certificate("r2"),
        root: 0,
    };
    world.accept(replica(1), admit);
    set_status(&mut world, 2, ReplicaStatus::Learner);
    world
}

#[test]
fn neither_side_of_a_replacement_can_be_changed_until_the_vote_has_moved() {
    let mut world = with_spare();
    world.refuse("E0111", operator("root"), set_kind(1, ReplicaKind::Standby));
    world.accept(Actor::System, ReplaceVoter { voter: 1, spare: 2 });
    world.refuse("E0118", operator("root"), set_kind(2, ReplicaKind::Standby));
    world.refuse("E0118", operator("root"), RemoveReplica { replica_id: 2 });
    assert!(cluster::replica(&world.state, 1).unwrap().serves_clients());

    set_status(&mut world, 2, ReplicaStatus::Voter);
    set_status(&mut world, 1, ReplicaStatus::Learner);
    let former = cluster::replica(&world.state, 1).unwrap();
    assert!(former.is_passive() && former.replaced_by().is_none());
    assert_ne!(former.placement.unwrap().served_until, 0);
    world.accept(operator("root"), set_kind(1, ReplicaKind::Standby));
    assert!(
        world
            .run(Actor::System, ReplaceVoter { voter: 2, spare: 1 })
            .reply
            .is_err()
    );
    assert!(
        world
            .accept(operator("root"), set_kind(1, ReplicaKind::Standby))
            .rows
            .is_empty()
    );
}

#[test]
fn drill_leaves_a_majority_runs_alone_and_counts_missing_writes() {
    let mut world = with_spare();
    world.refuse("E0120", operator("root"), drill(&[1]));
    world.accept(operator("root"), drill(&[2]));
    world.refuse("E0119", operator("root"), drill(&[2]));
    for (sequence, lost) in [(1, 0), (2, 0), (2, 0), (1, 0), (5, 2), (6, 2)] {
        world.accept(operator("root"), test_write(&world, sequence));
        assert_eq!(cluster::drill(&world.state).unwrap().lost_writes, lost);
    }
    world.advance(63_000);
    world.accept(operator("root"), drill(&[2]));
}

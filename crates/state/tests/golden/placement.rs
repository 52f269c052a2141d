//! Golden samples of the settings of replicas, of drills, and of a schedule with an archive.

use palyra_state::backup::Schedule;
use palyra_state::cluster::{Drill, JoinToken, MintJoinToken, Placement, Replica, ReplicaKind};

use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, placement};

pub(super) fn samples(all: &mut Samples) {
    let replica = Replica {
        placement: Some(Placement {
            zone: "a".to_owned(),
            kind: ReplicaKind::Spare as i32,
            prefers_leader: true,
            replaced_by: 4,
            served_until: 5,
            announced_at: 6,
        }),
        ..Replica::default()
    };
    add(all, "record.replica.placement", &replica);
    let settings = Some(placement::set_kind(1, ReplicaKind::Standby).settings);
    let token = JoinToken {
        settings: settings.clone(),
        ..JoinToken::default()
    };
    add(all, "record.join_token.settings", &token);
    let mint = MintJoinToken {
        settings,
        ..MintJoinToken::default()
    };
    add(all, "mint_join_token.settings", &mint);
    let drill = Drill {
        index: 1,
        replica_ids: vec![2],
        begun_at: 3,
        duration: 4,
        sequence: 5,
        lost_writes: 6,
    };
    add(all, "record.drill", &drill);
    let schedule = Schedule {
        log: true,
        blobs: true,
        ..Schedule::default()
    };
    add(all, "backup_schedule.archive", &schedule);
    for name in placement::COMMANDS {
        add_command(all, placement::command(&World::new(), name));
    }
}

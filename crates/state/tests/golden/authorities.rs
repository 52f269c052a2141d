//! Golden samples of the CA commands.

use super::*;

pub(super) fn commands(world: &mut World) -> Vec<Command> {
    let device = world.id("n1");
    vec![
        ca::BeginRoot {
            reason: text("due"),
            ..commands::begin_root("2")
        }
        .into(),
        ca::AdvanceRoot {
            from: ca::Phase::Issue as i32,
            force: true,
            reason: text("lost"),
        }
        .into(),
        ca::RevertRoot {
            from: ca::Phase::Distribute as i32,
            reason: text("not yet"),
        }
        .into(),
        commands::certify(2, 1, 2).into(),
        commands::rotate_authority(2, 2, 1).into(),
        ca::AskRotation {
            replica_id: 2,
            reason: text("lost"),
        }
        .into(),
        ca::RetireAuthority {
            replica_id: 2,
            number: 1,
        }
        .into(),
        ca::Acknowledge {
            generation: 2,
            devices: vec![device],
            operators: vec![text("alice")],
        }
        .into(),
        ca::ReplicaReady {
            replica_id: 2,
            step: 3,
        }
        .into(),
        ca::PublishCrl {
            crl: ca::Crl {
                left_out: 2,
                ..commands::crl(2, 1, 7, kit::T0).crl
            },
        }
        .into(),
    ]
}

//! Test helpers for backup commands and restores.

use palyra_state::backup::{self, Backup, Export, Open, Readmit, Record, Restore, Schedule, SetSchedule};
use palyra_state::identity::{CertificateKind, NewCertificate};
use palyra_state::{Actor, Command, Position, cluster, invariants};

use super::{World, certificate, commands, id_at, operator};

pub const COMMANDS: [&str; 4] = [
    "backup.set_schedule",
    "backup.export",
    "backup.record",
    "backup.readmit",
];

/// Restores the world's state. The new admin is named `restored`, with a numeric suffix after the first restore.
pub fn restore(world: &mut World, readmits: bool) {
    restore_with(world, readmits, false);
}

pub fn restore_held(world: &mut World) {
    restore_with(world, true, true);
}

fn restore_with(world: &mut World, readmits: bool, holds: bool) {
    let authority = cluster::cluster(&world.state).unwrap().next_replica_id;
    let admin =
        backup::restoration(&world.state).map_or("restored".to_owned(), |_| format!("restored-{authority}"));
    let issued = |name: &str| NewCertificate {
        authority,
        not_after: world.at + 86_400_000,
        ..certificate(name)
    };
    let restore = Restore {
        cluster_id: id_at(world.at, 1 << 50),
        source: "backup".to_owned(),
        backup: stored(world.index, 0).backup,
        replica_name: "r1".to_owned(),
        addresses: commands::addresses("r1"),
        authority_cert_der: "authority after a restore".into(),
        replica_certificate: issued(&format!("{admin} replica")),
        operator_name: admin.clone(),
        operator_certificate: issued(&admin),
        correction: None,
        extended_roots: Vec::new(),
        readmits,
        holds,
    };
    let last = Position {
        term: 1,
        index: world.index,
    };
    let (at, applied) = backup::restore(&world.state, last, world.at, &restore).unwrap();
    world.state.absorb(&applied.writes);
    world.index = at.index;
    if world.checked {
        let found = invariants::check(&world.state);
        assert!(found.is_empty(), "the restore broke {found:#?}");
    }
}

pub fn restore_and_go_on(world: &mut World) {
    restore(world, true);
    for name in COMMANDS {
        let actor = if name == "backup.readmit" {
            Actor::System
        } else {
            operator("restored")
        };
        let command = command(world, name, "n0");
        world.run(actor, command);
    }
}

pub fn schedule() -> Schedule {
    Schedule {
        every: 3_600_000,
        target: "s3://bucket/prefix".to_owned(),
        keep: 3,
        trial_every: 86_400_000,
        s3_endpoint: "https://store.example".to_owned(),
        s3_region: "north".to_owned(),
        s3_access_key: "key".to_owned(),
        s3_secret_sealed: "sealed".into(),
        ..Schedule::default()
    }
}

pub fn stored(index: u64, revision: u64) -> Record {
    let backup = Backup {
        index,
        taken_at: 2,
        location: "/backups/one".to_owned(),
        size: 3,
    };
    Record {
        backup: Some(backup),
        tried: true,
        revision,
        ..Record::default()
    }
}

/// Builds the command that readmits the device's certificate `name`.
pub fn readmit(world: &mut World, device: &str, name: &str) -> Readmit {
    Readmit {
        kind: CertificateKind::Node.into(),
        subject: world.id(device).to_string(),
        certificate: certificate(name),
        is_issuer_known: true,
    }
}

pub fn command(world: &mut World, name: &str, device: &str) -> Command {
    match name {
        "backup.set_schedule" => SetSchedule {
            schedule: Some(schedule()),
        }
        .into(),
        "backup.export" => Export {}.into(),
        "backup.record" => stored(1, 4).into(),
        "backup.readmit" => readmit(world, device, "lost").into(),
        "backup.open" => Open {
            reason: "checked".to_owned(),
        }
        .into(),
        _ => panic!("no such command: {name}"),
    }
}

//! Golden samples of backups.

use std::collections::BTreeMap;

use palyra_state::backup::{Backups, Hold, Issuer, Record, Restoration, Schedule, Step};
use palyra_state::{Actor, Envelope};

use super::records::{add, id, text};
use crate::kit::{World, backup, fingerprint};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let known = Backups {
        schedule: Some(backup::schedule()),
        revision: 1,
        scheduled_at: 2,
        failure: text("full"),
        newest: backup::stored(3, 0).backup,
        tried_at: 4,
        exported_at: 5,
        ..Backups::default()
    };
    add(all, "backups", &known);
    let schedule = Schedule {
        s3_token_sealed: "token".into(),
        s3_virtual_host: true,
        s3_ca: text("pem"),
        ..backup::schedule()
    };
    let known = Backups {
        schedule: Some(schedule),
        failed_step: Step::Trial.into(),
        unexported_since: 6,
        ..known
    };
    add(all, "backups.level_5", &known);
    let retry = Record {
        failed_step: Step::Prune.into(),
        is_retry: true,
        ..backup::stored(1, 4)
    };
    add(all, "backups.retry", &retry);
    restorations(all);
    for name in backup::COMMANDS.into_iter().chain(["backup.open"]) {
        let command = backup::command(&mut World::new(), name, "n1");
        all.insert(
            format!("command.{name}"),
            Envelope::new(id(9), Actor::System, command).encode(),
        );
    }
}

fn restorations(all: &mut BTreeMap<String, Vec<u8>>) {
    add(
        all,
        "restoration",
        &Restoration {
            cluster_id: id(1),
            at: 2,
            first_replica: 3,
            readmits_until: 4,
            index: 5,
            root: 6,
            issuers: vec![Issuer {
                replica_id: 7,
                number: 8,
            }],
            admins: vec![text("restored")],
            revoked: vec![fingerprint("lost")],
            ..Restoration::default()
        },
    );
    let lost = Restoration {
        last_index: 4,
        ..Restoration::default()
    };
    add(all, "restoration.last_index", &lost);
    let held = Restoration {
        hold: Some(Hold {
            admin: text("restored"),
            former_cluster_id: id(1),
            last_index: 2,
        }),
        opened_at: 3,
        ..Restoration::default()
    };
    add(all, "restoration.hold", &held);
}

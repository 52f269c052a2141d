//! Test kit for saved data. The deployment `shop` saves the data of the bundle `shop`.

use palyra_state::blobs::{CommitBlob, Holder};
use palyra_state::saved_data::{
    self, ConfirmRestore, RemoveCopies, RequestRestore, Restore, Saved, SavedCopy, Schedule, SetSchedule,
};
use palyra_state::{Command, Feature, Id, cluster};

use super::Extra;
use super::blobs::digest;
use crate::kit::samples::{Samples, add, add_command, id};
use crate::kit::{World, operator, shown};

pub const EXTRA: Extra = Extra {
    name: "data",
    errors: ("E331", "Saved data"),
    command: |world, name, _| {
        let device_id = world.id("node-0003");
        match name.trim_start_matches("data.") {
            "upload" => upload("a", 10).into(),
            verb => command(world, verb, device_id),
        }
    },
    histories: 4,
    step,
    samples,
    cases: include_str!("saved_data.txt"),
    rights: &[
        // A schedule runs with nobody's rights, and only machines and admins can read its copies.
        "setting: save_schedules data.set_schedule",
        "data: saved_data",
        "data_restore: data.request_restore",
        "immediate: data.remove_copies",
        "system: data.confirm_restore",
    ],
};

/// Saves every ten seconds, and keeps two copies of up to 100 bytes.
pub fn schedule() -> SetSchedule {
    SetSchedule {
        schedule: Schedule {
            deployment: "shop".to_owned(),
            every_ms: 10_000,
            keep: 2,
            max_bytes: 100,
            since: 0,
        },
        seed_sealed: b"seed".as_slice().into(),
    }
}

pub fn upload(name: &str, size: u64) -> CommitBlob {
    CommitBlob {
        digest: digest(name),
        size,
        holder: Holder::Saved("shop".to_owned()),
    }
}

/// Builds the command with this verb, for the machine's oldest copy or its open restore.
pub fn command(world: &World, verb: &str, device_id: Id) -> Command {
    let bundle = "shop".to_owned();
    let record = saved_data::saved(&world.state, device_id, &bundle).unwrap_or_default();
    match verb {
        "set_schedule" => schedule().into(),
        "request_restore" | "cancel_restore" => RequestRestore {
            device_id,
            bundle,
            digest: record.copies.last().map(|copy| copy.digest).unwrap_or_default(),
            cancel: verb == "cancel_restore",
        }
        .into(),
        "confirm_restore" => ConfirmRestore {
            device_id,
            bundle,
            restore: record.restore.unwrap_or_default(),
        }
        .into(),
        _ => RemoveCopies { device_id, bundle }.into(),
    }
}

fn step(world: &mut World, chance: u8) {
    if !cluster::has(&world.state, Feature::SavedData) {
        return;
    }
    // Two machines, so that a machine's copy, restore and confirmation often follow each other.
    let name = format!("n{}", u64::from(world.index.is_multiple_of(4)));
    let device_id = world.id(&name);
    let node = shown(world, &name);
    let (actor, command) = match chance % 32 {
        3 | 4 => (operator("root"), schedule().into()),
        5..=12 => (node, upload(&format!("copy {}", world.index), 10).into()),
        13 | 18 | 19 => (operator("root"), command(world, "request_restore", device_id)),
        14 | 15 | 20..=23 => (node, command(world, "confirm_restore", device_id)),
        16 => (operator("root"), command(world, "remove_copies", device_id)),
        17 => (operator("root"), command(world, "cancel_restore", device_id)),
        _ => return,
    };
    world.run(actor, command);
}

fn samples(all: &mut Samples) {
    let restore = Restore {
        digest: digest("a"),
        index: 3,
        is_suspended: false,
    };
    let record = Saved {
        device_id: id(1),
        bundle: "shop".to_owned(),
        copies: vec![SavedCopy {
            digest: digest("a"),
            size: 1,
            saved_at: 2,
            saved_by: id(2),
            version: "1.2".to_owned(),
        }],
        restore: Some(restore),
    };
    add(all, "record.saved_data", &record);
    let suspended = Restore {
        is_suspended: true,
        ..restore
    };
    add(all, "shape.suspended_restore", &suspended);
    let stored = Schedule {
        since: 4,
        ..schedule().schedule
    };
    add(all, "record.save_schedule", &stored);
    add(all, "shape.commit_blob.saved", &upload("a", 1));
    add_command(all, schedule().into());
    let Saved {
        device_id, bundle, ..
    } = record;
    let request = RequestRestore {
        device_id,
        bundle: bundle.clone(),
        digest: restore.digest,
        cancel: true,
    };
    add_command(all, request.into());
    let confirm = ConfirmRestore {
        device_id,
        bundle: bundle.clone(),
        restore,
    };
    add_command(all, confirm.into());
    add_command(all, RemoveCopies { device_id, bundle }.into());
}

//! Test kit for blobs. A blob's digest is that of its name.

use palyra_state::blobs::{self, CommitBlob, Holder, Released, RemoveBlob, SetQuota, Sweep};
use palyra_state::policy::Principal;
use palyra_state::shares::Pool;
use palyra_state::{Actor, Command, Digest, tables};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command, id};
use crate::kit::{World, operator};

pub const EXTRA: Extra = Extra {
    name: "blobs",
    errors: ("E250", "Blobs"),
    command: |_, name, _| command(name.trim_start_matches("blobs."), 1),
    histories: 4,
    step,
    samples,
    cases: include_str!("blobs.txt"),
    rights: &[
        // A blob starts no work. An operator's uploads are released in the entry that removes the operator.
        "data: blobs blob_references blob_charges blobs.commit",
        "setting: blob_totals blobs.set_quota",
        "immediate: blobs.remove blobs.record_download",
        "system: blobs.sweep",
    ],
};

pub fn digest(name: &str) -> Digest {
    Digest::of(name.as_bytes())
}

/// The operator with this name, without a token.
pub fn person(name: &str) -> Principal {
    Principal {
        operator: name.to_owned(),
        ..Principal::default()
    }
}

/// An upload by the operator `owner`.
pub fn upload(owner: &str, name: &str, size: u64) -> CommitBlob {
    CommitBlob {
        digest: digest(name),
        size,
        holder: Holder::Upload(owner.to_owned()),
    }
}

pub fn remove(name: &str, force: bool) -> RemoveBlob {
    RemoveBlob {
        digest: digest(name),
        force,
    }
}

pub fn quota(bytes: u64, references: u64) -> SetQuota {
    SetQuota {
        bytes,
        references,
        upload_ttl_ms: 0,
    }
}

/// Builds a command of `root`. `variant` chooses among its forms.
fn command(verb: &str, variant: u8) -> Command {
    let (name, size) = [("empty", 0), ("small", 700), ("large", 5_000)][usize::from(variant % 3)];
    match verb {
        "commit" => upload("root", name, size).into(),
        "remove" => remove(name, variant.is_multiple_of(2)).into(),
        "set_quota" => SetQuota {
            bytes: [6_000, 1 << 30][usize::from(variant % 2)],
            references: u64::from(variant % 4) * 50,
            upload_ttl_ms: u64::from(variant % 3) * 1_000,
        }
        .into(),
        "sweep" => Sweep {}.into(),
        "record_download" => {
            let CommitBlob { holder, digest, .. } = upload("root", name, size);
            blobs::RecordDownload { holder, digest }.into()
        }
        _ => panic!("no such command: {verb}"),
    }
}

/// Applies one step of a random history. The steps are rare, so that they do not slow down the other domains' tests.
fn step(world: &mut World, chance: u8) {
    let variant = chance.wrapping_add(world.index as u8);
    let (actor, verb) = match chance % 12 {
        0..=2 => (operator("root"), "commit"),
        3 => (operator("root"), "remove"),
        4 => (operator("root"), "set_quota"),
        5 => (Actor::System, "sweep"),
        6 => (operator("root"), "record_download"),
        _ => return,
    };
    world.run(actor, command(verb, variant));
}

fn samples(all: &mut Samples) {
    let mut world = World::born();
    world.raise_level(5);
    world.accept(operator("root"), upload("root", "small", 700));
    world.accept(operator("root"), command("set_quota", 1));
    let (state, own) = (&world.state, Holder::Upload("root".to_owned()));
    let small = digest("small");
    let totals = blobs::Totals {
        released: vec![Released {
            holder: own.clone(),
            index: 7,
        }],
        ..blobs::totals(state)
    };
    add(all, "blob", &blobs::blob(state, small).unwrap());
    add(
        all,
        "blob_reference",
        &blobs::reference(state, &own, small).unwrap(),
    );
    add(
        all,
        "blob_charge",
        &tables::BLOB_CHARGES.get(state, (small, "root")).unwrap(),
    );
    add(all, "blob_totals", &totals);
    let bundle = Holder::Bundle("web@1.2".to_owned());
    for holder in [
        bundle,
        own,
        Holder::Job(id(1)),
        Holder::Rollout(id(2)),
        Holder::Run(id(3)),
    ] {
        add(all, &format!("blob_holder.{}", holder.kind()), &holder);
        all.insert(
            format!("key.blobs_held.{}", holder.kind()),
            tables::BLOBS_HELD.key(&holder),
        );
    }
    for pool in [Pool::BlobBytes, Pool::BlobReferences] {
        all.insert(format!("enum.pool.{}", pool.name()), vec![pool as u8]);
    }
    let rows = state.iter().filter(|(key, _)| (0x83..=0x88).contains(&key[0]));
    all.insert(
        "key.blobs".to_owned(),
        rows.flat_map(|(key, _)| key.to_vec()).collect(),
    );
    add_command(all, remove("small", true).into());
    for verb in ["commit", "set_quota", "sweep", "record_download"] {
        add_command(all, command(verb, 1));
    }
}

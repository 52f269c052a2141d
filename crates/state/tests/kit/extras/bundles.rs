//! Test kit for bundles. A version's blobs are named after it, and its head also after its signers.

use palyra_state::bundles::{self, Bundle, Content, Part, Push, Remove};
use palyra_state::nodes::Facts;
use palyra_state::shares::Pool;
use palyra_state::{Actor, Command, Digest};

use super::Extra;
use crate::kit::blobs::{digest, upload};
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, operator};

pub const EXTRA: Extra = Extra {
    name: "bundles",
    errors: ("E256", "The catalog of bundles"),
    command,
    histories: 4,
    step,
    samples,
    cases: include_str!("bundles.txt"),
    rights: &[
        // A version starts no work, and machines depend on it. A removed operator's names go to the admins.
        "data: bundles bundle_owners bundles.push",
        "immediate: bundles.remove",
    ],
};

const SIZE: u64 = 100;

/// The names of the head and the archive of a version.
fn blob_names(label: &str, signers: &str) -> [String; 2] {
    [format!("{label} by {signers}"), format!("{label} files")]
}

/// The push of `NAME@VERSION` with one signer for each letter of `signers`. Its blobs are not uploaded.
pub fn push(label: &str, signers: &str) -> Push {
    let (name, version) = label.split_once('@').unwrap();
    let [head, archive] = blob_names(label, signers);
    let part = |platform: &str, name: &str| Part {
        platform: platform.to_owned(),
        digest: digest(name),
        size: SIZE,
    };
    let content = Content {
        name: name.to_owned(),
        version: version.to_owned(),
        manifest: Digest::of(label.as_bytes()),
        head: part("", &head),
        archives: vec![part("any", &archive)],
        capabilities: vec![format!("{name}.run")],
        signers: signers.chars().map(|key| format!("SHA256:{key}")).collect(),
        ..Content::default()
    };
    Push {
        content,
        owner: String::new(),
        teams: None,
    }
}

/// Uploads the blobs of [`push`] as `who`, and returns the push.
pub fn uploaded(world: &mut World, who: &Actor, label: &str, signers: &str) -> Push {
    let Actor::Operator { name, .. } = who else {
        panic!("{who}")
    };
    for blob in blob_names(label, signers) {
        world.run(who.clone(), upload(name, &blob, SIZE));
    }
    push(label, signers)
}

pub fn remove(label: &str) -> Remove {
    let (name, version) = label.split_once('@').unwrap();
    Remove {
        name: name.to_owned(),
        version: version.to_owned(),
    }
}

fn command(world: &mut World, name: &str, _: &[(&str, &str)]) -> Command {
    match name {
        "bundles.push" => uploaded(world, &operator("root"), "web@1", "a").into(),
        "bundles.remove" => remove("web@1").into(),
        _ => panic!("no such command: {name}"),
    }
}

/// Applies one step of a random history. The steps are rare, so that they do not slow down the other domains' tests.
fn step(world: &mut World, chance: u8) {
    let variant = usize::from(chance) + world.index as usize;
    let label = ["web@1", "web@2", "db@1"][variant % 3];
    let command: Command = match chance % 16 {
        6 | 7 => uploaded(
            world,
            &operator("root"),
            label,
            ["a", "ab", "b", "ba"][variant % 4],
        )
        .into(),
        8 => remove(label).into(),
        _ => return,
    };
    world.run(operator("root"), command);
}

fn samples(all: &mut Samples) {
    let mut world = World::born();
    world.raise_level(5);
    let push = Push {
        owner: "root".to_owned(),
        ..uploaded(&mut world, &operator("root"), "web@1.2", "a")
    };
    world.accept(operator("root"), push.clone());
    let record = Bundle {
        earlier_heads: vec![digest("earlier")],
        ..bundles::bundle(&world.state, "web", "1.2").unwrap()
    };
    add(all, "bundle", &record);
    add(all, "bundle_owner", &bundles::owner(&world.state, "web").unwrap());
    let facts = Facts {
        values: crate::kit::labels::map("bundle.web=1.2"),
        bundles_refilled_at: 4,
        ..Facts::default()
    };
    add(all, "record.facts.bundles", &facts);
    all.insert("enum.pool.bundle_versions".to_owned(), vec![Pool::Bundles as u8]);
    let rows = world
        .state
        .iter()
        .filter(|(key, _)| (0x8B..=0x8C).contains(&key[0]));
    all.insert(
        "key.bundles".to_owned(),
        rows.flat_map(|(key, _)| key.to_vec()).collect(),
    );
    add_command(all, push.into());
    add_command(all, remove("web@1.2").into());
}

//! Test kit for enrolment keys. Their commands belong to the pairing domain.

use std::collections::BTreeMap;

use palyra_state::pairing::{self, CreateKey, Enrol, ExtendKey, RevokeKey, SweepKeys};
use palyra_state::vault::{Resealed, SealedRecord};
use palyra_state::{Actor, Command, identity, limits};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, certificate, commands, operator, replica};

pub const EXTRA: Extra = Extra {
    name: "keys",
    errors: ("E21", "Enrolment keys"),
    command: |world, name, args| {
        let given = |wanted: &str| {
            args.iter()
                .find(|(name, _)| *name == wanted)
                .map(|(_, value)| *value)
        };
        command(
            world,
            name,
            given("key").unwrap_or("k"),
            given("device").unwrap_or("till"),
        )
    },
    histories: 4,
    step,
    samples,
    cases: include_str!("keys.txt"),
    rights: &[
        "enrolment_key: enrolment_keys pairing.create_key",
        "extended_key: pairing.extend_key",
        "immediate: pairing.revoke_key",
        "system: pairing.enrol pairing.sweep_keys",
    ],
};

pub const COMMANDS: [&str; 5] = [
    "pairing.create_key",
    "pairing.extend_key",
    "pairing.revoke_key",
    "pairing.enrol",
    "pairing.sweep_keys",
];

/// A key for three machines, which approves them and labels them `site=brno`.
pub fn create(world: &mut World, name: &str) -> CreateKey {
    CreateKey {
        key_id: world.id(name),
        name: name.to_owned(),
        sealed: "sealed".into(),
        uses: 3,
        ttl_ms: limits::DAY,
        labels: BTreeMap::from([("site".to_owned(), "brno".to_owned())]),
        approve: true,
        ephemeral_ms: 0,
        team: String::new(),
    }
}

/// The proof of a machine whose host name is `debian`. Its pairing request is named `DEVICE-request`.
pub fn enrol(world: &mut World, key: &str, device: &str) -> Enrol {
    Enrol {
        key_id: world.id(key),
        pairing_id: world.id(&format!("{device}-request")),
        device_id: world.id(device),
        device_name: "debian".to_owned(),
        csr_der: "csr".into(),
        certificate: certificate(device),
        sas: "123 456".to_owned(),
        source: "192.0.2.7".to_owned(),
        served_by: 1,
    }
}

pub fn extend(world: &mut World, key: &str, uses: u32, ttl_ms: u64) -> ExtendKey {
    let key_id = world.id(key);
    ExtendKey { key_id, uses, ttl_ms }
}

pub fn revoke(world: &mut World, key: &str, devices: bool) -> RevokeKey {
    RevokeKey {
        key_id: world.id(key),
        devices,
        reason: "leaked".to_owned(),
    }
}

fn command(world: &mut World, name: &str, key: &str, device: &str) -> Command {
    match name {
        "pairing.create_key" => CreateKey {
            ephemeral_ms: limits::MINUTE,
            ..create(world, key)
        }
        .into(),
        "pairing.extend_key" => extend(world, key, 5, 2 * limits::DAY).into(),
        "pairing.revoke_key" => revoke(world, key, true).into(),
        "pairing.enrol" => enrol(world, key, device).into(),
        "pairing.sweep_keys" => SweepKeys {}.into(),
        _ => panic!("no such command: {name}"),
    }
}

/// Applies one step of a random history to the newest key, and to one of a few machines.
fn step(world: &mut World, chance: u8) {
    let newest = pairing::keys(&world.state)
        .pop()
        .filter(|key| key.revoked_at == 0);
    let Some(key) = newest.map(|key| key.name) else {
        let new = CreateKey {
            approve: chance.is_multiple_of(2),
            ephemeral_ms: u64::from(chance % 3) * 10 * limits::SECOND,
            ..create(world, &format!("k{}", world.index))
        };
        return drop(world.run(operator("root"), new));
    };
    let device = format!("{key}-{}", world.index % 5);
    let request = format!("{device}-request");
    let reject = pairing::Reject {
        pairing_id: world.id(&request),
        reason: String::new(),
    };
    let (actor, command) = match chance % 12 {
        0 => (
            operator("root"),
            revoke(world, &key, world.index.is_multiple_of(2)).into(),
        ),
        1 => (operator("root"), command(world, "pairing.extend_key", &key, "")),
        2 | 3 => (
            operator("root"),
            commands::approve(world, &request, &device).into(),
        ),
        4 => (operator("root"), reject.into()),
        5 | 6 => (Actor::System, SweepKeys {}.into()),
        _ => (replica(1), enrol(world, &key, &device).into()),
    };
    world.run(actor, command);
}

fn samples(all: &mut Samples) {
    let mut world = World::born();
    world.raise_level(5);
    for name in COMMANDS {
        add_command(all, command(&mut world, name, "k", "till"));
    }
    for at in [0, 3, 2] {
        let actor = if at == 3 { replica(1) } else { operator("root") };
        let next = command(&mut world, COMMANDS[at], "k", "till");
        world.accept(actor, next);
    }
    let (key_id, device_id) = (world.id("k"), world.id("till"));
    let key = pairing::EnrolmentKey {
        pending: 6,
        devices: 7,
        suspended: true,
        ..pairing::key(&world.state, key_id).unwrap()
    };
    add(all, "record.enrolment_key", &key);
    add(
        all,
        "record.device.enrolled",
        &identity::device(&world.state, device_id).unwrap(),
    );
    let resealed = Resealed {
        place: Some(SealedRecord::EnrolmentKey(key_id)),
        ..Resealed::default()
    };
    add(all, "resealed.enrolment_key", &resealed);
}

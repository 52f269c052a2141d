//! Tests of enrolment keys: counting uses, approval, policies, revocation, restores and ephemeral devices.

use std::collections::BTreeSet;

use palyra_state::access::Role;
use palyra_state::identity::{self, Device, DeviceStatus};
use palyra_state::limits::{self, DAY, HOUR, MINUTE};
use palyra_state::pairing::{self, CreateKey, EnrolmentKey, KeyStatus, RequestStatus, SweepKeys};
use palyra_state::{Actor, approvals, invariants, nodes};

use crate::kit::keys::{create, enrol, extend, revoke};
use crate::kit::{self, World, commands, operator, replica};
use crate::script::parse;

/// A cluster with the operators ann and bob, in which ann has created the key `k`.
fn with_key(change: impl FnOnce(&mut CreateKey)) -> World {
    let mut world = World::born();
    world.raise_level(5);
    for name in ["ann", "bob"] {
        world.accept(operator("root"), commands::add_operator(name, Role::Operator));
    }
    let mut new = create(&mut world, "k");
    change(&mut new);
    world.accept(operator("ann"), new);
    world
}

/// Applies a command as an operator, or as replica 1, and returns its error code or `ok`.
fn outcome<C: Into<palyra_state::Command>>(
    world: &mut World,
    who: &str,
    make: impl FnOnce(&mut World) -> C,
) -> String {
    let (actor, command) = (if who == "r1" { replica(1) } else { operator(who) }, make(world));
    world
        .run(actor, command)
        .reply
        .map_or_else(|reject| reject.code(), |_| "ok".to_owned())
}

fn enrols(world: &mut World, device: &str) -> String {
    outcome(world, "r1", |world| enrol(world, "k", device))
}

fn approves(world: &mut World, who: &str, device: &str) -> String {
    outcome(world, who, |world| {
        commands::approve(world, &format!("{device}-request"), device)
    })
}

fn script(world: &mut World, line: &str) {
    let (actor, command, _) = parse(world, line);
    world.accept(actor, command);
}

fn key(world: &World) -> EnrolmentKey {
    pairing::key_by_name(&world.state, "k").unwrap()
}

fn device(world: &mut World, name: &str) -> Option<Device> {
    let id = world.id(name);
    identity::device(&world.state, id)
}

fn sweep(world: &mut World) {
    while pairing::keys_need_sweep(&world.state, world.at) {
        world.accept(Actor::System, SweepKeys {});
    }
}

#[test]
fn key_admits_exactly_its_uses_under_distinct_names() {
    let mut world = with_key(|_| {});
    let outcomes = ["a", "a", "b", "c", "d", "a"].map(|name| enrols(&mut world, name));
    assert_eq!(
        outcomes,
        ["ok", "ok", "ok", "ok", "E2101", "ok"],
        "a retry takes no use"
    );
    assert_eq!(
        (key(&world).used, key(&world).status(world.at)),
        (3, KeyStatus::UsedUp)
    );
    let devices = ["a", "b", "c"].map(|name| device(&mut world, name).unwrap());
    let names: BTreeSet<&str> = devices.iter().map(|device| device.name.as_str()).collect();
    assert!(names.len() == 3 && names.contains("debian"), "{names:?}");
    assert!(
        devices
            .iter()
            .all(|it| it.labels["site"] == "brno" && it.paired_by == "key/k")
    );
    assert_eq!(pairing::totals(&world.state).requests, 0);
}

#[test]
fn key_never_replaces_a_device_or_readmits_a_revoked_one() {
    let mut world = with_key(|_| {});
    world.pair("paired");
    assert_eq!(enrols(&mut world, "paired"), "E2113");
    enrols(&mut world, "a");
    let other_key = |world: &mut World| pairing::Enrol {
        certificate: kit::certificate("other"),
        ..enrol(world, "k", "a")
    };
    assert_eq!(outcome(&mut world, "r1", other_key), "E2113");
    assert_eq!(
        outcome(&mut world, "bob", |world| commands::revoke(world, "a")),
        "ok"
    );
    assert_eq!(enrols(&mut world, "a"), "E0302");
    assert_eq!((key(&world).used, key(&world).devices), (1, 0));
}

#[test]
fn rejected_or_expired_request_returns_its_use() {
    let mut world = with_key(|key| (key.approve, key.ttl_ms) = (false, 9 * DAY));
    let outcomes = ["a", "a", "b", "c", "d"].map(|name| enrols(&mut world, name));
    assert_eq!(outcomes, ["ok", "ok", "ok", "ok", "E2101"]);
    let id = world.id("a-request");
    let summary = approvals::approval(&world.state, id).unwrap().prompt.summary;
    assert!(
        summary.contains("enrolment key k with labels site=brno"),
        "{summary}"
    );
    assert_eq!(approves(&mut world, "ann", "a"), "ok");
    assert_eq!(device(&mut world, "a").unwrap().labels["site"], "brno");
    script(&mut world, "bob pairing.reject pairing=b-request");
    assert_eq!((key(&world).used, key(&world).pending), (2, 1));
    world.advance(limits::REQUEST_TTL);
    let (codes, requests) = (Vec::new(), pairing::due_requests(&world.state, world.at));
    world.accept(Actor::System, pairing::Expire { codes, requests });
    assert_eq!((key(&world).used, key(&world).pending), (1, 0));
    assert_eq!(enrols(&mut world, "d"), "ok");
}

#[test]
fn requests_of_keys_and_of_tickets_have_separate_limits() {
    let mut world = with_key(|key| (key.approve, key.uses) = (false, 2_000));
    world.checked = false;
    for number in 0..pairing::KEY_REQUESTS_PENDING {
        assert_eq!(enrols(&mut world, &format!("m{number}")), "ok");
    }
    assert_eq!(enrols(&mut world, "late"), "E0417");
    world.pair("by-ticket");
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn wrong_pins_do_not_close_enrolment_by_key() {
    let mut world = with_key(|_| {});
    for number in 0..limits::FAILURES {
        let code = format!("c{}", number / 5);
        if number % 5 == 0 {
            outcome(&mut world, "root", |world| commands::mint(world, &code, "pin"));
        }
        outcome(&mut world, "r1", |world| {
            commands::begin(world, &format!("try{number}"), &code, "x")
        });
    }
    assert!(pairing::reopens_at(&world.state, world.at).is_some());
    assert_eq!(enrols(&mut world, "a"), "ok");
}

#[test]
fn key_cannot_bypass_the_four_eyes_rule() {
    let mut world = with_key(|_| {});
    let policy = approvals::Policy {
        four_eyes: true,
        ..approvals::policy(&world.state)
    };
    world.accept(operator("root"), approvals::SetPolicy { policy });
    assert_eq!(outcome(&mut world, "root", |world| create(world, "new")), "E2109");
    assert_eq!(enrols(&mut world, "a"), "ok");
    assert!(
        device(&mut world, "a").is_none(),
        "the older key no longer approves"
    );
    assert_eq!(
        approves(&mut world, "ann", "a"),
        palyra_state::Code::FourEyes.to_string()
    );
    assert_eq!(approves(&mut world, "bob", "a"), "ok");
}

#[test]
fn token_that_may_not_approve_cannot_create_or_extend_an_approving_key() {
    let mut world = with_key(|_| {});
    let token = palyra_state::access::CreateToken {
        no_approve: true,
        role: Role::Operator.into(),
        ..commands::create_token("ci", DAY)
    };
    world.accept(operator("ann"), token);
    let actor = parse(&mut world, "ann/token:ci access.set_role").0;
    let code = palyra_state::Code::TokenCannotApprove.to_string();
    let (new, more) = (create(&mut world, "new"), extend(&mut world, "k", 9, 0));
    world.refuse(&code, actor.clone(), new.clone());
    world.refuse(&code, actor.clone(), more);
    world.accept(
        actor,
        CreateKey {
            approve: false,
            ..new
        },
    );
}

#[test]
fn labels_of_a_key_need_an_admin_under_an_access_policy() {
    let mut world = with_key(|_| {});
    script(&mut world, "root policy.set text=one");
    assert_eq!(outcome(&mut world, "ann", |world| create(world, "new")), "E2110");
    assert_eq!(
        outcome(&mut world, "ann", |world| extend(world, "k", 9, 0)),
        "E2110"
    );
    assert_eq!(enrols(&mut world, "a"), "ok");
    assert_eq!(
        [
            approves(&mut world, "bob", "a"),
            approves(&mut world, "root", "a")
        ],
        ["E2110", "ok"]
    );
    assert_eq!(outcome(&mut world, "root", |world| create(world, "new")), "ok");
    outcome(&mut world, "r1", |world| enrol(world, "new", "b"));
    assert!(device(&mut world, "b").is_some());
}

#[test]
fn expired_key_is_extended_by_its_owner_or_an_admin() {
    let mut world = with_key(|_| {});
    assert_eq!([enrols(&mut world, "a"), enrols(&mut world, "b")], ["ok", "ok"]);
    assert_eq!(
        outcome(&mut world, "ann", |world| extend(world, "k", 0, HOUR)),
        "E2112"
    );
    world.advance(DAY);
    assert_eq!(enrols(&mut world, "c"), "E2102");
    for (who, uses, ttl, expected) in [
        ("bob", 0, DAY, "E2111"),
        ("ann", 9, 0, "E2102"),
        ("ann", 1, DAY, "E2107"),
        ("root", 9, DAY, "ok"),
    ] {
        assert_eq!(
            outcome(&mut world, who, |world| extend(world, "k", uses, ttl)),
            expected
        );
    }
    let again = extend(&mut world, "k", 9, DAY);
    assert_eq!(
        world.accept(operator("ann"), again).rows,
        [],
        "setting it twice changes nothing"
    );
    assert_eq!((enrols(&mut world, "c").as_str(), key(&world).uses), ("ok", 9));
}

#[test]
fn invalid_keys_are_refused_and_a_revoked_name_is_reused_only_without_devices() {
    let mut world = with_key(|_| {});
    let changes: [(fn(&mut CreateKey), _); 5] = [
        (|key| key.name = "k".to_owned(), "E2105"),
        (|key| key.name = "My key".to_owned(), "E2106"),
        (|key| key.uses = 0, "E2107"),
        (|key| key.ttl_ms = u64::MAX, "E2107"),
        (|key| key.ephemeral_ms = 1, "E2107"),
    ];
    for (change, code) in changes {
        let mut new = create(&mut world, "new");
        change(&mut new);
        world.refuse(code, operator("ann"), new);
    }
    enrols(&mut world, "a");
    for (devices, expected) in [(false, "E2105"), (true, "ok")] {
        outcome(&mut world, "bob", |world| revoke(world, "k", devices));
        let same_name = |world: &mut World| CreateKey {
            name: "k".to_owned(),
            ..create(world, "new")
        };
        assert_eq!(outcome(&mut world, "ann", same_name), expected);
    }
}

#[test]
fn revoking_a_key_rejects_its_pending_requests() {
    let mut world = with_key(|key| key.approve = false);
    enrols(&mut world, "a");
    assert_eq!(
        outcome(&mut world, "bob", |world| revoke(world, "k", false)),
        "ok"
    );
    let id = world.id("a-request");
    assert_eq!(
        pairing::request(&world.state, id).unwrap().status(),
        RequestStatus::Rejected
    );
    assert_eq!(enrols(&mut world, "b"), "E2103");
    assert_eq!(
        outcome(&mut world, "ann", |world| extend(world, "k", 9, 0)),
        "E2103"
    );
}

#[test]
fn devices_of_an_expired_and_revoked_key_are_revoked_in_batches() {
    let count = 2 * pairing::KEY_SWEEP_BATCH as u32 + 1;
    let mut world = with_key(|key| key.uses = count);
    world.pair("other");
    world.checked = false;
    (0..count).for_each(|number| drop(enrols(&mut world, &format!("m{number}"))));
    world.checked = true;
    world.advance(DAY);
    outcome(&mut world, "bob", |world| revoke(world, "k", false));
    assert_eq!(key(&world).devices, count);
    outcome(&mut world, "bob", |world| revoke(world, "k", true));
    assert_eq!(key(&world).devices, count - pairing::KEY_SWEEP_BATCH as u32);
    sweep(&mut world);
    let devices = identity::devices(&world.state, None, usize::MAX);
    let trusted = devices
        .iter()
        .filter(|device| device.status() == DeviceStatus::Trusted);
    assert_eq!(trusted.map(|device| &device.name).collect::<Vec<_>>(), ["other"]);
    assert_eq!(
        devices[count as usize].reason,
        "operator/bob revoked enrolment key k: leaked"
    );
}

#[test]
fn restore_suspends_a_key_until_it_is_extended() {
    let mut world = with_key(|_| {});
    kit::backup::restore(&mut world, true);
    let mut proof = enrol(&mut world, "k", "a");
    proof.certificate.authority = 2;
    world.refuse("E2104", replica(2), proof.clone());
    assert_eq!(outcome(&mut world, "ann", |world| extend(world, "k", 0, 0)), "ok");
    world.accept(replica(2), proof);
}

#[test]
fn ephemeral_device_is_removed_after_its_time_offline_and_its_ban_is_purged() {
    let mut world = with_key(|key| key.ephemeral_ms = HOUR);
    for name in ["never-connects", "leaves"] {
        enrols(&mut world, name);
    }
    let (node, register) = (world.node("leaves"), commands::register(&mut world, "leaves"));
    world.accept(node.clone(), register);
    let attach = commands::attach(&mut world, "leaves", 1, &[]);
    world.accept(node.clone(), attach);
    let epoch = world.index;
    let present_after = |world: &mut World, wait| {
        world.advance(wait);
        sweep(world);
        ["never-connects", "leaves"].map(|name| device(world, name).is_some())
    };
    assert_eq!(present_after(&mut world, HOUR - 1), [true, true]);
    assert_eq!(present_after(&mut world, 3 * HOUR), [false, true]);
    world.advance(30 * MINUTE);
    let detach = commands::detach(&mut world, "leaves", epoch);
    world.accept(node, detach);
    assert_eq!(present_after(&mut world, HOUR - 1), [false, true]);
    assert_eq!(present_after(&mut world, 1), [false, false]);
    assert_eq!((nodes::totals(&world.state).bans, key(&world).devices), (2, 0));
    present_after(&mut world, 10 * DAY);
    assert_eq!(
        nodes::totals(&world.state).bans,
        0,
        "their certificates have expired"
    );
}

#[test]
fn ephemeral_device_stays_once_it_has_replaced_a_lasting_one() {
    let mut world = with_key(|key| key.ephemeral_ms = HOUR);
    world.raise_level(limits::FEATURE_LEVEL);
    enrols(&mut world, "spare");
    world.pair("till");
    let replace = identity::ReplaceDevice {
        old_id: world.id("till"),
        new_id: world.id("spare"),
        reason: String::new(),
    };
    world.accept(operator("root"), replace);
    world.advance(2 * HOUR);
    sweep(&mut world);
    assert!(device(&mut world, "spare").is_some());
}

#[test]
fn ephemeral_device_is_kept_for_a_day_after_a_jump_of_log_time() {
    let mut world = with_key(|key| key.ephemeral_ms = 2 * DAY);
    enrols(&mut world, "away");
    crate::time_jumps::jump(&mut world, 9 * DAY);
    sweep(&mut world);
    assert!(device(&mut world, "away").is_some());
    world.advance(DAY);
    sweep(&mut world);
    assert!(device(&mut world, "away").is_none());
}

#[test]
fn time_in_which_the_cluster_was_held_does_not_count_against_an_ephemeral_device() {
    let mut world = with_key(|key| key.ephemeral_ms = HOUR);
    enrols(&mut world, "waits");
    kit::backup::restore_held(&mut world);
    let is_present_after = |world: &mut World, wait| {
        world.advance(wait);
        sweep(world);
        device(world, "waits").is_some()
    };
    assert!(is_present_after(&mut world, 3 * HOUR));
    world.accept(operator("restored"), palyra_state::backup::Open::default());
    assert!(is_present_after(&mut world, HOUR - 1));
    assert!(!is_present_after(&mut world, 1));
}

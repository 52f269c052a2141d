//! Tests of receivers: their settings, outboxes, memos and secrets, and what a rekey or a restore does to them.

use bytes::Bytes;
use palyra_state::access::Role;
use palyra_state::notify::{
    self, Acknowledge, Enqueue, Format, ReceiverSet, ReportFailure, RotateSecret, Set, State,
};
use palyra_state::vault::{self, SealedRecord};
use palyra_state::{Actor, Applied, Command, Cursor, Digest, Reply, feature_warnings, journal, limits};

use crate::kit::notify::{command, enqueue, event, memo, ops, set};
use crate::kit::{World, commands, operator};

const INVALID: &str = "E0906";
const TOO_MANY: &str = "E0907";

fn with_ops() -> World {
    let mut world = World::born();
    world.raise_level(5);
    world.accept(operator("root"), set("ops"));
    world
}

fn by_root(world: &mut World, verb: &str) -> Applied {
    let command = command(world, verb);
    world.accept(operator("root"), command)
}

/// Applies a command of the leader, and returns the count in its reply.
fn count(world: &mut World, command: impl Into<Command>) -> u32 {
    match world.accept(Actor::System, command).reply {
        Ok(Reply::Counted(counted)) => counted.count,
        other => panic!("{other:?}"),
    }
}

fn append(world: &mut World, messages: usize) -> u32 {
    let command = enqueue(world, messages);
    count(world, command)
}

fn unsent(world: &World) -> Vec<u64> {
    let all = notify::outbox(&world.state, &ops(world), 0, usize::MAX);
    all.iter().map(|message| message.sequence).collect()
}

fn warnings(world: &World) -> String {
    feature_warnings(&world.state).collect()
}

/// The command that sets `ops` again, with neither a URL nor a secret.
fn again() -> Set {
    let mut again = set("ops");
    (again.spec.url_sealed, again.secret_sealed) = Default::default();
    again
}

#[test]
fn only_admins_create_receivers_and_only_from_level_5() {
    let mut world = World::born();
    world.raise_level(4);
    assert!(world.run(operator("root"), set("ops")).reply.is_err());
    world.raise_level(5);
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    assert!(world.run(operator("ann"), set("ops")).reply.is_err());
    world.refuse(INVALID, operator("root"), again());
    world.refuse(INVALID, operator("root"), set("Two Words"));
    world.accept(operator("root"), set("ops"));
    let forged = enqueue(&world, 1);
    assert!(world.run(operator("root"), forged).reply.is_err());
}

#[test]
fn setting_twice_changes_nothing_and_writes_no_row() {
    let mut world = with_ops();
    world.accept(operator("root"), commands::add_operator("ann", Role::Admin));
    let before = ops(&world);
    let applied = world.accept(operator("ann"), again());
    assert_eq!(applied.reply, Ok(Reply::ReceiverSet(ReceiverSet::default())));
    assert!(applied.rows.is_empty());
    assert_eq!(ops(&world), before);
    let create = Set {
        replace: false,
        ..again()
    };
    world.refuse("E2701", operator("root"), create);
}

#[test]
fn replacing_settings_keeps_the_url_the_secret_and_the_outbox() {
    let mut world = with_ops();
    append(&mut world, 2);
    let (before, stale, mut change) = (ops(&world), enqueue(&world, 1), again());
    change.spec.selector.clear();
    world.accept(operator("root"), change.clone());
    let after = ops(&world);
    assert_eq!(after.spec.url_sealed, before.spec.url_sealed);
    assert_eq!(after.secret_sealed, before.secret_sealed);
    assert_eq!((after.serial, after.cursor), (before.serial, before.cursor));
    assert_eq!(count(&mut world, stale), 0, "made for the old selector");
    assert_eq!(unsent(&world), [1, 2]);
    change.spec.format = Format::Journal.into();
    world.refuse("E2702", operator("root"), change);
}

#[test]
fn repeated_or_stale_commands_of_a_leader_have_no_effect() {
    let mut world = with_ops();
    let (first, serial) = (enqueue(&world, 3), ops(&world).serial);
    assert!(world.accept(Actor::System, first.clone()).rows.is_empty());
    assert_eq!(count(&mut world, first), 0);
    assert_eq!(unsent(&world), [1, 2, 3]);
    for (up_to, deleted) in [(4, 0), (2, 2), (2, 0), (1, 0)] {
        assert_eq!(count(&mut world, Acknowledge { serial, up_to }), deleted);
    }
    assert_eq!(unsent(&world), [3]);
    let late = ReportFailure {
        serial,
        sequence: 2,
        failure: "timed out".to_owned(),
    };
    assert_eq!(count(&mut world, late), 0);
    for index in [0, u64::MAX] {
        let moved = Enqueue {
            cursor: Cursor { index, ordinal: 0 },
            ..enqueue(&world, 1)
        };
        world.refuse(INVALID, Actor::System, moved);
    }
}

#[test]
fn full_outbox_stops_the_cursor_until_a_message_is_delivered() {
    for (title, batch) in [(1, notify::ENQUEUE_MESSAGES), (60_000, 6)] {
        let mut world = with_ops();
        let full = (0..9).position(|_| {
            let next = Enqueue {
                messages: vec![event(&"x".repeat(title)); batch],
                ..enqueue(&world, 0)
            };
            count(&mut world, next) == 0
        });
        assert_eq!(full, Some(if title == 1 { 4 } else { 3 }));
        let before = ops(&world);
        world.pair("n1");
        assert_eq!(append(&mut world, 1), 0);
        assert_eq!(ops(&world), before);
        let (serial, up_to) = (before.serial, 1);
        count(&mut world, Acknowledge { serial, up_to });
        assert_eq!(append(&mut world, 1), 1);
        assert!(ops(&world).cursor > before.cursor);
    }
}

#[test]
fn memo_holds_ten_thousand_nodes_and_is_bounded() {
    let mut world = with_ops();
    let rows = |world: &World, round: u32| Enqueue {
        memo: Vec::from_iter((0..10_000).map(|node| memo(&format!("node/{round}/{node:026}"), "offline"))),
        ..enqueue(world, 1)
    };
    world.checked = false;
    for round in 0..3 {
        let next = rows(&world, round);
        assert_eq!(count(&mut world, next), 1);
    }
    let (before, over) = (ops(&world), rows(&world, 3));
    world.refuse(TOO_MANY, Actor::System, over);
    assert_eq!(ops(&world), before);
    assert_eq!(
        notify::memo_rows(&world.state, before.serial, "node/1/").len(),
        10_000
    );
    world.checked = true;
    by_root(&mut world, "remove");
    assert!(notify::memo_rows(&world.state, before.serial, "").is_empty());
}

#[test]
fn number_of_receivers_and_size_of_a_message_are_limited() {
    let mut world = with_ops();
    let large = Enqueue {
        messages: vec![event(&"x".repeat(notify::MESSAGE_BYTES))],
        ..enqueue(&world, 0)
    };
    world.refuse(TOO_MANY, Actor::System, large);
    let mut last = None;
    for admin in ["ann", "bob", "eve"] {
        world.accept(operator("root"), commands::add_operator(admin, Role::Admin));
        let refusal = (0..99).find_map(|number| {
            let command = set(&format!("{admin}-{number}"));
            world.run(operator(admin), command).reply.err()
        });
        let code = refusal.unwrap().code();
        assert!(
            admin != "ann" || code == "E0240",
            "one admin cannot take all: {code}"
        );
        last = Some(code);
    }
    assert_eq!(last.unwrap(), TOO_MANY);
    assert_eq!(
        notify::receivers(&world.state).len() as u64,
        notify::RECEIVERS_MAX
    );
}

#[test]
fn failure_is_a_warning_until_a_message_is_delivered() {
    let mut world = with_ops();
    append(&mut world, 2);
    let mut actions = Vec::new();
    for verb in ["report_failure", "report_failure", "acknowledge", "acknowledge"] {
        let command = command(&world, verb);
        let rows = world.accept(Actor::System, command).rows;
        actions.extend(rows.into_iter().map(|row| row.action));
        let is_warned = warnings(&world).starts_with("E2710: receiver ops is failing: status 500;");
        assert_eq!(is_warned, verb == "report_failure");
    }
    assert_eq!(actions, ["receiver.failing", "receiver.recovered"]);
}

#[test]
fn receiver_stops_with_its_creator_after_another_admin_has_paused_and_resumed_it() {
    let mut world = World::born();
    world.raise_level(palyra_state::limits::FEATURE_LEVEL);
    world.accept(operator("root"), commands::add_operator("ann", Role::Admin));
    world.accept(operator("ann"), set("ops"));
    by_root(&mut world, "set_paused");
    by_root(&mut world, "resume");
    let (actor, remove, _) = crate::script::parse(&mut world, "root access.remove_operator name=ann");
    world.accept(actor, remove);
    assert_eq!(ops(&world).state(), State::Suspended);
}

#[test]
fn suspended_receiver_continues_where_it_stopped_for_the_admin_who_resumes_it() {
    let mut world = World::born();
    world.raise_level(5);
    world.accept(operator("root"), commands::add_operator("ann", Role::Admin));
    world.accept(operator("ann"), set("ops"));
    append(&mut world, 1);
    let (actor, demote, _) = crate::script::parse(&mut world, "root access.set_role name=ann role=operator");
    world.accept(actor, demote);
    assert_eq!(ops(&world).state(), State::Suspended);
    assert!(warnings(&world).starts_with("E2711: receiver ops is suspended: its owner ann"));
    assert_eq!(append(&mut world, 1), 0);
    by_root(&mut world, "resume");
    assert_eq!((ops(&world).owner.as_str(), unsent(&world)), ("root", vec![1]));
    assert!(by_root(&mut world, "resume").rows.is_empty());
    by_root(&mut world, "set_paused");
    assert_eq!(
        (ops(&world).state(), warnings(&world)),
        (State::Paused, String::new())
    );
}

#[test]
fn receiver_belongs_to_the_admin_who_chose_its_url() {
    let mut world = with_ops();
    world.accept(operator("root"), commands::add_operator("ann", Role::Admin));
    let mut change = again();
    change.spec.selector.clear();
    world.accept(operator("ann"), change.clone());
    assert_eq!(ops(&world).owner, "root");
    change.spec.url_sealed = [&ops(&world).spec.url_sealed[..], b"new"].concat().into();
    world.accept(operator("ann"), change);
    assert_eq!(ops(&world).owner, "ann");
}

#[test]
fn both_secrets_sign_until_the_overlap_ends() {
    let mut world = with_ops();
    by_root(&mut world, "rotate_secret");
    let signing =
        |world: &World, later| Vec::from_iter(ops(world).signing_secrets(world.at + later).cloned());
    assert_eq!(signing(&world, 0), ["second secret", "sealed secret"]);
    assert_eq!(signing(&world, limits::HOUR), ["second secret"]);
    let rotate = |overlap_ms| RotateSecret {
        name: "ops".to_owned(),
        secret_sealed: Bytes::from_static(b"third"),
        overlap_ms,
    };
    world.refuse(INVALID, operator("root"), rotate(notify::OVERLAP_MAX + 1));
    world.accept(operator("root"), rotate(0));
    assert_eq!(signing(&world, 0), ["third"]);
    assert!(ops(&world).previous_secret_sealed.is_empty());
}

#[test]
fn rekey_reseals_the_url_and_both_secrets_and_no_row_holds_them() {
    let mut world = with_ops();
    by_root(&mut world, "rotate_secret");
    let begin = vault::BeginRekey {
        from: "k1".to_owned(),
        to: "k2".to_owned(),
        predecessor: Bytes::from_static(b"k1"),
        reason: String::new(),
    };
    world.accept(operator("root"), begin);
    let own = |world: &World| {
        let all = vault::sealed(&world.state).into_iter();
        Vec::from_iter(all.filter(|(place, _)| matches!(place, SealedRecord::Receiver(_))))
    };
    let resealed = |(place, blob): (SealedRecord, Bytes)| vault::Resealed {
        before: Digest::of(&blob),
        after: [b"new ", &blob[..]].concat().into(),
        place: Some(place),
    };
    let blobs = own(&world).into_iter().map(resealed).collect();
    let kek = "k1".to_owned();
    world.accept(Actor::System, vault::Reseal { kek, blobs });
    let blobs = Vec::from_iter(own(&world).into_iter().map(|(_, blob)| blob));
    assert_eq!(
        blobs,
        ["new sealed url", "new second secret", "new sealed secret"]
    );
    let rows = format!("{:?}", journal::last_rows(&world.state, 99));
    assert!(!rows.contains("sealed url") && !rows.contains("second secret"));
}

#[test]
fn message_ids_are_not_reused_by_a_namesake_or_after_a_restore() {
    let id = |world: &World| notify::message_id(&world.state, ops(world).serial, 1);
    let mut world = with_ops();
    let first = id(&world);
    assert!(!first.contains('.'));
    by_root(&mut world, "remove");
    by_root(&mut world, "set");
    let second = id(&world);
    append(&mut world, 1);
    crate::kit::backup::restore(&mut world, true);
    assert!(first != second && id(&world) != second && id(&world) != first);
    assert_eq!((ops(&world).state(), unsent(&world)), (State::Active, vec![1]));
    assert!(
        palyra_state::backup::caveats(&world.state, false, false)
            .concat()
            .contains("ops")
    );
}

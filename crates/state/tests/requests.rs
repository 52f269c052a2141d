//! Tests of request deduplication: a retry gets the first reply, and an evicted request is never applied again.

use crate::kit::{self, World, commands, id_at, operator, replica};
use palyra_state::{Actor, Envelope, Id, access, dispatch, invariants, limits, meta, nodes, pairing, tables};
use prost::Message as _;

const HOUR: u64 = 3_600_000;

fn mint(world: &mut World, request_id: Id, code: &str) -> palyra_state::Applied {
    let command = commands::mint(world, code, "ticket");
    world.apply(&Envelope::new(request_id, operator("root"), command))
}

#[test]
fn retried_request_gets_the_original_reply_even_if_that_was_an_error() {
    let mut world = World::born();
    let (one, two) = (id_at(world.at, 1), id_at(world.at, 2));
    let first = mint(&mut world, one, "c1");
    world.advance(59 * 60_000);
    let again = mint(&mut world, one, "c2");
    assert!(again.duplicate && again.rows.is_empty());
    assert_eq!(first.reply, again.reply);
    let refused = mint(&mut world, two, "c1");
    assert_eq!(refused.reply.clone().unwrap_err().code(), "E0906");
    let again = mint(&mut world, two, "c3");
    assert!(again.duplicate);
    assert_eq!(again.reply, refused.reply);
}

#[test]
fn retry_is_refused_once_its_deduplication_record_is_evicted() {
    let mut world = World::born();
    let old = id_at(world.at, 1);
    mint(&mut world, old, "c1").reply.unwrap();
    world.advance(2 * HOUR);
    // The next request evicts the old one from the deduplication table, so the old id is now too old to accept.
    let fresh = id_at(world.at, 2);
    mint(&mut world, fresh, "c2").reply.unwrap();
    let late = mint(&mut world, old, "c3");
    assert_eq!(late.reply.unwrap_err().code(), "E0901");
    assert_eq!(pairing::codes(&world.state).len(), 2);
}

#[test]
fn reused_request_id_with_different_command_is_refused() {
    let mut world = World::born();
    let id = id_at(world.at, 1);
    mint(&mut world, id, "c1").reply.unwrap();
    let other = access::SetRole {
        name: "root".to_owned(),
        role: 0,
    };
    let applied = world.apply(&Envelope::new(id, operator("root"), other));
    assert_eq!(applied.reply.unwrap_err().code(), "E0903");
}

#[test]
fn different_callers_can_use_the_same_request_id() {
    let mut world = World::born();
    world.accept(
        operator("root"),
        commands::add_operator("alice", access::Role::Admin),
    );
    let id = id_at(world.at, 1);
    mint(&mut world, id, "c1").reply.unwrap();
    let command = commands::mint(&mut world, "c2", "ticket");
    let applied = world.apply(&Envelope::new(id, operator("alice"), command));
    assert!(!applied.duplicate && applied.reply.is_ok());
}

#[test]
fn request_id_with_a_timestamp_far_in_the_future_is_refused() {
    let mut world = World::born();
    let ahead = id_at(world.at + limits::REQUEST_AHEAD_MAX + 1, 1);
    assert_eq!(mint(&mut world, ahead, "c1").reply.unwrap_err().code(), "E0902");
    let within = id_at(world.at + limits::REQUEST_AHEAD_MAX, 1);
    mint(&mut world, within, "c1").reply.unwrap();
}

#[test]
fn leader_with_a_fast_clock_does_not_block_later_requests() {
    let mut world = World::born();
    world.advance(5 * HOUR);
    world.accept(
        replica(1),
        pairing::Expire {
            codes: Vec::new(),
            requests: Vec::new(),
        },
    );
    world.at -= 5 * HOUR;
    for number in 0..10 {
        let id = id_at(world.at + number, number);
        let applied = mint(&mut world, id, &format!("c{number}"));
        assert!(applied.reply.is_ok(), "{:?}", applied.reply);
    }
    assert_eq!(
        meta(&world.state).clock,
        world.at + 5 * HOUR,
        "the clock never goes back"
    );
}

#[test]
fn retry_is_deduplicated_despite_clock_skew() {
    // Three cases: the client's clock is behind, the client's clock is ahead, and the leader's clock was ahead.
    for (client, leader) in [(-3 * HOUR as i64, 0), (5 * HOUR as i64, 0), (0, 5 * HOUR)] {
        let mut world = World::born();
        world.advance(4 * HOUR);
        let at = world.at.checked_add_signed(client).unwrap();
        let first = mint(&mut world, id_at(at, 1), "c1");
        first.reply.as_ref().unwrap();
        world.at += leader;
        let other = id_at(world.at - leader, 2);
        mint(&mut world, other, "c2").reply.unwrap();
        world.at -= leader;
        for (number, code) in [(3, "c3"), (4, "c4"), (5, "c5")] {
            let id = id_at(world.at, number);
            let one = mint(&mut world, id, code);
            assert!(one.reply.is_ok());
            let again = mint(&mut world, id, code);
            assert!(again.duplicate, "{client} {leader}");
            assert_eq!(again.reply, one.reply);
        }
        // Skip the last case: after the leader's five-hour jump, the first request is over an hour old.
        if leader == 0 {
            world.advance(59 * 60_000);
            let again = mint(&mut world, id_at(at, 1), "c1");
            assert!(again.duplicate, "{client} {leader}");
            assert_eq!(again.reply, first.reply);
        }
    }
}

#[test]
fn client_is_not_blocked_after_correcting_its_fast_clock() {
    let mut world = World::born();
    let ahead = id_at(world.at + 20 * HOUR, 1);
    mint(&mut world, ahead, "c1").reply.unwrap();
    world.advance(3 * HOUR);
    for number in 2..8 {
        let id = id_at(world.at, number);
        mint(&mut world, id, &format!("c{number}")).reply.unwrap();
    }
    // The request is evicted one hour after the timestamp in its id.
    world.advance(19 * HOUR);
    for number in 10..16 {
        let id = id_at(world.at, number);
        mint(&mut world, id, &format!("c{number}")).reply.unwrap();
    }
    assert_eq!(mint(&mut world, ahead, "c1").reply.unwrap_err().code(), "E0901");
}

#[test]
fn command_from_an_unknown_caller_writes_nothing_but_metadata() {
    let mut world = World::born();
    let before = world.state.clone();
    let stranger = Actor::Operator {
        name: "mallory".to_owned(),
        fingerprint: kit::fingerprint("mallory"),
    };
    let command = commands::mint(&mut world, "c1", "pin");
    let applied = world.run(stranger, command);
    assert_eq!(applied.reply.unwrap_err().code(), "E0303");
    let written: Vec<_> = applied.writes.keys().collect();
    assert_eq!(written, [&tables::META.key(())]);
    assert_eq!(before.len(), world.state.len());
}

#[test]
fn one_caller_cannot_evict_the_deduplication_records_of_another() {
    let mut world = World::born();
    let node = world.pair("n1");
    let kept = id_at(world.at, 1);
    mint(&mut world, kept, "c1").reply.unwrap();
    world.checked = false;
    let register = commands::register(&mut world, "n1");
    let first = id_at(world.at, 1 << 30);
    for number in 0..limits::DEDUP_PER_ACTOR + 10 {
        let id = id_at(world.at, (1 << 30) + number);
        world
            .apply(&Envelope::new(id, node.clone(), register.clone()))
            .reply
            .unwrap();
    }
    let replay = world.apply(&Envelope::new(first, node, register));
    assert_eq!(replay.reply.unwrap_err().code(), "E0901");
    assert!(mint(&mut world, kept, "c2").duplicate);
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn periodic_cleanup_commands_are_not_deduplicated() {
    let mut world = World::born();
    let before = meta(&world.state).requests_seen;
    for _ in 0..5 {
        world.accept(Actor::System, palyra_state::dispatch::Expire { ids: Vec::new() });
    }
    assert_eq!(meta(&world.state).requests_seen, before);
}

#[test]
fn deduplication_table_always_evicts_the_oldest_request_id_first() {
    let mut world = World::born();
    world.checked = false;
    let pretend = |world: &mut World, seen: u64| {
        let mut known = meta(&world.state);
        known.requests_seen = seen;
        let row = [(tables::META.key(()), Some(known.encode_to_vec().into()))];
        world.state.absorb(&row.into());
    };
    let alice = operator("alice");
    let add = commands::add_operator("alice", access::Role::Admin);
    world.accept(operator("root"), add);
    let by_alice = |world: &mut World, id: Id, code: &str| {
        let command = commands::mint(world, code, "ticket");
        world.apply(&Envelope::new(id, alice.clone(), command))
    };
    let ahead: Vec<Id> = (0..8).map(|at| id_at(world.at + 20 * HOUR, at)).collect();
    for (number, id) in ahead.iter().enumerate() {
        mint(&mut world, *id, &format!("a{number}")).reply.unwrap();
    }
    // The table is full, so apply evicts the two oldest requests and two of those with future ids.
    pretend(&mut world, limits::DEDUP_MAX);
    let (now, next) = (id_at(world.at, 50), id_at(world.at, 51));
    by_alice(&mut world, now, "b0").reply.unwrap();
    pretend(&mut world, limits::DEDUP_MAX);
    let kept = |world: &World, id: Id| {
        let mut world = world.clone();
        mint(&mut world, id, "again").duplicate || by_alice(&mut world, id, "again").duplicate
    };
    assert!(!kept(&world, ahead[1]) && kept(&world, ahead[2]) && kept(&world, now));
    // The request that was added last has the oldest id, so it is evicted before those with future timestamps.
    by_alice(&mut world, next, "b1").reply.unwrap();
    assert!(!kept(&world, now) && !kept(&world, ahead[4]) && kept(&world, ahead[5]) && kept(&world, next));
}

#[test]
fn evicting_idempotency_keys_does_not_block_other_requests() {
    let mut world = World::born();
    let key = |number: u64| Id::from_key(&number.to_be_bytes());
    let ask = |world: &mut World, id: Id| {
        let command = access::SetRole {
            name: "root".to_owned(),
            role: access::Role::Admin as i32,
        };
        let applied = world.apply(&Envelope::new(id, operator("root"), command));
        applied
            .reply
            .map(|_| applied.duplicate)
            .map_err(|reject| reject.code())
    };
    assert_eq!(
        ask(&mut world, key(0)),
        Err("E0902".to_owned()),
        "as the level 3 answers"
    );
    for line in [
        "r1 cluster.update_replica_addresses id=1 host=r1 level=4",
        "system cluster.raise_feature_level level=4",
    ] {
        let (actor, command, _) = crate::script::parse(&mut world, line);
        world.accept(actor, command);
    }
    let timed = id_at(world.at, 1 << 40);
    assert_eq!(ask(&mut world, timed), Ok(false));
    world.checked = false;
    for number in 0..=limits::DEDUP_PER_ACTOR {
        assert_eq!(ask(&mut world, key(number)), Ok(false));
    }
    assert_eq!(ask(&mut world, key(1)), Ok(true));
    assert_eq!(ask(&mut world, timed), Ok(true));
    assert_eq!(ask(&mut world, key(0)), Ok(false), "the oldest key made room");
    assert!(invariants::check(&world.state).is_empty());
}

#[test]
fn token_with_future_request_ids_cannot_block_its_owner() {
    let mut world = World::born();
    for line in [
        "r1 cluster.update_replica_addresses id=1 host=r1 level=4",
        "system cluster.raise_feature_level level=4",
        "root access.create_token name=ci role=viewer",
    ] {
        let (actor, command, _) = crate::script::parse(&mut world, line);
        world.accept(actor, command);
    }
    world.checked = false;
    let (token, refused, _) =
        crate::script::parse(&mut world, "root/token:ci access.revoke_token of=root name=none");
    for number in 0..=limits::DEDUP_PER_ACTOR {
        let ahead = id_at(world.at + 3_600_000 + number, 1);
        assert!(
            world
                .apply(&Envelope::new(ahead, token.clone(), refused.clone()))
                .reply
                .is_err()
        );
    }
    let (root, revoke, _) = crate::script::parse(&mut world, "root access.revoke_token of=root name=ci");
    world.accept(root, revoke);
}

fn raise_to_level_7(world: &mut World) {
    for line in [
        "r1 cluster.update_replica_addresses id=1 host=r1 level=7",
        "system cluster.raise_feature_level level=7",
    ] {
        let (actor, command, _) = crate::script::parse(world, line);
        world.accept(actor, command);
    }
}

/// Registers `n1` with this version. Returns whether that was a retry, or else the code of the refusal.
fn register(world: &mut World, request_id: Id, version: u64) -> Result<bool, String> {
    let command = nodes::Register {
        device_id: world.id("n1"),
        platform: "linux/x86_64".to_owned(),
        agent_version: version.to_string(),
        ..Default::default()
    };
    let node = world.node("n1");
    let applied = world.apply(&Envelope::new(request_id, node, command));
    applied
        .reply
        .map(|_| applied.duplicate)
        .map_err(|reject| reject.code())
}

#[test]
fn machines_and_replicas_cannot_evict_the_reply_to_an_idempotency_key() {
    let mut world = World::born();
    raise_to_level_7(&mut world);
    world.pair("n1");
    let key = Id::from_key(b"deploy-17");
    mint(&mut world, key, "c1").reply.unwrap();
    let before = meta(&world.state);
    for number in 0..3 {
        let id = id_at(world.at, (1 << 30) + number);
        assert_eq!(register(&mut world, id, number), Ok(false));
    }
    let after = meta(&world.state);
    assert_eq!(after.requests_seen, before.requests_seen);
    assert_eq!(after.automatic_requests_seen, before.automatic_requests_seen);

    world.checked = false;
    for _ in 0..before.requests_seen + before.automatic_requests_seen {
        let full = palyra_state::Meta {
            automatic_requests_seen: limits::DEDUP_MAX,
            ..meta(&world.state)
        };
        let row = [(tables::META.key(()), Some(full.encode_to_vec().into()))];
        world.state.absorb(&row.into());
        world.advance(1);
        let line = "r1 cluster.update_replica_addresses id=1 host=r1 level=7";
        let (actor, command, _) = crate::script::parse(&mut world, line);
        world.accept(actor, command);
    }
    assert_eq!(meta(&world.state).requests_seen, before.requests_seen);
    assert!(mint(&mut world, key, "c2").duplicate);
}

#[test]
fn retried_registration_gets_its_reply_for_an_hour_even_across_the_upgrade() {
    let mut world = World::born();
    world.pair("n1");
    world.advance(1);
    let count = 3 * limits::DEDUP_RECENT as u64 + 2;
    // 7 has no factor in common with the count, so the ids are distinct and out of order.
    let ids = Vec::from_iter((0..count).map(|number| id_at(world.at, (1 << 30) + 7 * number % count)));
    assert_eq!(register(&mut world, ids[0], 0), Ok(false));
    raise_to_level_7(&mut world);
    for version in 1..count {
        assert_eq!(register(&mut world, ids[version as usize], version), Ok(false));
    }
    let device_id = world.id("n1");
    for id in &ids {
        assert_eq!(register(&mut world, *id, 0), Ok(true));
        let other = Envelope::new(*id, world.node("n1"), dispatch::AwaitMediation::default());
        assert_eq!(world.apply(&other).reply.unwrap_err().code(), "E0903");
    }
    let node = nodes::node(&world.state, device_id).unwrap();
    assert_eq!(node.agent_version, (count - 1).to_string());

    world.advance(2 * HOUR);
    for number in 0..count {
        let later = id_at(world.at, (1 << 30) + number);
        assert_eq!(register(&mut world, later, 99), Ok(false));
    }
    for id in ids {
        assert_eq!(register(&mut world, id, 0), Err("E0901".to_owned()));
    }
}

#[test]
fn busy_node_keeps_as_many_replies_as_any_actor() {
    let mut world = World::born();
    raise_to_level_7(&mut world);
    world.pair("n1");
    world.advance(1);
    world.checked = false;
    let surplus = 2 * limits::DEDUP_RECENT;
    let ids = (0..limits::DEDUP_PER_ACTOR + surplus as u64).map(|number| id_at(world.at, (1 << 30) + number));
    let ids = Vec::from_iter(ids);
    for id in &ids {
        assert_eq!(register(&mut world, *id, 1), Ok(false));
    }
    world.checked = true;
    assert_eq!(register(&mut world, ids[0], 1), Err("E0901".to_owned()));
    assert_eq!(register(&mut world, ids[surplus], 1), Ok(true));
}

#[test]
fn reset_of_log_time_keeps_the_other_replies_of_a_page_with_an_id_from_the_future() {
    let mut world = World::born();
    raise_to_level_7(&mut world);
    world.pair("n1");
    world.advance(1);
    let true_time = world.at;
    crate::time_jumps::jump(&mut world, 3 * 24 * HOUR);
    let futures = (0..limits::DEDUP_RECENT as u64).map(|number| id_at(world.at, (1 << 30) + number));
    let futures = Vec::from_iter(futures);
    let ids = (0..3).map(|number| id_at(true_time, (1 << 30) + number));
    let ids = Vec::from_iter(ids);
    for id in ids.iter().chain(&futures) {
        assert_eq!(register(&mut world, *id, 1), Ok(false));
    }
    crate::time_jumps::reset(&mut world, 3 * 24 * HOUR);
    for id in ids {
        assert_eq!(register(&mut world, id, 2), Ok(true));
    }
    for id in futures {
        assert_eq!(register(&mut world, id, 2), Err("E0902".to_owned()));
    }
}

#[test]
fn node_with_few_requests_in_each_hour_never_uses_the_shared_table() {
    let mut world = World::born();
    raise_to_level_7(&mut world);
    world.pair("n1");
    let before = meta(&world.state);
    for version in 0..2 * limits::DEDUP_RECENT as u64 {
        world.advance(HOUR / 4);
        let id = id_at(world.at, 1 << 30);
        assert_eq!(register(&mut world, id, version), Ok(false));
        let after = meta(&world.state);
        assert_eq!(after.automatic_requests_seen, before.automatic_requests_seen);
        assert_eq!(after.requests_seen, before.requests_seen);
    }
}

#[test]
fn removed_device_keeps_its_floor_but_no_replies() {
    let mut world = World::born();
    raise_to_level_7(&mut world);
    world.pair("n1");
    world.advance(1);
    let last = id_at(world.at, 1 << 30);
    assert_eq!(register(&mut world, last, 1), Ok(false));
    let remove = palyra_state::identity::RemoveDevice {
        device_id: world.id("n1"),
        reason: String::new(),
        revoke: true,
    };
    world.accept(operator("root"), remove);
    let requesters = tables::RECENT_REQUESTS.ids(&world.state, (), None, 9);
    assert_eq!(requesters.len(), 1);
    let record = tables::RECENT_REQUESTS.get(&world.state, requesters[0]).unwrap();
    assert_eq!((record.floor, record.replies.len()), (last, 0));
}

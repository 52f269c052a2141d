//! Jumps of log time: the hold on deletions, and setting the time back.

use std::collections::BTreeSet;

use palyra_state::clock::{self, ResetTime};
use palyra_state::limits::{DAY, FEATURE_LEVEL, HOUR, MINUTE};
use palyra_state::{
    Actor, Applied, Command, Envelope, Fingerprint, Position, Reply, access, apply, ca, identity, journal,
    meta, runs, tables, workers,
};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use prost::encoding::{WireType, decode_key, decode_varint};

use crate::kit::rights::{add_service, sign_in};
use crate::kit::{T0, World, fingerprint, id_at, operator, replica};
use crate::props::history::step;
use crate::props::play_unchecked;

fn current() -> World {
    let mut world = World::born();
    world.raise_level(FEATURE_LEVEL);
    world
}

/// Sets log time back by `by`, as a replica would.
pub(crate) fn reset(world: &mut World, by: u64) -> Applied {
    let before = meta(&world.state);
    let log_ms = (world.at - before.set_back_ms).max(before.clock);
    let command = ResetTime {
        correction: clock::plan_reset(&world.state, log_ms, log_ms - by),
        earlier_ms: before.set_back_ms,
        asked_by: "root on r1".to_owned(),
    };
    world.accept(replica(1), command)
}

/// Applies the first command of a new leader, `later` milliseconds after the last entry.
pub(crate) fn restart(world: &mut World, later: u64, command: impl Into<Command>) {
    world.advance(later);
    world.index += 1;
    let envelope = Envelope::new(id_at(world.at, world.index), Actor::System, command);
    let position = Position {
        term: meta(&world.state).term + 1,
        index: world.index,
    };
    let applied = apply(&world.state, position, world.at, &envelope, &envelope.encode());
    world.state.absorb(&applied.writes);
}

/// Raises the feature level, and starts the cluster with clocks that are ahead by `by`.
pub(crate) fn jump(world: &mut World, by: u64) {
    world.raise_level(FEATURE_LEVEL);
    restart(world, by, journal::Trim {});
}

fn token_key(name: &str) -> Fingerprint {
    access::token_key(name.as_bytes())
}

fn create_token(world: &mut World, name: &str, ttl_ms: u64) {
    let command = access::CreateToken {
        name: name.to_owned(),
        key: token_key(name),
        ttl_ms,
        ..Default::default()
    };
    world.accept(operator("root"), command);
}

fn is_valid(world: &World, name: &str) -> bool {
    access::check_token(
        &world.state,
        token_key(name),
        "root",
        palyra_state::clock(&world.state),
    )
    .is_ok()
}

#[test]
fn reset_revives_only_the_tokens_that_are_valid_by_the_true_time() {
    let mut world = current();
    create_token(&mut world, "day", DAY);
    create_token(&mut world, "month", 30 * DAY);
    create_token(&mut world, "revoked", DAY);
    create_token(&mut world, "over", 10 * MINUTE);
    restart(&mut world, 2 * DAY, journal::Trim {});
    create_token(&mut world, "over-meanwhile", 10 * MINUTE);
    create_token(&mut world, "new", 2 * HOUR);
    let revoke = access::RevokeToken {
        operator: "root".to_owned(),
        name: "revoked".to_owned(),
        ..Default::default()
    };
    world.accept(operator("root"), revoke);
    assert!(!is_valid(&world, "day"));

    world.advance(HOUR);
    reset(&mut world, 2 * DAY);
    assert_eq!(palyra_state::clock(&world.state), T0 + HOUR);
    let names = ["day", "month", "revoked", "over", "over-meanwhile", "new"];
    let valid: Vec<_> = names.into_iter().filter(|name| is_valid(&world, name)).collect();
    assert_eq!(valid, ["day", "month", "new"]);
    let expiry = |name| access::token(&world.state, token_key(name)).unwrap().expires_at;
    assert_eq!((expiry("month"), expiry("new")), (T0 + 30 * DAY, T0 + 2 * HOUR));
}

#[test]
fn reset_without_a_visible_jump_revives_nothing() {
    let mut world = current();
    create_token(&mut world, "over", HOUR);
    world.advance(2 * HOUR);
    create_token(&mut world, "later", HOUR);
    reset(&mut world, 90 * MINUTE);
    assert!(!is_valid(&world, "over") && is_valid(&world, "later"));
}

#[test]
fn jump_of_some_hours_is_found_without_samples_if_it_fits_the_error() {
    for (gap, days_later, lost) in [
        (12 * HOUR + MINUTE, 0, 0),
        (12 * HOUR + MINUTE, 3, 0),
        (9 * HOUR, 3, 12 * HOUR),
        (15 * HOUR, 3, 12 * HOUR),
    ] {
        let mut world = current();
        create_token(&mut world, "month", 30 * DAY);
        restart(&mut world, gap, journal::Trim {});
        for half_day in 0..2 * days_later {
            create_token(&mut world, &format!("t{half_day}"), DAY);
            world.advance(12 * HOUR);
        }
        reset(&mut world, 12 * HOUR);
        let token = access::token(&world.state, token_key("month")).unwrap();
        assert_eq!(token.expires_at, T0 + 30 * DAY - lost, "{gap}, {days_later}");
    }
}

#[test]
fn token_that_expired_in_a_real_outage_stays_expired() {
    let mut world = current();
    create_token(&mut world, "day", DAY);
    restart(&mut world, 60 * HOUR, journal::Trim {});
    // The clocks were three days ahead from the beginning.
    reset(&mut world, 3 * DAY);
    assert!(!is_valid(&world, "day"));
}

#[test]
fn old_outage_is_not_taken_for_a_small_jump() {
    let mut world = current();
    world.advance(3 * DAY);
    for day in 0..4 {
        create_token(&mut world, &format!("t{day}"), 3 * DAY);
        world.advance(12 * HOUR);
    }
    reset(&mut world, 2 * HOUR);
    assert!(is_valid(&world, "t0"));
}

#[test]
fn token_from_the_wrong_time_expires_while_the_cluster_is_off() {
    let mut world = current();
    world.advance(2 * DAY);
    create_token(&mut world, "short", HOUR);
    // Three hours pass, during which log time stands still.
    reset(&mut world, 2 * DAY - 3 * HOUR);
    assert!(!is_valid(&world, "short"));
}

#[test]
fn entries_in_flight_and_a_second_reset_do_not_move_the_time_again() {
    let mut world = current();
    world.advance(2 * DAY);
    let command = ResetTime {
        correction: clock::plan_reset(&world.state, world.at, T0),
        earlier_ms: 0,
        asked_by: String::new(),
    };
    world.accept(replica(1), command.clone());
    world.advance(7);
    let second = world.accept(replica(1), command);
    assert!(matches!(second.reply, Ok(Reply::Counted(counted)) if counted.count == 0));
    assert_eq!(palyra_state::clock(&world.state), T0 + 7);
}

#[test]
fn request_ids_from_the_future_lock_nobody_out() {
    let mut world = current();
    world.advance(3 * DAY);
    for round in 0..8 {
        create_token(&mut world, &format!("t{round}"), DAY);
        // Later requests evict the earlier ones, which raises the floor of their actor.
        world.advance(2 * HOUR);
    }
    reset(&mut world, 3 * DAY);
    let command = access::CreateToken {
        name: "after".to_owned(),
        key: token_key("after"),
        ttl_ms: DAY,
        ..Default::default()
    };
    let request_id = id_at(palyra_state::clock(&world.state), 1);
    let applied = world.apply(&Envelope::new(request_id, operator("root"), command));
    assert!(applied.reply.is_ok(), "{:?}", applied.reply);
}

#[test]
fn request_id_may_be_as_late_as_the_replicas_clocks_but_not_much_later() {
    let mut world = current();
    for (wall_ahead, is_accepted) in [(None, false), (Some(18 * DAY), false), (Some(20 * DAY), true)] {
        let command = access::CreateToken {
            name: "paused".to_owned(),
            key: token_key("paused"),
            ttl_ms: DAY,
            ..Default::default()
        };
        let mut envelope = Envelope::new(id_at(world.at + 20 * DAY, 1), operator("root"), command);
        envelope.clocks.wall_ms = wall_ahead.map(|ahead| world.at + ahead);
        assert_eq!(
            world.apply(&envelope).reply.is_ok(),
            is_accepted,
            "{wall_ahead:?}"
        );
    }
}

#[test]
fn lease_that_a_jump_has_passed_stays_with_its_worker_for_its_ttl() {
    type Ending = fn(&runs::Lease) -> (Actor, Command);
    let endings: [Ending; 4] = [
        expire,
        |lease| {
            let revoke = runs::RevokeLease {
                lease_id: lease.id,
                ..Default::default()
            };
            (operator("root"), revoke.into())
        },
        |lease| {
            let revoke = identity::RevokeDevice {
                device_id: lease.worker_id,
                ..Default::default()
            };
            (operator("root"), revoke.into())
        },
        |lease| {
            let quarantine = workers::Quarantine {
                worker_id: lease.worker_id,
                reason: "test".to_owned(),
            };
            (operator("root"), quarantine.into())
        },
    ];
    for ending in endings {
        let (mut world, _, lease) = crate::runs::stage(1);
        world.advance(lease.ttl + 1);
        let steps = [
            (ending(&lease), 0, runs::LeaseState::Ending),
            (expire(&lease), lease.ttl - 1, runs::LeaseState::Ending),
            (expire(&lease), lease.ttl, runs::LeaseState::Ended),
        ];
        for ((actor, command), steady_for_ms, state) in steps {
            let mut envelope = Envelope::new(id_at(world.at, world.index), actor, command);
            envelope.clocks.steady_for_ms = Some(steady_for_ms);
            world.apply(&envelope).reply.unwrap();
            assert_eq!(
                runs::lease(&world.state, lease.id).unwrap().state(),
                state,
                "{envelope:?}"
            );
        }
    }
}

fn expire(lease: &runs::Lease) -> (Actor, Command) {
    let expire = runs::Expire {
        leases: vec![lease.id],
        runs: Vec::new(),
    };
    (Actor::System, expire.into())
}

#[test]
fn revoked_certificate_returns_to_the_revocation_list() {
    let mut world = current();
    world.pair("stolen");
    let revoke = identity::RevokeDevice {
        device_id: world.id("stolen"),
        reason: String::new(),
    };
    world.accept(operator("root"), revoke);
    world.advance(700 * DAY);
    let list = crate::kit::commands::crl(1, 1, world.index, world.at);
    world.accept(replica(1), list);
    assert!(ca::revoked_of(&world.state, 1, 1, T0, 9).is_empty());

    reset(&mut world, 700 * DAY);
    let listed = ca::revoked_of(&world.state, 1, 1, T0, 9);
    assert_eq!(listed[0].fingerprint, fingerprint("stolen"));
    assert!(ca::crls(&world.state).is_empty(), "the list was for the future");
}

#[test]
fn journal_is_not_trimmed_for_a_day_after_a_jump() {
    let mut world = current();
    let first_row = |world: &World| meta(&world.state).journal_first;
    let before = first_row(&world);
    restart(&mut world, 700 * DAY, journal::Trim {});
    world.advance(DAY - MINUTE);
    assert!(!journal::is_trim_due(&world.state, world.at));
    world.accept(Actor::System, journal::Trim {});
    assert_eq!(first_row(&world), before);

    world.advance(MINUTE);
    world.accept(Actor::System, journal::Trim {});
    assert_ne!(first_row(&world), before);
}

#[test]
fn journal_is_not_trimmed_for_a_day_after_a_restore_with_a_clock_that_is_ahead() {
    let mut world = current();
    let before = meta(&world.state).journal_first;
    world.advance(700 * DAY);
    crate::kit::backup::restore(&mut world, true);
    world.accept(Actor::System, journal::Trim {});
    assert_eq!(meta(&world.state).journal_first, before);
}

#[test]
fn id_token_that_was_used_before_a_jump_stays_used_after_the_reset() {
    let mut world = current();
    world.accept(operator("root"), add_service("ci", world.at + 30 * DAY));
    let first = access::PipelineSignIn {
        id_token_valid_for_ms: HOUR,
        ..sign_in("ci", "first")
    };
    world.accept(replica(1), first.clone());
    jump(&mut world, 2 * DAY);
    reset(&mut world, 2 * DAY);
    world.advance(MINUTE);
    let mut is_accepted = |command: access::PipelineSignIn| {
        let request_id = id_at(T0 + MINUTE, world.index);
        let envelope = Envelope::new(request_id, replica(1), command);
        world.apply(&envelope).reply.is_ok()
    };
    assert!(is_accepted(sign_in("ci", "second")));
    assert!(!is_accepted(access::PipelineSignIn {
        key: token_key("replayed"),
        ..first
    }));
}

#[test]
fn reset_keeps_the_journal_if_no_single_jump_explains_the_error() {
    let cases: [(u64, &[u64], bool); 3] = [
        (20 * MINUTE, &[700 * DAY], true),
        (0, &[700 * DAY, 2 * HOUR], true),
        (0, &[900 * DAY, 700 * DAY], false),
    ];
    for (lead, jumps, keeps_tokens) in cases {
        let mut world = current();
        create_token(&mut world, "month", 30 * DAY);
        create_token(&mut world, "over", 10 * MINUTE);
        world.advance(15 * MINUTE);
        create_token(&mut world, "last", DAY);
        let first_row = meta(&world.state).journal_first;
        for jump in jumps {
            restart(&mut world, *jump, journal::Trim {});
            let list = crate::kit::commands::crl(1, 1, world.index, world.at);
            world.accept(replica(1), list);
        }
        reset(&mut world, lead + jumps.iter().sum::<u64>());
        world.accept(Actor::System, journal::Trim {});
        assert_eq!(meta(&world.state).journal_first, first_row, "{jumps:?}");
        assert_eq!(is_valid(&world, "month"), keeps_tokens, "{jumps:?}");
        assert!(!is_valid(&world, "over"), "{jumps:?}");
    }
}

#[test]
fn hold_survives_a_restart_but_does_not_grow_with_nightly_outages() {
    let mut world = current();
    let held = |world: &World| world.at - clock::deletion_time(&world.state, world.at);
    for _ in 0..20 {
        restart(&mut world, 16 * HOUR, journal::Trim {});
        assert!((16 * HOUR..=48 * HOUR).contains(&held(&world)));
        world.advance(8 * HOUR);
        world.accept(Actor::System, journal::Trim {});
    }
    restart(&mut world, 700 * DAY, journal::Trim {});
    world.advance(20 * HOUR);
    world.accept(Actor::System, journal::Trim {});
    restart(&mut world, 2 * HOUR, journal::Trim {});
    assert!(held(&world) > 700 * DAY);
}

/// Collects the paths of the fields whose value `is_time`. It takes any bytes that parse as a message for one.
fn find_times(mut bytes: &[u8], path: &str, is_time: &dyn Fn(u64) -> bool) -> Option<Vec<String>> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let (tag, wire_type) = decode_key(&mut bytes).ok()?;
        let path = format!("{path}.{tag}");
        match wire_type {
            WireType::Varint => found.extend(is_time(decode_varint(&mut bytes).ok()?).then_some(path)),
            WireType::LengthDelimited => {
                let length = decode_varint(&mut bytes).ok()? as usize;
                let (inner, rest) = bytes.split_at_checked(length)?;
                found.extend(find_times(inner, &path, is_time).unwrap_or_default());
                bytes = rest;
            }
            WireType::SixtyFourBit => bytes = bytes.get(8..)?,
            WireType::ThirtyTwoBit => bytes = bytes.get(4..)?,
            WireType::StartGroup | WireType::EndGroup => return None,
        }
    }
    Some(found)
}

/// The stored times that a reset leaves alone, by the start of their path.
const UNCORRECTED: &[&str] = &[
    // Hashed, sent or compared as they were written.
    "journal.",
    "workers.7.1.",
    "tapes.",
    "requests_seen.",
    "secrets.",
    "deployment_revisions.",
    "time_corrections.",
    // Wall time: the validity of certificates, occurrences of schedules, and past windows of budgets.
    "certificates.",
    "replicas.",
    "authorities.7",
    "bans.",
    "bans_due key",
    "revoked.3",
    "schedules.",
    "budget_history",
];

fn config() -> ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|text| text.parse().ok());
    ProptestConfig {
        cases: cases.unwrap_or(4),
        rng_seed: RngSeed::Fixed(7),
        // A failure names the field or the invariant, and each further attempt takes seconds.
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    /// The whole history counts as wrong here, so every log time in the state must go back.
    #[test]
    fn reset_corrects_every_stored_time(steps in prop::collection::vec(step(), 60..110)) {
        let mut world = play_unchecked(&steps[..steps.len() / 2 * 2]);
        let lease_times = |world: &World| {
            let now = palyra_state::clock(&world.state);
            let leases = tables::LEASES.list(&world.state, (), usize::MAX);
            Vec::from_iter(leases.iter().map(|lease: &runs::Lease| lease.deadline_at.saturating_sub(now)))
        };
        world.run(Actor::System, journal::Trim {});
        let left = lease_times(&world);
        reset(&mut world, 3_000 * DAY);
        prop_assert_eq!(lease_times(&world), left);

        let is_wrong = |time: u64| (T0 - 1_000 * DAY..T0 + 1_000 * DAY).contains(&time);
        let mut missed = BTreeSet::new();
        for (key, value) in world.state.iter() {
            let table = tables::ALL.iter().find(|(tag, _)| *tag == key[0]).unwrap().1;
            missed.extend(find_times(value, table, &is_wrong).unwrap_or_default());
            // The invariants compare the other indexes with their records.
            let has_time = key.array_windows().any(|bytes| is_wrong(u64::from_be_bytes(*bytes)));
            if has_time && table.ends_with("_due") {
                missed.insert(format!("{table} key"));
            }
        }
        missed.retain(|path| !UNCORRECTED.iter().any(|start| path.starts_with(start)));
        prop_assert!(missed.is_empty(), "correct {missed:?} in `on_time_reset`");
    }

    /// `World` checks the invariants after the reset.
    #[test]
    fn reset_after_a_jump_keeps_the_invariants(mut steps in prop::collection::vec(step(), 60..110)) {
        steps.truncate(steps.len() / 2 * 2);
        steps[40].wait = 2 * DAY;
        let mut world = play_unchecked(&steps);
        reset(&mut world, 2 * DAY);
        prop_assert_ne!(clock::corrections(&world.state).applied[0].last_right, 0);
    }
}

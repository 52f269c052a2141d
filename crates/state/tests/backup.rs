//! What a restore ends, whom it lets in again, and when the schedule is due.

use palyra_state::backup::{Readmit, Record, SetSchedule, backups};
use palyra_state::identity::{self, CertificateKind, NewCertificate};
use palyra_state::{Actor, approvals, dispatch, leases, limits, nodes, tables};

use crate::kit::backup::{readmit, restore, schedule, stored};
use crate::kit::{World, certificate, commands, fingerprint, fleet, operator, replica};

const UNKNOWN: &str = "E0303";

fn with_a_node() -> World {
    let mut world = World::born();
    world.pair("n1");
    world
}

fn node(world: &mut World, certificate: &str) -> Actor {
    Actor::Node {
        device_id: world.id("n1"),
        fingerprint: fingerprint(certificate),
    }
}

#[test]
fn a_lost_certificate_replaces_the_known_one_until_its_holder_renews() {
    let mut world = with_a_node();
    let (lost, register) = (
        readmit(&mut world, "n1", "lost"),
        commands::register(&mut world, "n1"),
    );
    world.raise_level(4);
    world.refuse(UNKNOWN, Actor::System, lost.clone());
    restore(&mut world, true);
    world.accept(Actor::System, lost);
    let [old, readmitted, renewed] = ["n1", "lost", "renewed"].map(|name| node(&mut world, name));
    assert!(world.run(old, register.clone()).reply.is_err());
    let renew = identity::RenewCertificate {
        device_id: world.id("n1"),
        certificate: NewCertificate {
            authority: 2,
            ..certificate("renewed")
        },
        counter: 7,
        source: String::new(),
    };
    world.accept(readmitted, renew);
    world.accept(renewed, register);
    let stolen = readmit(&mut world, "n1", "stolen");
    world.refuse(UNKNOWN, Actor::System, stolen);
}

#[test]
fn no_other_certificate_is_readmitted() {
    let cases: [fn(&mut World, &mut Readmit); 5] = [
        |_, older| older.certificate.not_before -= 1_000,
        |_, after_the_restore| after_the_restore.certificate.not_before += 60_000,
        |world, stranger| stranger.subject = world.id("n2").to_string(),
        |_, of_a_replica| {
            (of_a_replica.kind, of_a_replica.subject) = (CertificateKind::Replica.into(), "2".to_owned())
        },
        |world, _| {
            let revoke = commands::revoke(world, "n1");
            world.accept(operator("root"), revoke);
        },
    ];
    for change in cases {
        let mut world = with_a_node();
        restore(&mut world, true);
        let mut lost = readmit(&mut world, "n1", "lost");
        change(&mut world, &mut lost);
        world.refuse(UNKNOWN, Actor::System, lost);
    }
    let mut world = with_a_node();
    restore(&mut world, false);
    let lost = readmit(&mut world, "n1", "lost");
    world.refuse(UNKNOWN, Actor::System, lost);
}

#[test]
fn what_the_lost_cluster_may_have_used_is_not_used_again() {
    let (mut world, root) = (with_a_node(), operator("root"));
    let mut register = commands::register(&mut world, "n1");
    register.capabilities = vec![
        commands::capability("pay", nodes::Effect::Once),
        commands::capability("read", nodes::Effect::Idempotent),
    ];
    let n1 = world.node("n1");
    world.accept(n1, register);
    for name in ["pay", "read"] {
        let submit = commands::submit(&mut world, name, "n1", name);
        world.accept(root.clone(), submit);
    }
    let (code, token) = (
        commands::mint(&mut world, "open", "ticket"),
        commands::mint_token(&mut world, "t", "r2"),
    );
    world.accept(root.clone(), code);
    world.accept(root.clone(), token);
    fleet::policy(&mut world, 1);
    fleet::lax(&mut world);
    fleet::ready(&mut world, "w", &[]);
    fleet::grant(&mut world, "unstarted", "lint");
    for name in ["leased", "queued"] {
        fleet::grant(&mut world, name, "lint");
        let start = leases::StartRun {
            run_id: world.id(name),
            tool: "lint".to_owned(),
            params: "{}".into(),
            ..Default::default()
        };
        world.accept(root.clone(), start);
    }

    restore(&mut world, true);
    let [pay, read, unstarted] = ["pay", "read", "unstarted"].map(|name| world.id(name));
    let state = &world.state;
    let jobs = [pay, read].map(|id| dispatch::dispatch(state, id).unwrap().state());
    assert_eq!(jobs, [dispatch::State::SessionLost, dispatch::State::Queued]);
    assert_eq!(
        approvals::grant_of_run(state, unstarted).unwrap().state(),
        approvals::GrantState::Revoked
    );
    let runs: Vec<_> = leases::runs(state, None, 9)
        .iter()
        .map(leases::Run::state)
        .collect();
    assert_eq!(runs, [leases::RunState::Cancelling, leases::RunState::Cancelled]);
    assert!(
        tables::CODES_OPEN.list(state, (), 1).is_empty() && tables::JOIN_TOKENS.list(state, (), 1).is_empty()
    );
    assert!(
        world.run(replica(1), stored(1, 0)).reply.is_err(),
        "a lost replica acts no more"
    );
}

#[test]
fn a_later_restore_of_one_backup_begins_above_what_the_earlier_has_written() {
    let (mut first, mut second) = (with_a_node(), with_a_node());
    restore(&mut first, true);
    second.advance(60_000);
    restore(&mut second, true);
    assert!(second.index > first.index + 60 * 50_000);
}

#[test]
fn the_schedule_goes_by_its_own_runs_and_retries_failures_sooner() {
    let mut world = World::born();
    world.raise_level(4);
    world.accept(
        operator("root"),
        SetSchedule {
            schedule: Some(schedule()),
        },
    );
    let revision = world.index;
    for other in [0, revision - 1] {
        world.accept(replica(1), stored(3, other));
        assert!(backups(&world.state).next_at().unwrap() <= world.at);
    }
    world.accept(
        replica(1),
        Record {
            revision,
            failure: "full".to_owned(),
            ..Record::default()
        },
    );
    assert_eq!(
        backups(&world.state).next_at(),
        Some(world.at + 5 * limits::MINUTE)
    );
    world.accept(replica(1), stored(2, revision));
    let known = backups(&world.state);
    assert_eq!(known.next_at(), Some(world.at + schedule().every));
    assert!(!known.is_trial_due(world.at) && known.is_trial_due(world.at + limits::DAY));
    assert_eq!(
        known.newest.unwrap().index,
        3,
        "the newest backup never gets older"
    );
}

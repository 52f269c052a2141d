//! Tests of backups: what a restore invalidates, which certificates it readmits, and when a backup is due.

use palyra_state::backup::{Readmit, Record, Schedule, SetSchedule, Step, backups, caveats};
use palyra_state::identity::{self, CertificateKind, NewCertificate};
use palyra_state::{Actor, approvals, ca, dispatch, limits, nodes, runs, tables, vault};

use crate::kit::backup::{readmit, restore, schedule, stored};
use crate::kit::{World, certificate, commands, fingerprint, leasing, operator, replica};
use crate::script;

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
fn restored_cluster_readmits_a_lost_certificate_until_the_node_renews() {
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
fn restored_cluster_does_not_readmit_ineligible_certificates() {
    let cases: [fn(&mut World, &mut Readmit); 9] = [
        |_, of_another_key| of_another_key.is_issuer_known = false,
        |_, backdated_by_the_new_cluster| backdated_by_the_new_cluster.certificate.authority = 2,
        |world, _| world.advance(30 * limits::DAY),
        |world, _| {
            let first = readmit(world, "n1", "first");
            world.accept(Actor::System, first);
        },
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
fn clock_that_was_behind_at_the_restore_locks_no_renewed_node_out() {
    let mut world = with_a_node();
    world.raise_level(limits::FEATURE_LEVEL);
    restore(&mut world, true);
    let mut lost = readmit(&mut world, "n1", "lost");
    lost.certificate.not_before += 2 * limits::HOUR;
    world.refuse(UNKNOWN, Actor::System, lost.clone());
    world.advance(3 * limits::HOUR);
    world.accept(Actor::System, lost);
}

#[test]
fn short_lived_certificate_signed_in_the_same_second_as_its_predecessor_is_readmitted() {
    let mut world = with_a_node();
    world.raise_level(5);
    restore(&mut world, true);
    let mut lost = readmit(&mut world, "n1", "lost");
    // Valid for 15 s and backdated by 3.75 s, from 0.7 s after the predecessor, with both dates rounded down.
    let predecessor = lost.certificate.not_before + 5 * limits::MINUTE;
    (lost.certificate.not_before, lost.certificate.not_after) = (predecessor - 4_000, predecessor + 15_000);
    let mut older = lost.clone();
    older.certificate.not_before -= 2_000;
    world.refuse(UNKNOWN, Actor::System, older);
    world.accept(Actor::System, lost);
}

fn play(world: &mut World, lines: &[&str]) {
    for line in lines {
        let (actor, command, _) = script::parse(world, line);
        world.accept(actor, command);
    }
}

fn of_operator(name: &str) -> Readmit {
    Readmit {
        kind: CertificateKind::Operator.into(),
        subject: name.to_owned(),
        certificate: certificate("lost by an operator"),
        is_issuer_known: true,
    }
}

fn by_unknown_authority(mut lost: Readmit, issuer: (u64, u32)) -> Readmit {
    (lost.certificate.authority, lost.certificate.authority_number) = issuer;
    lost.is_issuer_known = false;
    lost
}

#[test]
fn restored_cluster_readmits_certificates_only_from_plausible_issuers() {
    // At the backup, replica 1 has its second intermediate CA and replica 2 is removed. The restore creates replica 3.
    for (issuer, is_issuer_known, booked_to) in [
        ((1, 1), true, None),
        ((1, 1), false, None),
        ((2, 1), true, None),
        ((2, 2), false, None),
        ((1, 2), true, Some((1, 2))),
        ((1, 3), false, Some((0, 1))),
        ((3, 1), false, Some((0, 1))),
        ((4, 1), false, Some((0, 1))),
    ] {
        let mut world = with_a_node();
        world.accept(replica(1), commands::rotate_authority(1, 2, 1));
        play(
            &mut world,
            &[
                "root cluster.mint_join_token token=t2 name=r2",
                "r1 cluster.allocate_replica token=t2 name=r2",
                "r1 cluster.admit_replica id=2 name=r2 root=1",
                "root cluster.remove_replica id=2",
            ],
        );
        restore(&mut world, true);
        let idle = ca::RetireAuthority {
            replica_id: 1,
            number: 2,
        };
        assert!(world.run(Actor::System, idle).reply.is_err());
        let lost = by_unknown_authority(readmit(&mut world, "n1", "lost"), issuer);
        world.run(
            Actor::System,
            Readmit {
                is_issuer_known,
                ..lost
            },
        );
        let recorded = identity::certificate_by_fingerprint(&world.state, fingerprint("lost"));
        assert_eq!(recorded.map(|found| found.issuer()), booked_to, "{issuer:?}");
    }
}

#[test]
fn restored_cluster_does_not_readmit_a_certificate_from_a_retired_ca() {
    let mut world = with_a_node();
    restore(&mut world, true);
    world.accept(replica(2), commands::rotate_authority(2, 2, 1));
    world.advance(2 * limits::DAY);
    world.accept(
        Actor::System,
        ca::RetireAuthority {
            replica_id: 2,
            number: 1,
        },
    );
    world.refuse(
        UNKNOWN,
        Actor::System,
        by_unknown_authority(of_operator("root"), (2, 1)),
    );
}

#[test]
fn admin_created_by_an_abandoned_restore_cannot_access_a_later_restore() {
    let mut world = with_a_node();
    for _ in 0..2 {
        restore(&mut world, true);
        for replica_id in 2..5 {
            let stranger = by_unknown_authority(of_operator("restored"), (replica_id, 1));
            world.refuse(UNKNOWN, Actor::System, stranger);
        }
    }
    world.accept(Actor::System, of_operator("root"));
}

#[test]
fn certificate_missing_from_the_backup_can_be_revoked_after_a_restore() {
    let (mut world, lost) = (World::born(), of_operator("root"));
    let revoke = identity::RevokeOperatorCertificate {
        fingerprint: lost.certificate.fingerprint(),
        reason: String::new(),
    };
    world.refuse(UNKNOWN, operator("root"), revoke.clone());
    restore(&mut world, true);
    world.accept(operator("restored"), revoke);
    world.refuse(UNKNOWN, Actor::System, lost.clone());
    restore(&mut world, true);
    world.refuse(UNKNOWN, Actor::System, lost);
}

#[test]
fn root_ca_rotation_waits_for_an_operator_readmitted_after_a_restore() {
    let (mut world, admin) = (with_a_node(), operator("restored"));
    restore(&mut world, true);
    world.accept(Actor::System, by_unknown_authority(of_operator("root"), (5, 1)));
    world.accept(admin.clone(), commands::begin_root("2"));
    assert!(caveats(&world.state, false, false)[0].contains("both roots are trusted again"));
    play(&mut world, &["r2 ca.replica_ready replica=2 step=2"]);
    world.accept(admin.clone(), commands::advance_root(ca::Phase::Distribute));
    play(
        &mut world,
        &[
            "r2 ca.replica_ready replica=2 step=3",
            "r2 ca.certify_authority replica=1 number=1 root=2",
            "r2 ca.certify_authority replica=2 number=1 root=2",
        ],
    );
    let everybody = ca::Acknowledge {
        generation: ca::ca(&world.state).generation,
        devices: vec![world.id("n1")],
        operators: vec!["root".to_owned(), "restored".to_owned()],
    };
    world.accept(replica(2), everybody);
    let end = commands::advance_root(ca::Phase::Issue);
    world.refuse("E0705", admin.clone(), end.clone());
    let renew = identity::RenewOperatorCertificate {
        name: "root".to_owned(),
        certificate: NewCertificate {
            authority: 2,
            ..certificate("renewed")
        },
    };
    world.accept(admin.clone(), renew);
    let renewed = Actor::Operator {
        name: "root".to_owned(),
        fingerprint: fingerprint("renewed"),
    };
    world.accept(renewed, identity::ConfirmCertificate {});
    world.accept(admin, end);
    let late = readmit(&mut world, "n1", "lost");
    world.refuse(UNKNOWN, Actor::System, late);
}

#[test]
fn changing_the_root_ca_or_encryption_key_triggers_a_new_backup() {
    let changes: [&[&str]; 2] = [
        &["root ca.begin_root root=2"],
        &[
            "root vault.begin_rekey from=k1 kek=k2",
            "r1 vault.acknowledge id=1 kek=k2",
            "root vault.advance_rekey",
        ],
    ];
    for change in changes {
        let mut world = World::born();
        world.raise_level(4);
        world.accept(
            operator("root"),
            SetSchedule {
                schedule: Some(schedule()),
            },
        );
        let begun_before = stored(1, world.index);
        world.accept(replica(1), begun_before.clone());
        play(&mut world, change);
        world.accept(replica(1), begun_before);
        assert!(backups(&world.state).next_at().unwrap() <= world.at);
    }
}

#[test]
fn restore_invalidates_jobs_and_tokens_that_may_have_been_used_since_the_backup() {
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
    world.raise_level(5);
    let waiting = dispatch::Submit {
        deliver_within_ms: palyra_state::limits::DAY,
        ..commands::submit(&mut world, "waiting", "n1", "read")
    };
    world.accept(root.clone(), waiting);
    let (code, token) = (
        commands::mint(&mut world, "open", "ticket"),
        commands::mint_token(&mut world, "t", "r2"),
    );
    world.accept(root.clone(), code);
    world.accept(root.clone(), token);
    leasing::policy(&mut world, 1);
    leasing::lax(&mut world);
    leasing::ready(&mut world, "w", &[]);
    leasing::grant(&mut world, "unstarted", "lint");
    for name in ["leased", "queued"] {
        leasing::grant(&mut world, name, "lint");
        let start = runs::StartRun {
            run_id: world.id(name),
            tool: "lint".to_owned(),
            params: "{}".into(),
            ..Default::default()
        };
        world.accept(root.clone(), start);
    }

    let caveats = palyra_state::backup::caveats(&world.state, true, false).join("\n");
    assert!(caveats.contains("wait for offline nodes (1)"), "{caveats}");
    restore(&mut world, true);
    let [pay, read, waiting, unstarted] = ["pay", "read", "waiting", "unstarted"].map(|name| world.id(name));
    let state = &world.state;
    let jobs = [pay, read, waiting].map(|id| dispatch::dispatch(state, id).unwrap().state());
    assert_eq!(
        jobs,
        [
            dispatch::State::SessionLost,
            dispatch::State::Queued,
            dispatch::State::Queued
        ]
    );
    assert_eq!(
        approvals::grant_of_run(state, unstarted).unwrap().state(),
        approvals::GrantState::Revoked
    );
    let runs: Vec<_> = runs::runs(state, None, 9).iter().map(runs::Run::state).collect();
    assert_eq!(runs, [runs::RunState::Cancelling, runs::RunState::Cancelled]);
    assert!(
        tables::CODES_OPEN.list(state, (), 1).is_empty() && tables::JOIN_TOKENS.list(state, (), 1).is_empty()
    );
    assert!(
        world.run(replica(1), stored(1, 0)).reply.is_err(),
        "a lost replica acts no more"
    );
}

#[test]
fn second_restore_of_a_backup_starts_at_a_higher_log_index_than_the_first() {
    let (mut first, mut second) = (with_a_node(), with_a_node());
    restore(&mut first, true);
    second.advance(60_000);
    restore(&mut second, true);
    assert!(second.index > first.index + 60 * 50_000);
    assert!(ca::ca(&second.state).generation > ca::ca(&first.state).generation + 100);
}

#[test]
fn next_backup_time_depends_only_on_scheduled_backups_and_their_failures() {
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

fn with_schedule(level: u32, schedule: Schedule) -> World {
    let mut world = World::born();
    world.raise_level(level);
    let schedule = Some(schedule);
    world.accept(operator("root"), SetSchedule { schedule });
    world
}

#[test]
fn failed_restore_test_or_pruning_does_not_reschedule_the_next_backup() {
    for (step, is_trial_due) in [(Step::Prune, false), (Step::Trial, true)] {
        let mut world = with_schedule(5, schedule());
        let run = stored(1, world.index);
        let failed = Record {
            failure: "403".to_owned(),
            failed_step: step.into(),
            ..run.clone()
        };
        world.accept(replica(1), failed);
        let (known, next) = (backups(&world.state), world.at + schedule().every);
        assert_eq!(known.next_at(), Some(next));
        assert_eq!(known.is_trial_due(next), is_trial_due);
        world.advance(5 * limits::MINUTE);
        world.accept(
            replica(1),
            Record {
                is_retry: true,
                ..run
            },
        );
        let known = backups(&world.state);
        assert_eq!((known.next_at(), known.failed_at()), (Some(next), None));
    }
}

#[test]
fn newer_backup_options_require_feature_level_5() {
    let mut world = with_schedule(4, schedule());
    let options: [fn(&mut Schedule); 3] = [
        |it| it.s3_virtual_host = true,
        |it| it.s3_ca = "pem".to_owned(),
        |it| it.s3_token_sealed = "token".into(),
    ];
    for set in options {
        let mut schedule = Some(schedule());
        schedule.iter_mut().for_each(set);
        world.refuse("E0115", operator("root"), SetSchedule { schedule });
    }
    for (failed_step, is_retry) in [(Step::Prune.into(), false), (0, true)] {
        let record = Record {
            failed_step,
            is_retry,
            ..stored(1, 0)
        };
        world.refuse("E0115", replica(1), record);
    }
}

fn rekey(world: &mut World, from: &str, to: &str) {
    play(
        world,
        &[
            &format!("root vault.begin_rekey from={from} kek={to}"),
            &format!("r1 vault.acknowledge id=1 kek={to}"),
            "root vault.advance_rekey",
        ],
    );
}

#[test]
fn key_rotation_re_encrypts_the_s3_session_token() {
    let temporary = Schedule {
        s3_token_sealed: "token".into(),
        ..schedule()
    };
    let mut world = with_schedule(5, temporary);
    rekey(&mut world, "k1", "k2");
    let reseal = |(place, blob): (vault::SealedRecord, bytes::Bytes)| vault::Resealed {
        before: palyra_state::Digest::of(&blob),
        after: [b"new ", &blob[..]].concat().into(),
        place: Some(place),
    };
    let blobs = vault::sealed(&world.state).into_iter().map(reseal).collect();
    let kek = "k2".to_owned();
    world.accept(replica(1), vault::Reseal { kek, blobs });
    let after = backups(&world.state).schedule.unwrap();
    assert_eq!(
        [after.s3_secret_sealed, after.s3_token_sealed],
        ["new sealed", "new token"]
    );
}

#[test]
fn cluster_remembers_a_key_rotation_until_the_new_key_is_exported() {
    let mut old = with_schedule(4, schedule());
    rekey(&mut old, "k1", "k2");
    assert_eq!(backups(&old.state).unexported_since, 0);

    let mut world = with_schedule(5, schedule());
    rekey(&mut world, "k1", "k2");
    let first = world.index;
    rekey(&mut world, "k2", "k3");
    assert_eq!(backups(&world.state).unexported_since, first);
    play(&mut world, &["root vault.export_kek kek=k3"]);
    assert_eq!(backups(&world.state).unexported_since, 0);
}

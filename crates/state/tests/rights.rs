//! Tests that each kind of record stops when its creator loses access in any way, and only then.

mod records;

use std::collections::BTreeSet;

use palyra_state::access::{self, CompanySignIn, CreateToken, RevokeToken, Role};
use palyra_state::approvals;
use palyra_state::rights::{self, Kind};
use palyra_state::tasks::Kind as Step;
use palyra_state::{Actor, Applied, Command, Reply, cluster, dispatch, limits, runs, tasks};

pub(crate) use self::records::{is_live, make};
use crate::kit::schedules::{self as tick, tick};
use crate::kit::{self, World, commands, operator, replica};
use crate::script::parse;

/// Applies one line of a script, which must be accepted.
#[track_caller]
fn run(world: &mut World, line: &str) -> Applied {
    // An admin's token can make every kind of record.
    let connects = line.contains("issue=1") && cluster::has(&world.state, palyra_state::Feature::Ports);
    let (actor, command, _) = parse(
        world,
        &format!("{line}{}", if connects { " connect=1" } else { "" }),
    );
    world.accept(actor, command)
}

fn actor(world: &mut World, who: &str) -> Actor {
    parse(world, &format!("{who} access.set_role")).0
}

/// A cluster with the admins root, ann and bob, an offline node and a model.
pub(crate) fn cluster_at(level: u32) -> World {
    let mut world = World::born();
    world.raise_level(level);
    world.pair("n0");
    run(
        &mut world,
        "root access.add_operator name=ann role=admin cert=ann",
    );
    run(
        &mut world,
        "root access.add_operator name=bob role=admin cert=bob",
    );
    world.accept(operator("root"), kit::models::command("set_provider", 0));
    world
}

fn set_schedule(world: &mut World, by: Actor) {
    let set = tick::set(world, "n0");
    world.accept(by, set);
}

fn schedule_verb(world: &mut World, by: Actor, verb: &str) -> Applied {
    let command = tick::command(world, verb, "n0");
    world.run(by, command)
}

pub(crate) fn listed(applied: &Applied) -> Vec<(Kind, String)> {
    match &applied.reply {
        Ok(Reply::Stopped(stopped)) => (stopped.records.iter())
            .map(|one| (one.kind(), one.id.clone()))
            .collect(),
        _ => Vec::new(),
    }
}

const TOKEN: &str = "ann access.create_token name=ci role=admin issue=1";
const CHILD: &str = "ann access.create_token name=ci role=admin issue=1
                     ann/token:ci access.create_token name=child role=admin issue=1 ttl=2s";
const SESSION: &str = "ann access.create_token sign_in=link role=admin issue=1 ttl=20s
                       r1 access.open_session sign_in=link name=cookie";
const PERSON: &str = "r1 access.company_sign_in sub=7 login=eve role=admin name=cookie";
const REMOVE: &str = "root access.remove_operator name=ann";
const REVOKE_SESSION: &str = "root access.revoke_token of=ann name=01J0000000000000000000SESS";
const REVOKE_CERTIFICATE: &str = "root identity.revoke_operator_certificate cert=ann";

/// Scenarios for losing access. Each has a setup script, an actor, a script that removes access, and one to restore it.
const LOSSES: [[&str; 4]; 14] = [
    [
        "",
        "ann",
        REMOVE,
        "root access.add_operator name=ann role=admin cert=ann2",
    ],
    [TOKEN, "ann/token:ci", REMOVE, ""],
    [
        "",
        "ann",
        "root access.set_role name=ann role=viewer",
        "root access.set_role name=ann role=admin",
    ],
    [
        PERSON,
        "eve/token:cookie",
        "root access.remove_operator name=eve",
        "root access.restore_operator name=eve",
    ],
    [
        PERSON,
        "eve/token:cookie",
        "r1 access.company_sign_in sub=7 login=eve role=viewer name=second",
        "r1 access.company_sign_in sub=7 login=eve role=admin name=third",
    ],
    [
        PERSON,
        "eve/token:cookie",
        "r1 access.company_sign_in sub=7 login=eve name=second",
        PERSON,
    ],
    [
        TOKEN,
        "ann/token:ci",
        "root access.revoke_token of=ann name=ci",
        TOKEN,
    ],
    [
        CHILD,
        "ann/token:child",
        "root access.revoke_token of=ann name=ci",
        "",
    ],
    // In this scenario the child token expires and is deleted before its parent token is revoked.
    [
        CHILD,
        "ann/token:child",
        "+5s
         ann access.create_token name=other
         root access.revoke_token of=ann name=ci",
        "",
    ],
    [SESSION, "ann/token:cookie", REVOKE_SESSION, SESSION],
    [
        SESSION,
        "ann/token:cookie",
        "+25s
         ann access.create_token name=other
         root access.remove_operator name=ann",
        "",
    ],
    ["", "ann", REVOKE_CERTIFICATE, ""],
    [SESSION, "ann/token:cookie", REVOKE_CERTIFICATE, ""],
    [
        "",
        "ann",
        "ann identity.renew_operator_certificate name=ann cert=ann2
         ann/ann2 identity.confirm_certificate
         root identity.revoke_operator_certificate cert=ann2",
        "",
    ],
];

/// Plays the lines of a script, and returns the result of the last one.
pub(crate) fn play(world: &mut World, script: &str) -> Option<Applied> {
    let step = |line: &str| match line.trim().strip_prefix('+') {
        Some(time) => {
            world.advance(crate::script::duration(time));
            None
        }
        None => Some(run(world, line)),
    };
    script.lines().map(step).fold(None, |_, last| last)
}

#[test]
fn all_pending_work_stops_permanently_when_its_creator_loses_access() {
    let numbers = (0..100).filter_map(|number| Kind::try_from(number).ok());
    assert_eq!(numbers.collect::<BTreeSet<_>>(), Kind::ALL.into());
    let base = cluster_at(limits::FEATURE_LEVEL);
    for kind in Kind::ALL {
        for [prepare, who, loss, regain] in LOSSES {
            if kind == Kind::JoinToken && prepare == PERSON {
                continue; // A person of the company sign-in cannot mint one.
            }
            let (mut world, case) = (base.clone(), format!("{kind:?} of {who} after {loss}"));
            play(&mut world, prepare);
            let id = make(&mut world, who, kind);
            assert!(is_live(&mut world, kind), "{case}");
            let applied = play(&mut world, loss).unwrap();
            assert!(!is_live(&mut world, kind), "{case}");
            assert_eq!(listed(&applied), [(kind, id)], "{case}");
            play(&mut world, regain);
            assert!(!is_live(&mut world, kind), "{case}, and {regain}");
        }
    }
}

fn sign_out(world: &mut World, who: &str, name: &str, reason: &str) {
    let command = RevokeToken {
        reason: reason.to_owned(),
        ..commands::revoke_token("ann", name)
    };
    let by = actor(world, who);
    assert_eq!(world.accept(by, command).reply, Ok(Reply::done()));
}

#[test]
fn pending_work_continues_after_sign_out_expiry_or_certificate_renewal() {
    let base = cluster_at(limits::FEATURE_LEVEL);
    for kind in Kind::ALL {
        let mut world = base.clone();
        play(&mut world, &format!("{SESSION}\n{TOKEN}"));
        make(&mut world, "ann/token:cookie", kind);
        let mut signed_out = world.clone();
        sign_out(
            &mut signed_out,
            "ann/token:cookie",
            commands::SESSION,
            access::SIGNED_OUT,
        );
        assert!(is_live(&mut signed_out, kind), "{kind:?}");
        let others = "+25s
             ann access.create_token name=other
             root access.revoke_token of=ann name=ci
             ann identity.renew_operator_certificate name=ann cert=ann2
             ann/ann2 identity.confirm_certificate";
        play(&mut world, others);
        assert!(is_live(&mut world, kind), "{kind:?}");
    }
    let mut world = base;
    run(&mut world, "ann access.create_token name=login-1 role=operator");
    make(&mut world, "ann/token:login-1", Kind::Job);
    sign_out(&mut world, "ann/token:login-1", "login-1", access::LOGGED_OUT);
    assert!(is_live(&mut world, Kind::Job));
}

#[test]
fn revoking_an_old_certificate_does_not_stop_work_started_with_the_new_one() {
    let mut world = cluster_at(5);
    let old = make(&mut world, "ann", Kind::Schedule);
    run(
        &mut world,
        "ann identity.renew_operator_certificate name=ann cert=ann2",
    );
    make(&mut world, "ann/ann2", Kind::Job);
    assert_eq!(
        listed(&run(&mut world, REVOKE_CERTIFICATE)),
        [(Kind::Schedule, old)]
    );
    assert!(is_live(&mut world, Kind::Job));
}

#[test]
fn demoting_an_admin_stops_only_the_work_that_needs_the_admin_role() {
    let base = cluster_at(limits::FEATURE_LEVEL);
    for kind in Kind::ALL {
        let mut world = base.clone();
        make(&mut world, "ann", kind);
        run(&mut world, "root access.set_role name=ann role=operator");
        let needs_admin = matches!(
            kind,
            Kind::JoinToken
                | Kind::Occurrence
                | Kind::Receiver
                | Kind::Connection
                | Kind::DataRestore
                | Kind::Resumption
                | Kind::Extension
                | Kind::ResumedSchedule
        );
        assert_eq!(is_live(&mut world, kind), !needs_admin, "{kind:?}");
    }
    // Under an access policy, demotion stops jobs too, because the policy may have allowed them only to admins.
    let mut world = base;
    let rules = palyra_state::policy::Set {
        text: "rules".to_owned(),
        ..Default::default()
    };
    world.accept(operator("root"), rules);
    let mut job = commands::submit(&mut world, "it", "n0", "echo");
    job.policy_decision = Some(kit::policy::policy_decision(&world, &operator("ann"), job.device_id).into());
    world.accept(operator("ann"), job);
    run(&mut world, "root access.set_role name=ann role=operator");
    assert!(!is_live(&mut world, Kind::Job));
}

#[test]
fn work_created_before_an_upgrade_stops_when_its_creator_loses_access() {
    let base = cluster_at(4);
    // Later kinds do not exist below level 5.
    for kind in Kind::ALL.into_iter().filter(|kind| *kind <= Kind::Decision) {
        // Below level 5, an occurrence does not record who requested it, so it belongs to the schedule's owner.
        let name = if kind == Kind::Occurrence { "bob" } else { "ann" };
        let mut old = base.clone();
        make(&mut old, "ann", kind);
        let remove = format!("root access.remove_operator name={name}");
        let demote = format!("root access.set_role name={name} role=viewer");
        let revoke = format!("root identity.revoke_operator_certificate cert={name}");
        for loss in [&remove, &demote, &revoke] {
            let mut world = old.clone();
            world.raise_level(5);
            assert!(is_live(&mut world, kind), "{kind:?}");
            run(&mut world, loss);
            assert!(!is_live(&mut world, kind), "{kind:?} after {loss}");
        }
        assert_eq!(run(&mut old, &remove).reply, Ok(Reply::done()));
        old.raise_level(5);
        assert!(!is_live(&mut old, kind), "{kind:?}, removed before the upgrade");
    }
}

fn fire(world: &mut World) {
    let next = tick::fire(world, tick(world).next_at);
    world.accept(Actor::System, next);
}

#[test]
fn revoking_a_credential_stops_the_work_of_its_schedules_and_tasks() {
    let mut world = cluster_at(5);
    play(&mut world, SESSION);
    make(&mut world, "ann/token:cookie", Kind::Schedule);
    fire(&mut world);
    make(&mut world, "ann/token:cookie", Kind::Task);
    world.accept(Actor::System, kit::tasks::command(&world, "claim"));
    world.accept(Actor::System, kit::tasks::append(&world, Step::Approval));
    let stopped = listed(&run(&mut world, REVOKE_SESSION));
    let kinds: Vec<Kind> = stopped.into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [Kind::Schedule, Kind::Grant, Kind::Task, Kind::Job]);
    assert_eq!(approvals::totals(&world.state).pending, 0);
    assert_eq!(dispatch::totals(&world.state).open, 0);
}

#[test]
fn manually_triggered_job_stops_when_the_admin_who_triggered_it_is_removed() {
    let mut world = cluster_at(5);
    make(&mut world, "ann", Kind::Occurrence);
    world.accept(Actor::System, tick::fire(&world, 2));
    assert_eq!(dispatch::totals(&world.state).open, 1);
    run(&mut world, REMOVE);
    assert_eq!(dispatch::totals(&world.state).open, 0);
    assert_eq!(tick(&world).paused, "", "bob's schedule goes on");
}

#[test]
fn assigned_job_of_removed_operator_is_cancelled_and_not_retried() {
    let mut world = cluster_at(5);
    let (node, attach) = (world.node("n0"), commands::attach(&mut world, "n0", 1, &[]));
    world.accept(node.clone(), attach.clone());
    make(&mut world, "ann", Kind::Job);
    run(&mut world, REMOVE);
    world.accept(node, attach);
    assert!(!is_live(&mut world, Kind::Job));
}

#[test]
fn only_the_owner_can_resume_a_schedule_after_its_credential_is_revoked() {
    let mut world = cluster_at(5);
    play(&mut world, &format!("{SESSION}\n{TOKEN}"));
    make(&mut world, "ann/token:cookie", Kind::Schedule);
    run(&mut world, REVOKE_SESSION);
    assert!(tick(&world).paused.ends_with("SESS of ann was revoked"));
    for (who, verb) in [("root", "resume"), ("ann/token:ci", "resume"), ("ann", "trigger")] {
        let by = actor(&mut world, who);
        let refused = schedule_verb(&mut world, by, verb).reply.unwrap_err();
        assert_eq!(refused.code(), "E1703", "{who} {verb}");
    }
    schedule_verb(&mut world, operator("ann"), "resume")
        .reply
        .unwrap();
    let origin = rights::origin(&world.state, Kind::Schedule, "tick").unwrap();
    assert_eq!(
        origin.credentials,
        [rights::credential_id(kit::fingerprint("ann"))]
    );
}

#[test]
fn schedule_keeps_running_with_the_same_role_after_its_creator_signs_out() {
    let mut world = cluster_at(5);
    play(
        &mut world,
        &SESSION.replace("role=admin issue=1", "role=operator"),
    );
    make(&mut world, "ann/token:cookie", Kind::Schedule);
    sign_out(
        &mut world,
        "ann/token:cookie",
        commands::SESSION,
        access::SIGNED_OUT,
    );
    fire(&mut world);
    let it = tick(&world);
    assert_eq!((it.started, it.paused.as_str()), (1, ""));
    let acts_as = palyra_state::policy::Principal::of(&world.state, &it.actor());
    assert_eq!(acts_as.unwrap().role(), Role::Operator);
}

#[test]
fn queued_run_of_a_task_is_not_cancelled_when_the_task_token_expires() {
    let mut world = cluster_at(5);
    let short = CreateToken {
        role: Role::Admin.into(),
        ..commands::create_token("ci", 5_000)
    };
    world.accept(operator("ann"), short);
    make(&mut world, "ann/token:ci", Kind::Task);
    world.accept(Actor::System, kit::tasks::command(&world, "claim"));
    world.accept(Actor::System, kit::tasks::append(&world, Step::Approval));
    let run_id = kit::tasks::newest(&world).work.unwrap();
    let asked = approvals::grant_of_run(&world.state, run_id).unwrap().approval_id;
    run(
        &mut world,
        &format!("bob approvals.decide approval={asked} say=allow"),
    );
    world.accept(Actor::System, kit::tasks::append(&world, Step::Run));
    world.advance(6_000);
    world.accept(Actor::System, kit::tasks::command(&world, "claim"));
    assert_eq!(runs::totals(&world.state).open_runs(), 1);
    run(&mut world, &format!("root leases.cancel_run run={run_id}"));
    world.accept(Actor::System, kit::tasks::command(&world, "claim"));
    assert_eq!(kit::tasks::newest(&world).state(), tasks::State::Failed);
}

#[test]
fn grant_stays_invalid_after_its_removed_approver_is_restored() {
    let mut world = cluster_at(5);
    let operator_role = CompanySignIn {
        role: Some(Role::Operator.into()),
        ..commands::company_sign_in("7", "eve", "cookie")
    };
    world.accept(replica(1), operator_role);
    let script = "bob approvals.create_grant grant=grant run=run tool=sum approval=asked
         eve/token:cookie approvals.decide approval=asked say=allow
         root access.remove_operator name=eve
         root access.restore_operator name=eve";
    play(&mut world, script);
    let (bob, start, _) = parse(&mut world, "bob leases.start_run run=run tool=sum");
    world.refuse("E0929", bob, start);
}

#[test]
fn replica_cannot_finish_joining_after_its_join_token_is_revoked() {
    for loss in ["root cluster.revoke_join_token token=it", REMOVE] {
        let mut world = cluster_at(5);
        make(&mut world, "ann", Kind::JoinToken);
        run(&mut world, "r1 cluster.allocate_replica token=it name=r4");
        run(&mut world, loss);
        world.refuse("E0104", replica(1), commands::admit(2, "r4"));
        let again = commands::allocate(&mut world, "it", "r4");
        world.refuse("E0116", replica(1), again);
        let token = cluster::join_tokens(&world.state).pop().unwrap();
        assert_eq!(token.state(&world.state, world.at), "revoked");
    }
}

#[test]
fn reply_truncates_a_long_list_of_stopped_work_but_reports_the_total() {
    let mut world = cluster_at(5);
    world.checked = false;
    make(&mut world, "ann", Kind::Task);
    for number in 0..limits::STOPPED_LISTED {
        let node = format!("node{}", number / 50);
        if number % 50 == 0 {
            world.pair(&node);
        }
        let job = commands::submit(&mut world, &format!("job{number}"), &node, "echo");
        world.accept(operator("ann"), job);
    }
    let Ok(Reply::Stopped(stopped)) = run(&mut world, REMOVE).reply else {
        panic!("nothing was stopped");
    };
    assert_eq!(stopped.count as usize, limits::STOPPED_LISTED + 1);
    assert_eq!(stopped.records.len(), limits::STOPPED_LISTED);
    assert_eq!(stopped.records[0].kind(), Kind::Task);
    assert_eq!(dispatch::totals(&world.state).open, 0);
}

/// Each new table or command must be listed in `rights.txt`, since its records may outlive their creator's access.
#[test]
fn every_table_and_command_has_a_rule_for_when_its_creator_loses_access() {
    let lines = include_str!("rights.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .chain(kit::EXTRAS.iter().flat_map(|extra| extra.rights).copied());
    let (mut kinds, mut classified) = (BTreeSet::new(), BTreeSet::new());
    for (class, names) in lines.filter_map(|line| line.split_once(':')) {
        kinds.insert(class);
        classified.extend(names.split_whitespace());
    }
    assert!(Kind::ALL.iter().all(|kind| kinds.contains(kind.as_str())));
    let declared = include_str!("../src/machine/tables.rs").lines();
    let records = declared.filter(|line| line.starts_with("    0x") && !line.ends_with(": Present;"));
    let tables = records.filter_map(|line| line.split('"').nth(1));
    let names = tables.chain(Command::ALL.iter().copied());
    let missing: Vec<&str> = names.filter(|name| !classified.contains(name)).collect();
    assert!(
        missing.is_empty(),
        "add {missing:?} to rights.txt or kit/extras; a record that acts later for its creator needs a rights::Kind"
    );
}

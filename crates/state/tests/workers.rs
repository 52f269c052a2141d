//! Worker tests beyond the attack table: the documentation matches the code, and a worker's lifecycle state is derived
//! from its record.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::type_complexity)]

use std::path::Path;

use crate::kit::{self, World, attack, commands, operator, replica};
use palyra_state::workers::lifecycle::{TRANSITIONS, allowed, of};
use palyra_state::workers::{Attested, Hold, Lifecycle, Policy, Statement, Worker, diff};
use palyra_state::{Actor, Id, limits, runs, workers};
use prost::Message as _;

fn document(path: &str) -> String {
    let path = Path::new(".").join("../../docs").join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn documented_worker_state_transitions_match_the_code() {
    let text = document("reference/runs.md");
    let table = text.split("| from | to |\n|---|---|\n").nth(1).unwrap();
    let rows: Vec<&str> = table.lines().take_while(|line| line.starts_with('|')).collect();
    assert_eq!(rows.len(), TRANSITIONS.len());
    for (row, (from, to)) in rows.iter().zip(TRANSITIONS) {
        let names: Vec<&str> = to.iter().map(|state| state.as_str()).collect();
        assert_eq!(*row, format!("| {} | {} |", from.as_str(), names.join(" ")));
    }
}

#[test]
fn every_worker_state_has_transitions_to_and_from_other_states() {
    for state in Lifecycle::ALL {
        assert!(!allowed(state, state));
        assert!(
            Lifecycle::ALL.iter().any(|other| allowed(state, *other)),
            "{state:?}"
        );
        assert!(
            Lifecycle::ALL.iter().any(|other| allowed(*other, state)),
            "{state:?}"
        );
        assert_eq!(Lifecycle::parse(state.as_str()), Some(state));
    }
}

/// A worker that is available at time 10 under policy version 1.
fn ready() -> Worker {
    Worker {
        reconciled_epoch: 7,
        attested: Some(Attested {
            policy_version: 1,
            expires_at: 100,
            slots: 1,
            ..Attested::default()
        }),
        ..Worker::default()
    }
}

/// The conditions are listed by priority: each overrides all later ones.
#[test]
fn worker_state_is_determined_by_its_highest_priority_condition() {
    let hold = || {
        Some(Hold {
            cause: "operator".to_owned(),
            ..Hold::default()
        })
    };
    let facts: [(Lifecycle, &dyn Fn(&mut Worker)); 10] = [
        (Lifecycle::Failed, &|worker| worker.failure = hold()),
        (Lifecycle::Quarantined, &|worker| worker.quarantine = hold()),
        (Lifecycle::Offline, &|worker| worker.barred = true),
        (Lifecycle::Orphaned, &|worker| worker.orphaned = true),
        (Lifecycle::Draining, &|worker| worker.drain = hold()),
        (Lifecycle::Offline, &|worker| {
            (worker.away_since, worker.lost_at) = (5, 0)
        }),
        (Lifecycle::Degraded, &|worker| worker.unclean = vec![Id::ZERO]),
        (Lifecycle::Registered, &|worker| worker.attested = None),
        (Lifecycle::Busy, &|worker| worker.slots_used = 1),
        (Lifecycle::Available, &|_| {}),
    ];
    for first in 0..facts.len() {
        let mut worker = ready();
        for (_, fact) in &facts[first..] {
            fact(&mut worker);
        }
        assert_eq!(of(&worker, 10, 1).0, facts[first].0, "from fact {first} on");
    }
}

#[test]
fn attestation_becomes_invalid_when_it_expires_or_the_policy_changes() {
    let worker = ready();
    assert_eq!(of(&worker, 99, 1), (Lifecycle::Available, "ready"));
    assert_eq!(of(&worker, 100, 1), (Lifecycle::Registered, "statement_expired"));
    assert_eq!(of(&worker, 99, 2), (Lifecycle::Registered, "policy_changed"));
    let away = Worker {
        away_since: 5,
        lost_at: 20,
        ..ready()
    };
    assert_eq!(
        of(&away, 99, 1),
        (Lifecycle::Degraded, "away"),
        "until somebody says so"
    );
}

/// The documented test vector must equal the golden record and the bytes that a worker signs.
#[test]
fn documented_attestation_example_matches_the_real_encoding() {
    let text = document("design/protocol/attestation.md");
    let hex = text.split("```\n").nth(1).unwrap().replace('\n', "");
    let bytes: Vec<u8> = (0..hex.len() / 2)
        .map(|at| u8::from_str_radix(&hex[at * 2..at * 2 + 2], 16).unwrap())
        .collect();
    let golden = include_str!("golden.txt");
    assert!(golden.contains(&format!("record.worker_statement {hex}\n")));
    let statement = Statement::decode(bytes.as_slice()).unwrap();
    assert_eq!(statement.encode_to_vec(), bytes);
    assert_eq!((statement.evidence, statement.slots), (3, 2));
}

#[test]
fn worker_policy_diff_lists_each_changed_setting() {
    let mut world = World::born();
    let mut policy = attack::policy();
    policy.images = vec![attack::digest("b"), attack::digest("a")];
    policy.heartbeat_timeout = 0;
    let set = kit::workers::set_policy(&world, policy);
    kit::workers::ask(&mut world, set);
    let kept = workers::policy(&world.state).unwrap();
    assert!(kept.images.is_sorted());
    assert_eq!(kept.heartbeat_timeout, limits::HEARTBEAT_TIMEOUT);

    let mut next = kept.clone();
    let gone = next.images.remove(0);
    next.capabilities[0].authorities.push("vendor".to_owned());
    next.max_workers = 7;
    let changes = diff(Some(&kept), &next);
    let told: Vec<(&str, &str, &str)> = changes
        .iter()
        .map(|change| {
            (
                change.field.as_str(),
                change.before.as_str(),
                change.after.as_str(),
            )
        })
        .collect();
    let gone = gone.to_string();
    assert_eq!(
        told,
        [
            (
                "capabilities.echo",
                "supervisor by ops",
                "supervisor by ops vendor"
            ),
            ("max_workers", "100", "7"),
            ("images", gone.as_str(), ""),
        ]
    );
    assert_eq!(diff(Some(&kept), &kept), []);
    // Setting the same policy again creates no new version.
    let again = kit::workers::set_policy(&world, kept);
    let applied = kit::workers::ask(&mut world, again);
    assert!(applied.rows.is_empty());
}

#[test]
fn invalid_worker_policy_is_refused() {
    let breaks: [(&str, fn(&mut Policy)); 12] = [
        ("images names something twice", |policy| {
            policy.images.push(policy.images[0])
        }),
        ("a digest that is none", |policy| {
            policy.builds.push(Default::default())
        }),
        ("no version of the WIT ABI", |policy| {
            policy.wit_abis.push("0.2 ".to_owned())
        }),
        ("egress_proxies names something twice", |policy| {
            policy.egress_proxies.push(policy.egress_proxies[0].clone());
        }),
        ("is no P-256 key", |policy| {
            policy.egress_proxies[0].public_key = vec![1; 91].into()
        }),
        ("which egress_proxies does not name", |policy| {
            policy.required_egress = "x".to_owned()
        }),
        ("is no name for a tool", |policy| {
            policy.capabilities[0].name = "rm -rf".to_owned()
        }),
        ("needs 1 to 16 authorities", |policy| {
            policy.capabilities[0].authorities.clear()
        }),
        ("no name for an authority", |policy| {
            policy.capabilities[0].authorities[0].clear()
        }),
        ("has no least evidence", |policy| {
            policy.capabilities[0].min_evidence = 0
        }),
        ("sdk_protocol_min must be", |policy| policy.sdk_protocol_min = 4),
        ("leases_per_worker is 0", |policy| policy.leases_per_worker = 0),
    ];
    for (cause, change) in breaks {
        let mut world = World::born();
        let mut policy = attack::policy();
        change(&mut policy);
        let set = kit::workers::set_policy(&world, policy);
        let refused = world.run(operator("root"), set).reply.unwrap_err();
        assert_eq!(refused.code(), "E0807");
        assert!(refused.message().contains(cause), "{refused}");
    }
}

fn lifecycle(world: &mut World, name: &str) -> Lifecycle {
    let id = world.id(name);
    workers::worker(&world.state, id).unwrap().lifecycle()
}

/// A world in which a worker has accepted the lease of a run.
fn leased() -> (World, Actor, runs::Lease) {
    let mut world = World::born();
    let node = kit::workers::ready(&mut world, "n1");
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Available);
    kit::leasing::grant(&mut world, "run", "echo");
    let start = runs::StartRun {
        run_id: world.id("run"),
        tool: "echo".to_owned(),
        ..runs::StartRun::default()
    };
    let run_id = start.run_id;
    kit::workers::ask(&mut world, start);
    let lease_id = runs::run(&world.state, run_id).unwrap().lease_id.unwrap();
    let lease = runs::lease(&world.state, lease_id).unwrap();
    let accept = runs::Accept {
        lease_id,
        fence: lease.fence,
        epoch: lease.epoch,
    };
    world.accept(node.clone(), accept);
    (world, node, lease)
}

fn violate(world: &mut World, lease: &runs::Lease) -> workers::Violate {
    workers::Violate {
        worker_id: world.id("n1"),
        lease_id: lease.id,
        fence: lease.fence,
        kind: "scope".to_owned(),
        message: "it read /etc/shadow".to_owned(),
    }
}

fn cleaned(lease: &runs::Lease, ok: bool) -> runs::Cleaned {
    runs::Cleaned {
        lease_id: lease.id,
        fence: lease.fence,
        ok,
        ..runs::Cleaned::default()
    }
}

#[test]
fn violation_report_quarantines_a_worker_only_if_its_fencing_token_is_current() {
    let (mut world, node, lease) = leased();
    let mut stale = violate(&mut world, &lease);
    stale.fence -= 1;
    world.refuse("E0810", node.clone(), stale);
    let told = violate(&mut world, &lease);
    world.accept(node.clone(), told.clone());
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Quarantined);
    let hold = workers::worker(&world.state, told.worker_id)
        .unwrap()
        .quarantine
        .unwrap();
    assert_eq!(
        (hold.cause.as_str(), hold.lease_id),
        ("scope_violation", Some(lease.id))
    );
    let ending = runs::lease(&world.state, lease.id).unwrap();
    assert_eq!(ending.end_reason(), runs::EndReason::Quarantined);
    world.accept(node.clone(), cleaned(&lease, true));
    world.refuse("E0810", node, told);
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Quarantined);
}

#[test]
fn worker_lost_during_a_lease_stays_orphaned_until_it_reports_its_leases() {
    let (mut world, node, lease) = leased();
    let epoch = kit::workers::epoch(&mut world, "n1");
    let detach = commands::detach(&mut world, "n1", epoch);
    world.accept(replica(1), detach);
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Degraded);
    world.advance(limits::HEARTBEAT_TIMEOUT);
    let ids = workers::due(&world.state, world.at, 10);
    world.accept(Actor::System, workers::Lapse { ids });
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Orphaned);
    let lost = runs::lease(&world.state, lease.id).unwrap();
    assert_eq!(lost.end_reason(), runs::EndReason::WorkerLost);
    let attach = commands::attach(&mut world, "n1", 1, &[]);
    world.accept(node.clone(), attach);
    assert_eq!(
        lifecycle(&mut world, "n1"),
        Lifecycle::Orphaned,
        "a session alone is no account"
    );
    let clean = runs::HeldLease {
        lease_id: lease.id,
        fence: lease.fence,
        state: runs::HeldState::Cleaned as i32,
        message: String::new(),
    };
    let report = kit::workers::reconcile(&mut world, "n1", vec![clean]);
    world.accept(node, report);
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Available);
    assert_eq!(workers::snapshot(&world.state).slots_used, 0);
}

#[test]
fn worker_stays_failed_until_requested_cleanup_succeeds() {
    let (mut world, node, lease) = leased();
    let revoke = runs::RevokeLease {
        lease_id: lease.id,
        reason: "stop".to_owned(),
    };
    kit::workers::ask(&mut world, revoke);
    world.accept(node.clone(), cleaned(&lease, false));
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Failed);
    // Attesting again does not clear the failure: it proves only which software runs, not that the cleanup succeeded.
    assert_eq!(kit::workers::attests(&mut world, "n1", &[]).refusal, None);
    assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Failed);
    let cleanup = workers::Cleanup {
        worker_id: world.id("n1"),
        reason: "disk is back".to_owned(),
        force: false,
    };
    kit::workers::ask(&mut world, cleanup.clone());
    assert_eq!(
        lifecycle(&mut world, "n1"),
        Lifecycle::Failed,
        "asking is not cleaning"
    );
    world.accept(node.clone(), cleaned(&lease, true));
    let after = lifecycle(&mut world, "n1");
    assert!(after != Lifecycle::Failed, "{after:?}");
    world.refuse("E0809", operator("root"), cleanup);
}

#[test]
fn operator_can_override_a_failed_cleanup_on_a_worker() {
    let (mut world, node, lease) = leased();
    let revoke = runs::RevokeLease {
        lease_id: lease.id,
        reason: "stop".to_owned(),
    };
    kit::workers::ask(&mut world, revoke);
    world.accept(node, cleaned(&lease, false));
    let worker_id = world.id("n1");
    let vouch = workers::Cleanup {
        worker_id,
        reason: "wiped by hand".to_owned(),
        force: true,
    };
    let applied = kit::workers::ask(&mut world, vouch);
    assert!(
        applied
            .rows
            .iter()
            .any(|row| row.action == "worker.cleanup_vouched")
    );
    let worker = workers::worker(&world.state, worker_id).unwrap();
    assert!(worker.failure.is_none() && worker.unclean.is_empty());
    // The lease is now finished, although its deadline has not passed.
    let over = runs::lease(&world.state, lease.id).unwrap();
    assert_eq!(over.state(), runs::LeaseState::Ended);
    assert_eq!(over.cleanup.unwrap().by, "operator/root");
    assert_eq!((worker.slots_used, worker.lifecycle()), (0, Lifecycle::Available));
}

#[test]
fn draining_a_worker_ends_its_leases_at_the_deadline_or_at_once_if_forced() {
    for force in [false, true] {
        let (mut world, _, lease) = leased();
        let drain = workers::Drain {
            worker_id: world.id("n1"),
            reason: "kernel".to_owned(),
            deadline_ms: 5_000,
            force,
        };
        kit::workers::ask(&mut world, drain);
        assert_eq!(lifecycle(&mut world, "n1"), Lifecycle::Draining);
        let reason = |world: &World| runs::lease(&world.state, lease.id).unwrap().end_reason();
        if !force {
            assert_eq!(reason(&world), runs::EndReason::None);
            assert_eq!(workers::next_due(&world.state), Some(world.at + 5_000));
            world.advance(5_000);
            let ids = workers::due(&world.state, world.at, 10);
            world.accept(Actor::System, workers::Lapse { ids });
        }
        assert_eq!(reason(&world), runs::EndReason::Drained);
    }
}

#[test]
fn worker_must_attest_again_after_it_is_paired_again() {
    let mut world = World::born();
    kit::leasing::policy(&mut world, 1);
    kit::leasing::ready(&mut world, "w1", &[]);
    let id = world.id("w1");
    let attested = |world: &World| workers::worker(&world.state, id).unwrap().attested.is_some();
    assert!(attested(&world));
    let mint = commands::mint(&mut world, "again", "ticket");
    world.accept(operator("root"), mint);
    let prove = commands::prove(&mut world, "second", "again", None, "w1");
    world.accept(replica(1), prove);
    let mut approve = commands::approve(&mut world, "second", "w1");
    approve.certificate.der = "another".into();
    world.accept(operator("root"), approve);
    assert!(!attested(&world));
}

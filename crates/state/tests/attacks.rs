//! Applies the forged attestations of `attacks.txt`. Each must fail with its listed error, and admit no worker.
//!
//! `cargo test --workspace --test state attacks -- --nocapture` prints the results as a table.

use std::collections::BTreeSet;

use crate::kit::attack::{self, Attack, Shown};
use crate::kit::{self, World, commands, operator};
use palyra_state::{Actor, Applied, Code, identity, invariants, nodes, workers};

/// A cluster with a worker policy, and an attached worker that has not attested yet.
fn world() -> World {
    let mut world = World::born();
    kit::workers::pair(&mut world, "n1");
    let policy = kit::workers::set_policy(&world, attack::policy());
    kit::workers::ask(&mut world, policy);
    world
}

fn honest(world: &mut World) -> Shown {
    let at = kit::workers::situation(world, "n1");
    attack::forge(&at, &attack::key("n1"), &[])
}

fn show(world: &mut World, shown: Shown) -> Applied {
    let (node, attest) = (world.node("n1"), kit::workers::attest(world, "n1", shown));
    world.run(node, attest)
}

/// Describes how a forged attestation statement is submitted.
struct Stage {
    /// The node that submits the statement.
    node: Actor,
    /// The session epoch to submit it in. `None` means the current session.
    epoch: Option<u64>,
    /// Whether to open a challenge before submitting the statement.
    open: bool,
    /// The statement, if an earlier step created it.
    kept: Option<Shown>,
}

/// Plays an attack, and returns the result of applying its statement.
fn play(world: &mut World, attack: &Attack) -> Applied {
    let mut stage = Stage {
        node: world.node("n1"),
        epoch: None,
        open: true,
        kept: None,
    };
    for step in &attack.before {
        match step.split(' ').next().unwrap() {
            "policy" | "admitted" | "quarantined" | "as" => circumstances(world, &mut stage, step),
            _ => earlier(world, &mut stage, step),
        }
    }
    if stage.open {
        kit::workers::challenged(world, "n1");
    }
    let at = kit::workers::situation(world, "n1");
    let shown = stage
        .kept
        .unwrap_or_else(|| attack::forge(&at, &attack::key("n1"), &attack.steps));
    let mut attest = kit::workers::attest(world, "n1", shown);
    attest.epoch = stage.epoch.unwrap_or(attest.epoch);
    world.run(stage.node, attest)
}

/// Plays a setup step that changes the policy, the worker's status or the submitting node.
fn circumstances(world: &mut World, stage: &mut Stage, step: &str) {
    let mut words = step.split(' ');
    match (words.next().unwrap(), words.next().unwrap_or_default()) {
        ("policy", "none") => *world = without_policy(),
        ("policy", _) => {
            let policy = kit::workers::set_policy(world, attack::policy_after(step).unwrap());
            kit::workers::ask(world, policy);
        }
        ("admitted", _) => assert_eq!(kit::workers::attests(world, "n1", &[]).refusal, None),
        ("as", name) => stage.node = kit::workers::pair(world, name),
        ("quarantined", how) => {
            quarantine(world, how == "reverify");
            stage.open = how == "reverify";
        }
        _ => panic!("no such step: {step}"),
    }
}

/// Runs a setup step that involves an earlier attestation statement or challenge.
fn earlier(world: &mut World, stage: &mut Stage, step: &str) {
    let mut words = step.split(' ');
    let (word, how) = (words.next().unwrap(), words.next().unwrap_or_default());
    stage.open = false;
    match (word, how) {
        // The worker has used up its challenge, and gets no new one.
        ("challenge", "none") => {
            kit::workers::attests(world, "n1", &["sdk 9"]);
            return;
        }
        ("stranger", _) => return,
        _ => {}
    }
    kit::workers::challenged(world, "n1");
    stage.kept = Some(honest(world));
    match (word, how) {
        ("challenge", _) => stage.open = true,
        ("refused", _) => {
            let at = kit::workers::situation(world, "n1");
            let bad = attack::forge(&at, &attack::key("n1"), &["image other"]);
            assert!(kit::workers::outcome(&show(world, bad)).refusal.is_some());
        }
        ("replay", _) => {
            let first = stage.kept.clone().unwrap();
            assert_eq!(kit::workers::outcome(&show(world, first)).refusal, None);
            stage.open = how == "open";
        }
        ("session", _) => {
            stage.epoch = (how == "old").then(|| kit::workers::epoch(world, "n1"));
            let attach = commands::attach(world, "n1", 1, &[]);
            world.accept(stage.node.clone(), attach);
        }
        ("late", _) => world.advance(how.trim_end_matches('s').parse::<u64>().unwrap() * 1_000),
        ("revoked", _) => {
            let revoke = commands::revoke(world, "n1");
            kit::workers::ask(world, revoke);
        }
        _ => panic!("no such step: {step}"),
    }
}

fn without_policy() -> World {
    let mut world = World::born();
    kit::workers::pair(&mut world, "n1");
    world
}

fn quarantine(world: &mut World, reverify: bool) {
    let (worker_id, reason) = (world.id("n1"), "looks odd".to_owned());
    kit::workers::ask(
        world,
        workers::Quarantine {
            worker_id,
            reason: reason.clone(),
        },
    );
    if reverify {
        kit::workers::ask(world, workers::Reverify { worker_id, reason });
    } else {
        let (node, open) = (world.node("n1"), kit::workers::challenge(world, "n1"));
        world.refuse("E0803", node, open);
    }
}

/// Returns the severity, error code and journal action that an attack caused.
fn judged(applied: &Applied) -> (String, String, String) {
    let refused = applied
        .rows
        .iter()
        .find(|row| row.action == "worker.attestation_refused");
    match (&applied.reply, refused) {
        (Err(reject), None) => {
            let severity = workers::severity(reject.kind()).as_str().to_owned();
            (severity, reject.code(), String::new())
        }
        (Ok(_), Some(row)) => {
            let outcome = kit::workers::outcome(applied);
            let refusal = outcome.refusal.clone().unwrap();
            assert_eq!(
                row.detail("code"),
                refusal.code(),
                "the row and the answer differ"
            );
            assert_eq!(row.detail("severity"), outcome.severity().as_str());
            assert_eq!(row.detail("message"), refusal.stored_message());
            (
                row.detail("severity").to_owned(),
                refusal.code(),
                row.action.clone(),
            )
        }
        other => panic!("neither refused nor in the journal: {other:?}"),
    }
}

#[test]
fn every_forged_attestation_is_refused_with_its_expected_error() {
    let table = attack::table();
    assert!(table.len() >= 40, "{} attacks", table.len());
    println!(
        "{:28} {:8} {:5} {:28} lifecycle",
        "attack", "severity", "code", "journal"
    );
    let mut wrong = Vec::new();
    for attack in &table {
        let mut world = world();
        let applied = play(&mut world, attack);
        let (severity, code, journal) = judged(&applied);
        // The worker must not be admitted even after it reports its leases.
        let (node, report) = (
            world.node("n1"),
            kit::workers::reconcile(&mut world, "n1", Vec::new()),
        );
        let reported = world.run(node, report);
        assert!(
            reported.reply.is_ok() || attack.name == "device-was-revoked",
            "{reported:?}"
        );
        let id = world.id("n1");
        let found = workers::worker(&world.state, id);
        let state = found.as_ref().map_or("-", |worker| worker.lifecycle().as_str());
        println!("{:28} {severity:8} {code} {:28} {state}", attack.name, journal);
        if (severity.as_str(), code.as_str(), journal.as_str())
            != (attack.severity, attack.code, attack.journal)
        {
            wrong.push(format!("{}: {severity} {code} {journal}", attack.name));
        }
        assert!(
            !kit::workers::is_admitted(&mut world, "n1"),
            "{} leaves the worker admitted",
            attack.name
        );
        assert!(
            workers::candidates(&world.state, "echo", 1).is_empty(),
            "{}",
            attack.name
        );
        let recorded = found.and_then(|worker| worker.refusal);
        assert_eq!(
            recorded.is_some() && applied.reply.is_ok(),
            !journal.is_empty(),
            "{}",
            attack.name
        );
    }
    assert!(wrong.is_empty(), "came out otherwise: {wrong:#?}");
}

#[test]
fn attack_table_covers_every_attestation_error_code() {
    let table = attack::table();
    let names: BTreeSet<&str> = table.iter().map(|attack| attack.name).collect();
    assert_eq!(names.len(), table.len());
    let hit: BTreeSet<&str> = table.iter().map(|attack| attack.code).collect();
    let judging = (Code::NoPolicy.number()..=Code::EvidenceTooLow.number())
        .chain([Code::TooManyWorkers.number()])
        .map(|number| format!("E{number:04}"));
    let missing: Vec<String> = judging.filter(|code| !hit.contains(code.as_str())).collect();
    assert!(missing.is_empty(), "no attack meets {missing:?}");
}

/// Checks the test setup itself: a statement that is not forged must be accepted.
#[test]
fn valid_attestation_is_accepted_with_supervisor_or_hardware_evidence() {
    for (steps, evidence) in [
        (&[][..], workers::Evidence::Supervisor),
        (&["evidence 3", "quote good"], workers::Evidence::Hardware),
        (
            &["evidence 3", "supervisor none", "quote good"],
            workers::Evidence::Hardware,
        ),
        (
            &["evidence 3", "quote good", "tools add vault"],
            workers::Evidence::Hardware,
        ),
        (&["issued +20s"], workers::Evidence::Supervisor),
    ] {
        let mut world = world();
        let outcome = kit::workers::attests(&mut world, "n1", steps);
        assert_eq!(outcome.refusal, None, "{steps:?}");
        assert_eq!(outcome.evidence(), evidence);
        assert!(kit::workers::is_admitted(&mut world, "n1"));
    }
}

/// A statement may omit what the policy does not require, and needs only the tool's minimum evidence level.
#[test]
fn lenient_worker_policy_accepts_a_self_reported_attestation() {
    let mut world = world();
    let mut easy = attack::policy_after("policy open-egress").unwrap();
    easy.capabilities[0].min_evidence = workers::Evidence::SelfReported as i32;
    let set = kit::workers::set_policy(&world, easy);
    kit::workers::ask(&mut world, set);
    let outcome = kit::workers::attests(
        &mut world,
        "n1",
        &["egress none", "evidence 1", "supervisor none"],
    );
    assert_eq!(outcome.refusal, None);
    assert_eq!(outcome.evidence(), workers::Evidence::SelfReported);
}

/// The signature covers every byte, and only the worker's own key can produce a new signature.
#[test]
fn attestation_is_refused_if_any_byte_is_changed() {
    let mut fresh = world();
    fresh.checked = false;
    kit::workers::challenged(&mut fresh, "n1");
    let whole = honest(&mut fresh);
    for at in 0..whole.statement.len() {
        let mut world = fresh.clone();
        let mut changed = whole.statement.to_vec();
        changed[at] ^= 1;
        let shown = Shown {
            statement: changed.into(),
            ..whole.clone()
        };
        let outcome = kit::workers::outcome(&show(&mut world, shown));
        assert!(outcome.refusal.is_some(), "byte {at}");
        assert!(!kit::workers::is_admitted(&mut world, "n1"));
    }
    assert_eq!(kit::workers::outcome(&show(&mut fresh, whole)).refusal, None);
}

#[test]
fn worker_with_changed_software_stays_quarantined_until_it_is_reverified() {
    let mut world = world();
    kit::workers::attests(&mut world, "n1", &[]);
    let outcome = kit::workers::attests(&mut world, "n1", &["build other"]);
    assert!(outcome.quarantined);
    let id = world.id("n1");
    let held = workers::worker(&world.state, id).unwrap();
    assert_eq!(held.quarantine.unwrap().cause, "digest_drift");
    // The quarantine remains after a new challenge, a new session and an operator's `Release` command.
    let (node, open) = (world.node("n1"), kit::workers::challenge(&mut world, "n1"));
    world.refuse("E0803", node.clone(), open);
    let attach = commands::attach(&mut world, "n1", 1, &[]);
    world.accept(node, attach);
    let release = workers::Release {
        worker_id: id,
        reason: String::new(),
    };
    world.refuse("E0808", operator("root"), release);
    assert_eq!(
        workers::worker(&world.state, id).unwrap().lifecycle(),
        workers::Lifecycle::Quarantined
    );
    let reason = "rebuilt".to_owned();
    kit::workers::ask(
        &mut world,
        workers::Reverify {
            worker_id: id,
            reason,
        },
    );
    // A failed attestation keeps the quarantine, and the reverify request stays open.
    assert!(
        kit::workers::attests(&mut world, "n1", &["build other"])
            .refusal
            .is_some()
    );
    assert!(workers::worker(&world.state, id).unwrap().quarantine.is_some());
    let lifted = kit::workers::attests(&mut world, "n1", &[]);
    assert_eq!(lifted.refusal, None);
    assert!(workers::worker(&world.state, id).unwrap().quarantine.is_none());
}

/// A worker stays admitted after a harmless attestation failure, such as clock skew or a slow response.
#[test]
fn worker_stays_admitted_after_a_low_severity_attestation_failure() {
    let mut world = world();
    kit::workers::attests(&mut world, "n1", &[]);
    assert!(
        kit::workers::attests(&mut world, "n1", &["issued +40s"])
            .refusal
            .is_some()
    );
    assert!(kit::workers::is_admitted(&mut world, "n1"));
    assert!(
        kit::workers::attests(&mut world, "n1", &["sdk 9"])
            .refusal
            .is_some()
    );
    assert!(!kit::workers::is_admitted(&mut world, "n1"));
}

#[test]
fn admitted_workers_are_checked_again_when_the_policy_changes() {
    let mut world = world();
    for name in ["n2", "n3"] {
        kit::workers::pair(&mut world, name);
        kit::workers::attests(&mut world, name, &[]);
    }
    kit::workers::attests(&mut world, "n1", &["image image-2"]);
    let mut policy = attack::policy();
    policy.images.push(attack::digest("image-2"));
    let set = kit::workers::set_policy(&world, policy.clone());
    kit::workers::ask(&mut world, set);
    assert_eq!(workers::unchecked(&world.state, 10).len(), 2);
    policy.images.remove(0);
    policy.leases_per_worker = 1;
    assert_eq!(workers::unmet(&world.state, world.at, &policy), 2);
    let set = kit::workers::set_policy(&world, policy);
    kit::workers::ask(&mut world, set);
    let ids = workers::unchecked(&world.state, 10);
    world.accept(Actor::System, workers::Recheck { ids });
    for name in ["n2", "n3"] {
        let id = world.id(name);
        let held = workers::worker(&world.state, id).unwrap().quarantine.unwrap();
        assert_eq!(held.cause, "digest_drift");
        assert!(held.reason.contains("E0830"), "{}", held.reason);
    }
    assert_eq!(workers::unchecked(&world.state, 10), []);
    assert_eq!(
        workers::snapshot(&world.state).admitted,
        0,
        "n1 was refused from the beginning"
    );
}

#[test]
fn worker_loses_admission_when_its_attestation_expires() {
    let mut world = world();
    kit::workers::attests(&mut world, "n1", &["expires +10m"]);
    let id = world.id("n1");
    assert_eq!(workers::next_due(&world.state), Some(world.at + 600_000));
    world.advance(600_000);
    let ids = workers::due(&world.state, world.at, 10);
    assert_eq!(ids, [id]);
    let applied = world.accept(Actor::System, workers::Lapse { ids });
    assert_eq!(applied.rows[0].action, "worker.statement_expired");
    assert!(!kit::workers::is_admitted(&mut world, "n1"));
    // The egress binding expires after twelve hours, which also limits the attestation's lifetime.
    let outcome = kit::workers::attests(&mut world, "n1", &["expires +1d"]);
    assert_eq!(outcome.expires_at, world.at + 12 * 3_600_000);
    let epoch = kit::workers::epoch(&mut world, "n1");
    let detach = commands::detach(&mut world, "n1", epoch);
    world.accept(kit::replica(1), detach);
    world.advance(15_000);
    world.accept(Actor::System, workers::Lapse { ids: vec![id] });
    let lost = workers::worker(&world.state, id).unwrap();
    assert_eq!(lost.lifecycle(), workers::Lifecycle::Offline, "it held nothing");
    world.advance(86_400_000);
    world.accept(Actor::System, workers::Reap { older_than_ms: 0 });
    assert!(workers::worker(&world.state, id).is_none());
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn quarantined_worker_is_deleted_only_when_its_device_is_removed() {
    let mut world = world();
    kit::workers::attests(&mut world, "n1", &[]);
    quarantine(&mut world, false);
    let (id, node) = (world.id("n1"), world.node("n1"));
    let epoch = kit::workers::epoch(&mut world, "n1");
    world.accept(
        node,
        nodes::Detach {
            device_id: id,
            epoch,
            reason: "off".to_owned(),
        },
    );
    world.advance(5 * 86_400_000);
    world.accept(Actor::System, workers::Reap { older_than_ms: 1 });
    assert!(
        workers::worker(&world.state, id).is_some(),
        "forgetting it would lift the quarantine"
    );
    let remove = identity::RemoveDevice {
        device_id: id,
        reason: "sold".to_owned(),
        revoke: true,
    };
    kit::workers::ask(&mut world, remove);
    assert!(workers::worker(&world.state, id).is_none());
}

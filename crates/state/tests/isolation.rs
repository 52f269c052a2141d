//! Tests of required isolation, the preference for local workers, the WIT ABI range and tolerated egress refusals.

use crate::kit::{self, World, attack, commands, operator};
use palyra_state::approvals::{self, GrantScope};
use palyra_state::runs::{self, Limits, RunState, StartRun};
use palyra_state::schedules::Target;
use palyra_state::workers::{self, Isolation, Policy};
use palyra_state::{Actor, Command, Digest, Id, egress};
use prost::Message as _;

fn world(level: u32) -> World {
    let mut world = World::born();
    world.raise_level(level);
    kit::leasing::policy(&mut world, 4);
    world
}

/// Returns the command that edits the current policy, in which `lint` is the second tool.
fn edited(world: &World, edit: impl FnOnce(&mut Policy)) -> workers::SetPolicy {
    let mut policy = workers::policy(&world.state).unwrap();
    edit(&mut policy);
    kit::workers::set_policy(world, policy)
}

/// Edits the policy, and rechecks all workers against it.
fn edit(world: &mut World, edit: impl FnOnce(&mut Policy)) {
    let set = edited(world, edit);
    world.accept(operator("root"), set);
    let ids = workers::unchecked(&world.state, 20);
    world.accept(Actor::System, workers::Recheck { ids });
}

fn range(min: &str, max: &str) -> impl FnOnce(&mut Policy) + use<> {
    let ends = (min.to_owned(), max.to_owned());
    |policy| (policy.wit_abi_min, policy.wit_abi_max) = ends
}

fn lint(level: Isolation, prefer_local: bool) -> StartRun {
    StartRun {
        tool: "lint".to_owned(),
        min_isolation: level as i32,
        prefer_local,
        ..StartRun::default()
    }
}

/// Starts a run, and returns the worker that got it.
fn start(world: &mut World, name: &str, run: StartRun) -> Option<Id> {
    kit::leasing::grant(world, name, &run.tool);
    let run_id = world.id(name);
    world.accept(operator("root"), StartRun { run_id, ..run });
    holder(world, name)
}

fn holder(world: &mut World, run: &str) -> Option<Id> {
    let id = world.id(run);
    runs::run(&world.state, id).unwrap().worker_id
}

fn ready(world: &mut World, name: &str, steps: &[&str]) -> Option<Id> {
    kit::leasing::ready(world, name, steps);
    Some(world.id(name))
}

fn worker(world: &mut World, name: &str) -> workers::Worker {
    let id = world.id(name);
    workers::worker(&world.state, id).unwrap()
}

#[test]
fn run_waits_for_its_isolation_and_does_not_block_other_runs() {
    let mut world = world(5);
    let plain = ready(&mut world, "plain", &["slots 1"]);
    assert_eq!(start(&mut world, "a", lint(Isolation::Wasm, false)), None);
    assert_eq!(start(&mut world, "b", lint(Isolation::Process, false)), None);
    assert_eq!(start(&mut world, "c", lint(Isolation::None, false)), plain);
    // The claim for another tool does not count, and the older run `a` does not hide `b`.
    let process = ready(&mut world, "process", &["isolation echo 2", "isolation lint 1"]);
    assert_eq!(
        [holder(&mut world, "a"), holder(&mut world, "b")],
        [None, process]
    );
    let wasm = ready(&mut world, "wasm", &["isolation lint 2"]);
    assert_eq!(holder(&mut world, "a"), wasm);
}

#[test]
fn minimum_in_the_policy_withholds_runs_without_a_quarantine() {
    let mut world = world(5);
    ready(&mut world, "process", &["isolation lint 1"]);
    edit(&mut world, |it| {
        it.capabilities[1].set_min_isolation(Isolation::Wasm)
    });
    assert_eq!(
        worker(&mut world, "process").lifecycle(),
        workers::Lifecycle::Available
    );
    assert_eq!(start(&mut world, "a", lint(Isolation::None, false)), None);
    assert_eq!(start(&mut world, "b", lint(Isolation::Process, false)), None);
    edit(&mut world, |it| {
        it.capabilities[1].set_min_isolation(Isolation::Process)
    });
    assert!(holder(&mut world, "a").is_some() && holder(&mut world, "b").is_some());
}

#[test]
fn local_worker_is_preferred_but_never_at_the_cost_of_isolation() {
    let mut world = world(5);
    let far = ready(
        &mut world,
        "far",
        &["evidence 3", "quote good", "slots 4", "isolation lint 1"],
    );
    let near = ready(&mut world, "near", &["slots 1", "local"]);
    assert_eq!(
        start(&mut world, "indifferent", lint(Isolation::None, false)),
        far
    );
    assert_eq!(start(&mut world, "isolated", lint(Isolation::Process, true)), far);
    assert_eq!(start(&mut world, "local", lint(Isolation::None, true)), near);
    assert_eq!(start(&mut world, "overflow", lint(Isolation::None, true)), far);
}

#[test]
fn statement_with_new_fields_is_refused_below_level_5_like_any_unknown_field() {
    let mut world = world(4);
    ready(&mut world, "w", &[]);
    let unknown = kit::workers::attests(&mut world, "w", &["encode unknown-field"]).refusal;
    assert!(unknown.is_some());
    for step in ["local", "isolation lint 1", "encode local-as-text"] {
        assert_eq!(
            kit::workers::attests(&mut world, "w", &[step]).refusal,
            unknown,
            "{step}"
        );
    }
    world.raise_level(5);
    assert_eq!(
        kit::workers::attests(&mut world, "w", &["local", "isolation lint 1"]).refusal,
        None
    );
    let refusal = kit::workers::attests(&mut world, "w", &["isolation lint 3"]).refusal;
    assert_eq!(refusal.unwrap().kind(), palyra_state::Code::CapabilityList);
}

#[test]
fn every_new_field_of_a_command_needs_level_5() {
    let mut world = world(4);
    let mut commands: Vec<Command> = vec![
        edited(&world, range("0.2.0", "0.2.9")).into(),
        edited(&world, |it| it.capabilities[1].min_isolation = 1).into(),
        edited(&world, |it| it.capabilities[1].tolerate_refusals = true).into(),
    ];
    for run in [lint(Isolation::Process, false), lint(Isolation::None, true)] {
        let mut schedule = kit::schedules::set(&mut world, "n1");
        schedule.spec.target = Some(Target::Run(run.clone()));
        let mut task = kit::tasks::start(&world);
        task.spec.tools[0].target = Some(Target::Run(run.clone()));
        commands.extend([run.into(), schedule.into(), task.into()]);
    }
    for command in commands {
        world.refuse("E0115", operator("root"), command);
    }
}

#[test]
fn rise_to_level_5_asks_admitted_workers_to_attest_but_lifts_no_quarantine() {
    let mut world = world(4);
    ready(&mut world, "good", &[]);
    let (worker_id, reason) = (ready(&mut world, "held", &[]).unwrap(), String::new());
    world.accept(operator("root"), workers::Quarantine { worker_id, reason });
    kit::workers::challenged(&mut world, "good");
    world.raise_level(5);
    let good = worker(&mut world, "good");
    assert!(good.reverify_at != 0 && good.challenge.is_none());
    assert_eq!(good.lifecycle(), workers::Lifecycle::Available);
    assert_eq!(worker(&mut world, "held").reverify_at, 0);
    assert_eq!(start(&mut world, "a", lint(Isolation::Process, false)), None);
    kit::workers::attests(&mut world, "good", &["isolation lint 1"]);
    assert_eq!(holder(&mut world, "a"), Some(good.id));
}

#[test]
fn approval_shows_the_new_options_and_other_grants_keep_their_digest() {
    let terms = approvals::terms(&lint(Isolation::Wasm, true));
    assert!(terms.contains(&("isolation", "wasm".to_owned())));
    assert!(terms.iter().any(|(name, _)| *name == "prefers"));
    let plain = lint(Isolation::None, false);
    assert_eq!(approvals::terms(&plain).len(), terms.len() - 2);
    let unset = "102b51b9765a56a3e899f7cf0ee38e5251f9c503b357b330a49183eb7b155604";
    assert_eq!(GrantScope::of(&plain).worker.to_string(), unset);
}

#[test]
fn wit_range_is_inclusive_numeric_and_enforced_on_admitted_workers() {
    let mut world = world(5);
    edit(&mut world, range("0.2.3", "0.2.10"));
    ready(&mut world, "w", &[]);
    let allowed = ["0.2.0", "0.2.3", "0.2.9", "0.2.10"];
    let refused = [
        "0.2.2", "0.2.11", "0.2.30", "0.10.5", "0.2.4-rc", "0.2.+4", "0.2.4.0", "0.2", "",
    ];
    for abi in refused.iter().chain(&allowed) {
        let refusal = kit::workers::attests(&mut world, "w", &[&format!("wit {abi}")]).refusal;
        let expected = refused.contains(abi).then(|| "E0828".to_owned());
        assert_eq!(refusal.map(|it| it.code()), expected, "{abi}");
    }
    edit(&mut world, range("0.2.3", "0.2.9"));
    assert!(worker(&mut world, "w").quarantine.is_some());
    for (min, max) in [("0.2.0", ""), ("", "0.2.0"), ("0.2", "0.3"), ("0.2.10", "0.2.9")] {
        let set = edited(&world, range(min, max));
        let refusal = world.run(operator("root"), set).reply.unwrap_err();
        assert!(refusal.to_string().contains("wit_abi_m"), "{refusal}");
    }
}

#[test]
fn wit_range_agrees_with_the_order_of_numbers() {
    // Digests of a counter are the seeded source of versions.
    for seed in 0..2_000u32 {
        let bytes = Digest::of(&seed.encode_to_vec()).to_bytes();
        let [min, max, abi] = [0, 3, 6].map(|at| [bytes[at] % 2, bytes[at + 1] % 12, bytes[at + 2]]);
        let text = |[major, minor, patch]: [u8; 3]| format!("{major}.{minor}.{patch}");
        let mut policy = Policy::default();
        range(&text(min), &text(max))(&mut policy);
        assert_eq!(
            policy.allows_wit_abi(&text(abi)),
            min <= abi && abi <= max,
            "seed {seed}"
        );
        assert!(!policy.allows_wit_abi(&String::from_utf8_lossy(&bytes)));
    }
}

#[test]
fn tolerated_refusals_are_journalled_up_to_the_bound_and_stop_nothing() {
    let mut world = world(5);
    let (proxy, proxy_id) = (world.pair("proxy"), world.id("proxy"));
    world.accept(operator("root"), kit::egress::trust(proxy_id, "proxy", "build"));
    let attest = kit::egress::attest(&world, proxy_id, "build", None);
    world.accept(proxy.clone(), attest);
    edit(&mut world, |it| it.capabilities[1].tolerate_refusals = true);
    let node = kit::leasing::ready(&mut world, "w", &[]);
    let mut run = lint(Isolation::None, false);
    run.limits = Some(Limits {
        network: true,
        ..Limits::default()
    });
    let worker_id = start(&mut world, "a", run).unwrap();
    let lease = runs::live_of(&world.state, worker_id).remove(0);
    world.accept(node, commands::accept(&lease));
    let claim = egress::Claim {
        proxy_id,
        lease_id: lease.id,
        fence: lease.fence,
    };
    let refuse = kit::egress::refuse(claim, true);
    let rows = (0..egress::REFUSALS + 3).map(|_| world.accept(proxy.clone(), refuse.clone()).rows.len());
    assert_eq!(rows.sum::<usize>(), egress::REFUSALS as usize);
    let state = |world: &World| runs::run(&world.state, lease.run_id).unwrap().state();
    assert_eq!(state(&world), RunState::Running);
    assert_eq!(worker(&mut world, "w").quarantine, None);
    // The setting of another tool does not count.
    edit(&mut world, |it| {
        it.capabilities = attack::policy().capabilities;
        it.capabilities[0].tolerate_refusals = true;
    });
    world.accept(proxy, refuse);
    assert_eq!(state(&world), RunState::Failed);
    assert!(worker(&mut world, "w").quarantine.is_some());
}

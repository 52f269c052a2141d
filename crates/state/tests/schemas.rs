//! Tests of input schemas: sharing, release, limits and the feature level.

use palyra_state::nodes::{Effect, Register};
use palyra_state::schemas::{self, ReportSchemas, WORKER_POLICY};
use palyra_state::{Actor, Id, identity, limits, tables, workers};

use crate::kit::schemas::{report, schema};
use crate::kit::{self, World, attack, commands, operator};

fn stage(level: u32) -> (World, [(Actor, Id); 2]) {
    let mut world = World::born();
    world.raise_level(level);
    let nodes = ["a", "b"].map(|name| (world.pair(name), world.id(name)));
    (world, nodes)
}

/// The reference count of each stored schema, in ascending order.
fn references(world: &World) -> Vec<u64> {
    let all = tables::SCHEMAS.list(&world.state, (), usize::MAX);
    let mut counts = Vec::from_iter(all.iter().map(|schema| schema.references));
    counts.sort_unstable();
    counts
}

/// Builds the command that gives the worker policy one tool for each schema.
fn policy(world: &World, texts: &[String]) -> workers::SetPolicy {
    let mut policy = attack::policy();
    let tool = |(at, text): (usize, &String)| workers::TrustedCapability {
        name: format!("t{at}"),
        input_schema: text.clone(),
        ..policy.capabilities[0].clone()
    };
    policy.capabilities = texts.iter().enumerate().map(tool).collect();
    kit::workers::set_policy(world, policy)
}

/// A schema of the maximum size that differs for each number.
fn largest(number: usize) -> String {
    schema(format!(
        "{number:0>width$}",
        width = limits::SCHEMA_MAX - schema("").len()
    ))
}

#[test]
fn equal_schemas_are_stored_once_and_released_with_their_last_user() {
    let (mut world, [(a, a_id), (b, b_id)]) = stage(5);
    let (one, two) = (schema(1), schema(2));
    world.accept(
        a.clone(),
        report(a_id, &[("echo", &one), ("pay", &two), ("unknown", &one)]),
    );
    world.accept(b.clone(), report(b_id, &[("echo", &one), ("pay", &one)]));
    world.accept(operator("root"), policy(&world, std::slice::from_ref(&one)));
    assert_eq!(references(&world), [1, 3]);
    assert!(world.run(b, report(a_id, &[])).reply.is_err());

    let again = world.accept(a.clone(), report(a_id, &[("echo", &one), ("pay", &two)]));
    assert_eq!(again.writes.len(), 1, "only the log position changes");
    let mut fewer = commands::register(&mut world, "a");
    fewer.capabilities.pop();
    world.accept(a.clone(), fewer);
    assert_eq!(references(&world), [3]);
    let remove = identity::RemoveDevice {
        device_id: b_id,
        reason: String::new(),
        revoke: true,
    };
    world.accept(operator("root"), remove);
    world.accept(a, report(a_id, &[]));
    let set = schemas::set(&world.state, WORKER_POLICY);
    assert_eq!(schemas::text(&world.state, &set, "t0"), one);
    world.accept(operator("root"), policy(&world, &[String::new()]));
    assert_eq!(
        (references(&world), schemas::total_bytes(&world.state)),
        (vec![], 0)
    );
}

#[test]
fn schemas_beyond_a_nodes_share_are_omitted_and_the_rest_is_stored() {
    let (mut world, [(a, device_id), _]) = stage(5);
    let names = Vec::from_iter((0..limits::CAPABILITIES).map(|at| format!("c{at:02}")));
    let register = Register {
        capabilities: Vec::from_iter(names.iter().map(|name| commands::capability(name, Effect::Once))),
        ..commands::register(&mut world, "a")
    };
    world.accept(a.clone(), register);
    let mut schemas: std::collections::BTreeMap<_, _> =
        names.iter().cloned().zip((0..).map(largest)).collect();
    schemas.insert(names[0].clone(), largest(0) + " ");
    world.accept(a, ReportSchemas { device_id, schemas });
    let fitting = limits::SCHEMAS_SHARE / limits::SCHEMA_MAX;
    let omitted = schemas::set(&world.state, device_id).omitted();
    assert_eq!(omitted, [&names[..1], &names[fitting + 1..]].concat());
}

#[test]
fn full_cluster_accepts_only_schemas_that_it_already_has() {
    let (mut world, [(a, a_id), (_, b_id)]) = stage(5);
    world.accept(a, report(a_id, &[("echo", &schema(1))]));
    let omitted = |room: u64| {
        let mut state = world.state.clone();
        let used = prost::Message::encode_to_vec(&(limits::SCHEMAS_BYTES - room));
        state.absorb(&[(tables::SCHEMA_BYTES.key(()), Some(used.into()))].into());
        let asked = report(b_id, &[("echo", &schema(1)), ("pay", &schema(2))]);
        asked.outcome(&state).unwrap().omitted()
    };
    let needed = schema(2).len() as u64 + limits::SCHEMA_COST;
    assert_eq!(
        (omitted(needed - 1), omitted(needed)),
        (vec!["pay".to_owned()], vec![])
    );
}

#[test]
fn worker_policy_changes_with_its_schemas_and_refuses_too_many() {
    let (mut world, _) = stage(5);
    for (number, version) in [(1, 1), (1, 1), (2, 2)] {
        world.accept(operator("root"), policy(&world, &[schema(number)]));
        let stored = workers::policy_with_schemas(&world.state).unwrap();
        assert_eq!(
            (stored.version, &stored.capabilities[0].input_schema),
            (version, &schema(number))
        );
    }
    let fitting = limits::SCHEMAS_SHARE / limits::SCHEMA_MAX;
    for texts in [vec![largest(0) + " "], vec![largest(0); fitting + 1]] {
        let refused = world
            .run(operator("root"), policy(&world, &texts))
            .reply
            .unwrap_err();
        assert!(refused.to_string().contains("input schema"), "{refused}");
    }
    world.accept(operator("root"), policy(&world, &vec![largest(0); fitting]));
}

#[test]
fn schemas_need_feature_level_5() {
    let (mut world, [(a, a_id), _]) = stage(4);
    world.refuse("E0115", a, report(a_id, &[("echo", &schema(1))]));
    world.refuse("E0115", operator("root"), policy(&world, &[schema(1)]));
    world.accept(operator("root"), policy(&world, &[String::new()]));
    assert!(!tables::SCHEMA_BYTES.has(&world.state, ()));
}

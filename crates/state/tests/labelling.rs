//! Tests of operator labels and facts: who may change them, what they survive, and how selectors and runs see them.

use std::collections::BTreeMap;

use palyra_state::access::Role;
use palyra_state::labels::{Changes, Selector};
use palyra_state::runs::{self, RunState};
use palyra_state::{Actor, Id, identity, limits, nodes, policy, tables};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::kit::labels::{label, map, report};
use crate::kit::{self, World, commands, operator, replica};

/// A cluster at feature level 5 with the node `n`, which claims `site=lab`.
fn stage() -> (World, Actor, Id) {
    let mut world = World::born();
    world.raise_level(5);
    let node = world.pair("n");
    let id = world.id("n");
    (world, node, id)
}

fn claim(world: &mut World, name: &str, labels: &str) {
    let (node, mut register) = (world.node(name), commands::register(world, name));
    register.labels = map(labels);
    world.accept(node, register);
}

/// Pairs the device `name` with the certificate `certificate`, without registering it.
fn pair(world: &mut World, name: &str, certificate: &str) {
    let mint = commands::mint(world, "code", "ticket");
    world.accept(operator("root"), mint);
    let mut prove = commands::prove(world, "pairing", "code", None, name);
    prove.csr_spki = kit::key(certificate);
    world.accept(replica(1), prove);
    let approve = commands::approve(world, "pairing", certificate);
    world.accept(operator("root"), approve);
}

fn selects(world: &World, id: Id, selector: &str) -> bool {
    let selector = Selector::parse(selector).unwrap();
    let (labels, facts) = (nodes::labels(&world.state, id), nodes::facts(&world.state, id));
    let matches = selector.matches(&nodes::selectable(&world.state, id));
    let lazily = selector.matches_node(|name| labels.get(name).map(String::as_str), || facts);
    assert_eq!(matches, lazily, "{selector}");
    matches
}

#[test]
fn operator_label_overrides_the_claim_until_it_is_removed() {
    let (mut world, node, id) = stage();
    world.refuse("E2150", operator("root"), label(id, "role=web,site-"));
    assert_eq!(nodes::labels(&world.state, id), map("site=lab"));
    let rows = world.accept(operator("root"), label(id, "site=oslo,never-")).rows;
    assert_eq!(rows[0].detail, map("labels=site=oslo,reason=moved"));
    assert_eq!(world.accept(operator("root"), label(id, "site=oslo")).rows, []);
    assert!(world.run(node, label(id, "site=moon")).reply.is_err());
    claim(&mut world, "n", "site=moon,role=db");
    assert_eq!(nodes::labels(&world.state, id), map("site=oslo,role=db"));
    let rows = world.accept(operator("root"), label(id, "site-")).rows;
    assert_eq!(rows[0].detail["before"], "site=oslo");
    assert_eq!(nodes::labels(&world.state, id), map("site=moon,role=db"));
}

#[test]
fn device_can_be_labelled_before_it_registers() {
    let (mut world, ..) = stage();
    pair(&mut world, "new", "new");
    let (id, node) = (world.id("new"), world.node("new"));
    world.accept(operator("root"), label(id, "site=oslo"));
    world.refuse("E0501", node, report(id, "os=debian"));
    assert_eq!(nodes::selectable(&world.state, id), map("site=oslo"));
    claim(&mut world, "new", "site=lab");
    assert_eq!(nodes::labels(&world.state, id), map("site=oslo"));
}

#[test]
fn pairing_again_keeps_the_labels_and_drops_the_facts() {
    let (mut world, node, id) = stage();
    world.accept(operator("root"), label(id, "site=oslo"));
    world.accept(node, report(id, "os=debian"));
    pair(&mut world, "n", "new key");
    assert!(selects(&world, id, "site=oslo,!fact.os"));
}

#[test]
fn removing_a_device_deletes_its_labels_and_facts() {
    let (mut world, node, device_id) = stage();
    world.accept(operator("root"), label(device_id, "site=oslo"));
    world.accept(node, report(device_id, "os=debian"));
    let remove = identity::RemoveDevice {
        device_id,
        reason: String::new(),
        revoke: true,
    };
    world.accept(operator("root"), remove);
    assert!(nodes::selectable(&world.state, device_id).is_empty());
    assert!(!tables::FACTS.has(&world.state, device_id));
    world.refuse("E0301", operator("root"), label(device_id, "site=oslo"));
}

#[test]
fn node_is_listed_only_while_its_facts_name_a_failing_mcp_server() {
    let (mut world, node, id) = stage();
    for (facts, listed) in [("mcp_failing=a", 1), ("os=debian", 0), ("mcp_failing=b", 1)] {
        world.accept(node.clone(), report(id, facts));
        assert_eq!(nodes::degraded(&world.state, 9), vec![id; listed]);
    }
    pair(&mut world, "n", "new key");
    assert_eq!(nodes::degraded(&world.state, 9), []);
}

#[test]
fn invalid_and_surplus_labels_are_rejected() {
    let (mut world, _, id) = stage();
    for changes in ["fact.os=debian", "Fact.os=debian", "fact.os-"] {
        world.refuse("E2153", operator("root"), label(id, changes));
    }
    let long = "x".repeat(limits::NAME_MAX + 1);
    for changes in [format!("{long}=a"), format!("a={long}"), "a=b\u{1b}c".to_owned()] {
        let refused = world
            .run(operator("root"), label(id, &changes))
            .reply
            .unwrap_err();
        assert_eq!(refused.class(), palyra_state::Class::Invalid);
    }
    let full = Vec::from_iter((0..limits::LABELS).map(|at| format!("l{at}=")));
    world.accept(operator("root"), label(id, &full.join(",")));
    world.refuse("E2151", operator("root"), label(id, "more=1"));
    world.accept(operator("root"), label(id, "more=1,l0-"));
}

#[test]
fn access_policy_sees_operator_labels_but_no_facts_and_lets_only_admins_change_them() {
    let (mut world, node, id) = stage();
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    let resource = |world: &World| policy::Resource::of(&world.state, id).unwrap();
    let unlabelled = resource(&world).target();
    world.accept(node, report(id, "os=debian"));
    assert_eq!(resource(&world).target(), unlabelled);
    // The value equals the claim, so only the source of the label changes.
    world.accept(operator("ann"), label(id, "site=lab"));
    assert_ne!(resource(&world).target(), unlabelled);
    claim(&mut world, "n", "site=moon,role=db");
    assert_eq!(resource(&world).labels, map("site=lab,role=db"));
    assert_eq!(resource(&world).operator_labels, map("site=lab"));
    let set = policy::Set {
        text: "rules".to_owned(),
        ..policy::Set::default()
    };
    world.accept(operator("root"), set);
    world.refuse("E2152", operator("ann"), label(id, "site-"));
    world.accept(operator("root"), label(id, "site-"));
    claim(&mut world, "n", "site=lab");
    assert_eq!(resource(&world).target(), unlabelled);
}

#[test]
fn claimed_label_cannot_pose_as_a_fact() {
    let (mut world, node, id) = stage();
    claim(&mut world, "n", "fact.os=debian,fact.arch=z80");
    assert!(selects(
        &world,
        id,
        "!fact.os,fact.arch=x86_64,fact.agent_version=0.1.0"
    ));
    world.accept(node, report(id, "os=alpine,arch=z80"));
    assert!(selects(&world, id, "fact.os=alpine,fact.arch=x86_64"));
    assert!(nodes::labels(&world.state, id).is_empty());
}

#[test]
fn address_selector_matches_any_address_or_network() {
    let (mut world, node, id) = stage();
    world.accept(node, report(id, "address=10.1.2.3 192.0.2.9 2001:db8::7"));
    for (selector, expected) in [
        ("fact.address=192.0.2.9", true),
        ("fact.address=192.0.2.99", false),
        ("fact.address=10.1.0.0/16,fact.address=192.0.2.8/31", true),
        ("fact.address=10.1.2.0/31", false),
        ("fact.address=2001:DB8:0::7", true),
        ("fact.address=::/0", true),
        ("fact.address=::10.1.2.3", false),
        ("fact.address!=10.0.0.0/8", false),
        ("fact.address notin (172.16.0.0/12, fd00::/8)", true),
    ] {
        assert_eq!(selects(&world, id, selector), expected, "{selector}");
    }
    for wrong in [
        "fact.oss!=debian",
        "fact.address!=10.1",
        "fact.address=10.0.0.0/33",
    ] {
        assert!(Selector::parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn facts_are_limited_in_size_and_rate() {
    let (mut world, node, id) = stage();
    let sized = |size: usize| report(id, &format!("os={}", "x".repeat(size - 2)));
    assert!(
        world
            .run(node.clone(), sized(limits::FACTS_BYTES + 1))
            .reply
            .is_err()
    );
    assert!(world.run(operator("root"), sized(9)).reply.is_err());
    for change in 0..limits::FACTS_BURST as usize {
        let report = sized(limits::FACTS_BYTES - change);
        assert_eq!(world.accept(node.clone(), report.clone()).rows.len(), 1);
        assert_eq!(report.replaces(&world.state, world.at), Ok(None));
        assert_eq!(world.accept(node.clone(), report).rows, []);
    }
    for size in [10, 11] {
        world.advance(limits::FACTS_INTERVAL - 1);
        world.refuse("E2154", node.clone(), sized(size));
        world.advance(1);
        world.accept(node.clone(), sized(size));
    }
}

#[test]
fn queued_run_is_assigned_once_a_worker_has_the_required_operator_label_or_fact() {
    for (level, required, at_once) in [
        (5, "site=oslo", false),
        (5, "fact.os=debian", false),
        (4, "fact.os=debian", true),
    ] {
        let mut world = World::born();
        world.raise_level(level);
        kit::leasing::policy(&mut world, 1);
        let node = kit::leasing::ready(&mut world, "w", &["slots 1"]);
        claim(&mut world, "w", "fact.os=debian");
        kit::leasing::grant(&mut world, "run", "lint");
        let (id, run_id) = (world.id("w"), world.id("run"));
        let start = runs::StartRun {
            run_id,
            tool: "lint".to_owned(),
            params: "{}".into(),
            labels: map(required),
            ..runs::StartRun::default()
        };
        world.accept(operator("root"), start);
        let is_leased = |world: &World| runs::run(&world.state, run_id).unwrap().state() == RunState::Leased;
        // Below level 5, `fact.os` is an ordinary label, as it is for older replicas.
        assert_eq!(is_leased(&world), at_once, "{required} at level {level}");
        if required == "site=oslo" {
            world.accept(operator("root"), label(id, required));
        } else if !at_once {
            world.accept(node, report(id, "os=debian"));
        }
        assert!(is_leased(&world), "{required}");
    }
}

#[test]
fn label_changes_are_read_as_people_type_them() {
    let expected = Changes {
        set: BTreeMap::from([("role".into(), "a-".into()), ("site".into(), "oslo".into())]),
        remove: ["old".to_owned()].into(),
    };
    for line in [
        "site=oslo role=a- old-",
        " site=oslo, role=a-, old-,\r\n",
        "site = oslo,role= a-,old-,old-",
    ] {
        assert_eq!(Changes::parse_line(line).as_ref(), Ok(&expected), "{line}");
    }
    assert_eq!(
        Changes::parse_line("note=one, two").unwrap().set["note"],
        "one, two"
    );
    for wrong in [
        "site",
        "=oslo",
        "-",
        "site!=oslo",
        "site==oslo",
        "a=1,a=2",
        "a=1 a-",
        "a- a=1",
    ] {
        assert!(Changes::parse_line(wrong).is_err(), "{wrong}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn parsed_changes_are_trimmed_and_never_conflict(line in "[abž=,! -]{0,12}") {
        let Ok(changes) = Changes::parse_line(&line) else { return Ok(()) };
        for name in changes.set.keys().chain(&changes.remove) {
            prop_assert!(!name.is_empty() && name.trim() == name && line.contains(name));
            prop_assert!(changes.set.contains_key(name) != changes.remove.contains(name));
        }
    }
}

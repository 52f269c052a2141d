//! Tests the catalog of bundles, and the facts and selectors that show which node has which version.

use palyra_state::access::Role;
use palyra_state::blobs::{self, Holder};
use palyra_state::bundles::{self, Push, VERSIONS};
use palyra_state::labels::Selector;
use palyra_state::rollouts::{Pace, Start};
use palyra_state::{Digest, Reply, limits, nodes};

use crate::kit::bundles::{push, remove, uploaded};
use crate::kit::labels::{label, map, report};
use crate::kit::{self, World, commands, operator};

/// A cluster with the operators ann and bob, and the viewer vic.
fn cluster() -> World {
    let mut world = World::born();
    world.raise_level(5);
    for (name, role) in [
        ("ann", Role::Operator),
        ("bob", Role::Operator),
        ("vic", Role::Viewer),
    ] {
        world.accept(operator("root"), commands::add_operator(name, role));
    }
    world
}

/// Uploads and pushes a version, and returns whether that changed anything.
#[track_caller]
fn publish(world: &mut World, who: &str, label: &str, signers: &str) -> bool {
    let command = uploaded(world, &operator(who), label, signers);
    let applied = world.accept(operator(who), command);
    matches!(applied.reply, Ok(Reply::Counted(counted)) if counted.count == 1)
}

#[track_caller]
fn refuse(world: &mut World, code: &str, who: &str, label: &str, signers: &str) {
    let command = uploaded(world, &operator(who), label, signers);
    world.refuse(code, operator(who), command);
}

fn holds(world: &World, label: &str, signers: &str) -> bool {
    let head = push(label, signers).content.head.digest;
    blobs::reference(&world.state, &Holder::Bundle(label.to_owned()), head).is_some()
}

/// Starts a rollout that installs the head with these signers. It stays open, because nothing selects its nodes.
fn start_install(world: &mut World, label: &str, signers: &str) {
    let head = push(label, signers).content.head.digest;
    let start = Start {
        input: format!(r#"{{"head":{{"digest":"{head}"}}}}"#).into(),
        ..kit::rollouts::start(world, bundles::INSTALL, Pace::unlimited())
    };
    world.accept(operator("root"), start);
}

#[test]
fn pushed_version_never_changes_and_only_gains_signatures() {
    let mut world = cluster();
    assert!(publish(&mut world, "ann", "web@1", "a"));
    assert!(!publish(&mut world, "ann", "web@1", "a"));
    let mut other = push("web@1", "a");
    other.content.manifest = Digest::of(b"other");
    world.refuse("E2561", operator("ann"), other.clone());
    world.refuse("E2561", operator("root"), other);

    refuse(&mut world, "E2565", "ann", "web@1", "b");
    assert!(publish(&mut world, "root", "web@1", "ab"));
    assert!(!publish(&mut world, "ann", "web@1", "a"));
    let stored = bundles::bundle(&world.state, "web", "1").unwrap();
    assert_eq!(stored.content, push("web@1", "ab").content);
    assert_eq!(stored.pushed_by, "ann");
    assert!(holds(&world, "web@1", "ab") && !holds(&world, "web@1", "a"));
}

#[test]
fn push_needs_the_callers_own_blobs_with_the_stated_sizes() {
    let mut world = cluster();
    let mut command = uploaded(&mut world, &operator("ann"), "web@1", "a");
    let unknown = palyra_state::Code::NoSuchBlob.to_string();
    world.refuse(&unknown, operator("bob"), command.clone());
    command.content.archives[0].size += 1;
    let invalid = palyra_state::Code::FieldInvalid.to_string();
    world.refuse(&invalid, operator("ann"), command);
    world.refuse(&invalid, operator("ann"), push("web@1", ""));
    assert_eq!(bundles::owner(&world.state, "web"), None);
}

#[test]
fn name_belongs_to_its_first_pusher_until_it_is_handed_over_or_empty() {
    let mut world = cluster();
    publish(&mut world, "ann", "web@1", "a");
    refuse(&mut world, "E2562", "bob", "web@2", "b");
    refuse(&mut world, "E2562", "bob", "web@1", "ab");
    world.refuse("E2562", operator("bob"), remove("web@1"));
    publish(&mut world, "root", "web@2", "a");
    assert_eq!(bundles::owner(&world.state, "web").unwrap(), "ann");

    let hand_to = |owner: &str| Push {
        owner: owner.to_owned(),
        ..push("web@1", "a")
    };
    world.refuse("E2562", operator("bob"), hand_to("bob"));
    for wrong in ["vic", "nobody"] {
        assert!(world.run(operator("ann"), hand_to(wrong)).reply.is_err());
    }
    let rows = world.accept(operator("ann"), hand_to("bob")).rows;
    assert_eq!(rows[0].action, "bundle.owner_changed");
    world.refuse("E2562", operator("ann"), remove("web@1"));
    world.accept(operator("bob"), remove("web@1"));
    world.refuse("E2560", operator("bob"), remove("web@1"));
    refuse(&mut world, "E2562", "ann", "web@3", "a");
    world.accept(operator("bob"), remove("web@2"));
    assert!(publish(&mut world, "ann", "web@3", "a"));
}

#[test]
fn agent_bundle_is_for_admins() {
    let mut world = cluster();
    refuse(&mut world, "E2566", "ann", "palyra-agent@1", "a");
    publish(&mut world, "root", "palyra-agent@1", "a");
    world.refuse("E2566", operator("ann"), remove("palyra-agent@1"));
    let hand_over = Push {
        owner: "ann".to_owned(),
        ..push("palyra-agent@1", "a")
    };
    world.refuse("E2566", operator("root"), hand_over);
}

#[test]
fn removed_operators_versions_stay_and_their_names_go_to_the_admins() {
    let mut world = cluster();
    publish(&mut world, "ann", "web@1", "a");
    world.accept(operator("root"), kit::shares::remove("ann"));
    assert!(holds(&world, "web@1", "a"));
    assert_eq!(bundles::owner(&world.state, "web").unwrap(), "");
    refuse(&mut world, "E2562", "bob", "web@2", "b");
    assert!(publish(&mut world, "root", "web@2", "a"));
}

#[test]
fn open_rollout_keeps_its_version_and_its_head_until_a_restore() {
    let mut world = cluster();
    publish(&mut world, "ann", "web@1", "a");
    publish(&mut world, "ann", "web@2", "a");
    start_install(&mut world, "web@1", "a");
    world.refuse("E2563", operator("ann"), remove("web@1"));
    world.accept(operator("ann"), remove("web@2"));

    publish(&mut world, "ann", "web@1", "ab");
    publish(&mut world, "ann", "web@1", "abc");
    let held = |world: &World| ["a", "ab", "abc"].map(|signers| holds(world, "web@1", signers));
    assert_eq!(held(&world), [true, false, true]);
    world.refuse("E2563", operator("root"), remove("web@1"));

    kit::backup::restore(&mut world, true);
    assert_eq!(held(&world), [false, false, true]);
}

#[test]
fn name_has_a_limited_number_of_versions() {
    let mut world = cluster();
    world.checked = false;
    for version in 0..VERSIONS {
        publish(&mut world, "ann", &format!("web@{version}"), "a");
    }
    refuse(&mut world, "E2564", "ann", "web@999", "a");
    assert!(publish(&mut world, "ann", "web@0", "ab"));
    world.checked = true;
    assert!(publish(&mut world, "ann", "web2@1", "a"));
}

#[test]
fn bundles_among_the_facts_have_their_own_size_and_rate_limits() {
    let mut world = cluster();
    let (node, id) = (world.pair("n1"), world.id("n1"));
    let too_often = palyra_state::Code::FactsTooFrequent.to_string();
    for kernel in 0..limits::FACTS_BURST {
        world.accept(node.clone(), report(id, &format!("kernel={kernel}")));
    }
    world.refuse(&too_often, node.clone(), report(id, "kernel=9"));
    let mut facts = "kernel=9".to_owned();
    for number in 0..limits::BUNDLE_FACTS {
        facts += &format!(",bundle.{}{number}=1.0.0", "x".repeat(40));
        world.accept(node.clone(), report(id, &facts));
    }
    let too_many = palyra_state::Code::TooMany.to_string();
    world.refuse(
        &too_many,
        node.clone(),
        report(id, &format!("{facts},bundle.more=1")),
    );
    world.refuse(&too_often, node.clone(), report(id, "bundle.web=1"));
    world.advance(limits::BUNDLE_FACTS_INTERVAL);
    world.accept(node, report(id, "bundle.web=1"));
}

#[test]
fn the_booted_image_shares_the_rate_limit_of_bundles_from_level_7() {
    let mut world = cluster();
    let (node, id) = (world.pair("n1"), world.id("n1"));
    let too_often = palyra_state::Code::FactsTooFrequent.to_string();
    for kernel in 0..limits::FACTS_BURST {
        world.accept(node.clone(), report(id, &format!("kernel={kernel}")));
    }
    world.refuse(&too_often, node.clone(), report(id, "os_slot=A"));

    world.raise_level(7);
    world.accept(node.clone(), report(id, "os_slot=A"));
    world.accept(node.clone(), report(id, "os_slot=A,os_image=2"));
    world.refuse(&too_often, node, report(id, "os_slot=A,os_image=2,kernel=9"));
}

#[test]
fn selector_matches_a_bundle_unless_a_label_has_its_name() {
    let mut world = cluster();
    let (node, id) = (world.pair("n1"), world.id("n1"));
    world.accept(node, report(id, "bundle.web=1.2,bundle.db=3"));
    world.accept(operator("root"), label(id, "bundle.db=gold"));
    let labels = nodes::labels(&world.state, id);
    for (text, expected) in [
        ("bundle.web=1.2", true),
        ("bundle.web!=1.2", false),
        ("bundle.web,!bundle.other", true),
        ("bundle.other!=1", true),
        ("bundle.db=gold,fact.bundle.db=3", true),
        ("bundle.db=3", false),
    ] {
        let selector = Selector::parse(text).unwrap();
        let label = |name: &str| labels.get(name).map(String::as_str);
        let in_lists = selector.matches_node(label, || nodes::facts(&world.state, id));
        assert_eq!(in_lists, expected, "{text}");
        assert_eq!(
            selector.matches(&nodes::selectable(&world.state, id)),
            expected,
            "{text}"
        );
    }
    assert!(nodes::has_labels(&world.state, id, &map("bundle.web=1.2")));
    assert!(!nodes::has_labels(&world.state, id, &map("bundle.web=1.3")));
}

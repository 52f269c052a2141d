//! Tests of the inventory: sharing of lists, the history, its limits and the feature level.

use palyra_state::inventory::list::COMPRESSED_MAX;
use palyra_state::inventory::{self, BYTES, KEPT_FOR, NODE_BYTES};
use palyra_state::limits::{DAY, HOUR, MINUTE};
use palyra_state::{Actor, Id, identity, journal, tables};

use crate::kit::inventory::{has_system, system, upload};
use crate::kit::labels::report;
use crate::kit::{World, certificate, fingerprint, operator};
use crate::time_jumps::restart;

const STEP: u64 = 5 * MINUTE;

fn stage(level: u32, names: &[&str]) -> World {
    let mut world = World::born();
    world.raise_level(level);
    for name in names {
        world.pair(name);
    }
    world
}

/// A step later, a node gets a system, and uploads a list of this size.
fn install(world: &mut World, name: &str, number: usize, size: usize) -> Id {
    let id = world.id(name);
    let node = world.node(name);
    world.advance(STEP);
    world.accept(node.clone(), has_system(id, number));
    world.accept(node, upload(id, number, size));
    id
}

/// Gives a node a certificate that outlasts the history, and returns the node with it.
fn renew_for_years(world: &mut World, name: &str) -> Actor {
    let device_id = world.id(name);
    let node = world.node(name);
    let renew = identity::RenewCertificate {
        device_id,
        certificate: identity::NewCertificate {
            not_after: world.at + 2 * KEPT_FOR,
            ..certificate("lasting")
        },
        counter: 1,
        source: String::new(),
    };
    world.accept(node, renew);
    Actor::Node {
        device_id,
        fingerprint: fingerprint("lasting"),
    }
}

fn is_stored(world: &World, number: usize) -> bool {
    inventory::list(&world.state, system(number)).is_some()
}

#[test]
fn equal_systems_are_stored_once_and_stay_in_the_history() {
    let mut world = stage(7, &["a", "b"]);
    let a = install(&mut world, "a", 1, 10);
    let before_update = world.at;
    install(&mut world, "b", 1, 99);
    assert_eq!(inventory::list(&world.state, system(1)).unwrap().len(), 10);
    install(&mut world, "a", 2, 10);
    install(&mut world, "b", 2, 10);
    let history = inventory::history_of(&world.state, a);
    let at = |time| history.at(time).and_then(|change| change.digest);
    assert_eq!(
        [at(before_update - 1), at(before_update), at(world.at)],
        [None, Some(system(1)), Some(system(2))]
    );
    assert!(is_stored(&world, 1));

    let node = world.node("a");
    world.accept(node, report(a, "os=debian"));
    assert_eq!(
        inventory::history_of(&world.state, a)
            .at(world.at)
            .unwrap()
            .digest,
        None
    );
}

#[test]
fn node_uploads_only_the_list_of_its_own_system() {
    let mut world = stage(7, &["a", "b"]);
    let a = world.id("a");
    let node = world.node("a");
    world.accept(node, has_system(a, 1));
    let b = world.id("b");
    let other = world.node("b");
    world.accept(other.clone(), upload(b, 1, 10));
    assert!(world.run(other, upload(a, 1, 10)).reply.is_err());
    assert!(inventory::is_wanted(&world.state, system(1)));
}

#[test]
fn node_that_keeps_uploading_displaces_only_its_own_lists() {
    let mut world = stage(7, &["quiet", "busy"]);
    install(&mut world, "quiet", 0, 10);
    install(&mut world, "busy", 0, 10);
    install(&mut world, "quiet", 1, 10);
    for number in 2..40 {
        install(&mut world, "busy", number, COMPRESSED_MAX);
    }
    let stored = (2..40).filter(|number| is_stored(&world, *number)).count();
    assert_eq!(stored as u64, NODE_BYTES / COMPRESSED_MAX as u64);
    assert!(is_stored(&world, 0) && is_stored(&world, 39));

    let remove = identity::RemoveDevice {
        device_id: world.id("busy"),
        reason: String::new(),
        revoke: true,
    };
    world.accept(operator("root"), remove);
    assert_eq!(tables::SYSTEM_LISTS.suffixes(&world.state, (), 99).len(), 2);
}

#[test]
fn old_lists_expire_but_that_of_an_unchanged_node_never_does() {
    let mut world = stage(7, &["still", "a", "b"]);
    install(&mut world, "still", 0, 10);
    for (name, number) in [("a", 1), ("b", 1), ("a", 2), ("b", 2)] {
        install(&mut world, name, number, 10);
    }
    let id = world.id("a");
    let node = renew_for_years(&mut world, "a");
    let update = |world: &mut World, number| {
        world.advance(HOUR);
        world.accept(node.clone(), has_system(id, number));
        world.accept(node.clone(), upload(id, number, 10));
    };
    restart(&mut world, KEPT_FOR + DAY, journal::Trim {});
    // Deletions wait for a day after such a jump of time.
    update(&mut world, 3);
    assert!(is_stored(&world, 1));
    for number in 4..30 {
        update(&mut world, number);
    }
    assert_eq!(
        [0, 1, 2].map(|number| is_stored(&world, number)),
        [true, false, true]
    );
    assert_eq!(inventory::horizon(&world.state, world.at), world.at - KEPT_FOR);
}

#[test]
fn full_inventory_gives_up_its_oldest_lists_and_moves_the_horizon() {
    let per_node = (NODE_BYTES / COMPRESSED_MAX as u64) as usize;
    let lists = (BYTES / COMPRESSED_MAX as u64) as usize + 2;
    let mut world = stage(7, &[]);
    world.checked = false;
    let mut left_at = Vec::new();
    for number in 0..lists {
        let name = format!("n{}", number / per_node);
        if number % per_node == 0 {
            world.pair(&name);
        }
        install(&mut world, &name, number, COMPRESSED_MAX);
        left_at.push(world.at + STEP);
        world.log.clear();
    }
    assert_eq!(
        [0, 1, 2].map(|number| is_stored(&world, number)),
        [false, false, true]
    );
    assert_eq!(inventory::horizon(&world.state, world.at), left_at[1]);
    assert_eq!(palyra_state::invariants::check(&world.state), []);
}

#[test]
fn released_level_keeps_no_history() {
    let mut world = stage(6, &["a"]);
    let id = world.id("a");
    let node = world.node("a");
    world.accept(node.clone(), has_system(id, 1));
    assert_eq!(inventory::history_of(&world.state, id).changes, []);
    assert!(world.run(node, upload(id, 1, 10)).reply.is_err());
}

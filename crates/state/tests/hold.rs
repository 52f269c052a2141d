//! Tests of the hold of a restored cluster: what waits for its end, and that it always has an admin.

use palyra_state::access::RemoveOperator;
use palyra_state::backup::{self, Open};
use palyra_state::{Actor, cluster, journal};

use crate::kit::backup::{readmit, restore, restore_held};
use crate::kit::{World, commands, operator, replica};

const HELD: &str = "E0117";

fn held() -> World {
    let mut world = World::born();
    world.pair("n1");
    restore_held(&mut world);
    world
}

fn removal(name: &str) -> RemoveOperator {
    RemoveOperator {
        name: name.to_owned(),
        reason: String::new(),
        transfer: None,
    }
}

#[test]
fn plain_restore_has_no_hold_and_keeps_the_level_of_the_last_release() {
    let mut world = World::born();
    restore(&mut world, true);
    assert_eq!(backup::hold(&world.state), None);
    assert_eq!(cluster::cluster(&world.state).unwrap().feature_level, 6);
    assert_eq!(cluster::cluster(&held().state).unwrap().feature_level, 7);
}

#[test]
fn held_cluster_signs_nobody_in_and_readmits_nobody_until_it_is_opened() {
    let mut world = held();
    let lost = readmit(&mut world, "n1", "lost");
    let sign_in = commands::company_sign_in("1", "ann", "cookie");
    world.refuse("E0303", Actor::System, lost.clone());
    world.refuse(HELD, replica(2), sign_in.clone());
    assert!(backup::check_open_to(&world.state, "root").is_err());
    assert!(backup::check_open_to(&world.state, "restored").is_ok());

    for _ in 0..2 {
        world.accept(operator("restored"), Open::default());
    }
    let rows = journal::last_rows(&world.state, usize::MAX);
    assert_eq!(
        rows.iter().filter(|row| row.action == "cluster.opened").count(),
        1
    );
    assert!(backup::check_open_to(&world.state, "root").is_ok());
    world.accept(Actor::System, lost);
    world.accept(replica(2), sign_in);
}

#[test]
fn sign_in_link_from_before_the_backup_opens_no_session() {
    let mut world = World::born();
    world.raise_level(4);
    world.accept(operator("root"), commands::create_sign_in("link", 60_000));
    restore_held(&mut world);
    world.refuse(HELD, replica(2), commands::open_session("link", "cookie"));
}

#[test]
fn hold_always_has_an_admin() {
    let mut world = held();
    world.refuse(HELD, operator("restored"), removal("restored"));
    let mut recovery = commands::recover_admin("recovered");
    recovery.certificate.authority = 2;
    world.accept(replica(2), recovery);
    assert!(backup::check_open_to(&world.state, "restored").is_err());
    assert!(backup::check_open_to(&world.state, "recovered").is_ok());
    world.accept(operator("recovered"), removal("restored"));
}

#[test]
fn restore_of_a_held_cluster_is_held_and_waits_for_the_same_export() {
    let mut world = held();
    let first = backup::hold(&world.state).unwrap();
    restore(&mut world, true);
    let second = backup::hold(&world.state).unwrap();
    assert_eq!(
        (second.former_cluster_id, second.last_index),
        (first.former_cluster_id, first.last_index)
    );
    assert_eq!(second.admin, "restored-3");
}

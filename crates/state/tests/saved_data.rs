//! Tests of saved data: which uploads are kept, and what a replacement gets.

use palyra_state::identity::{PurgeDevice, RemoveDevice, ReplaceDevice};
use palyra_state::{Digest, Id, blobs, saved_data};

use crate::deployments::shops;
use crate::kit::blobs::{digest, quota};
use crate::kit::deployments::{change, set};
use crate::kit::saved_data::{command, schedule, upload};
use crate::kit::{World, operator};

/// Three machines whose deployment saves their data.
fn tills() -> (World, [Id; 3]) {
    let fleet = shops(3);
    let ids = [0, 1, 2].map(|number| fleet.device(number));
    let mut world = fleet.world;
    world.accept(operator("root"), set("shop", "1"));
    world.accept(operator("root"), schedule());
    (world, ids)
}

/// Lets the interval pass, and uploads a copy of ten bytes.
fn save(world: &mut World, node: &str, name: &str) {
    world.at += 10_000;
    let node = world.node(node);
    world.accept(node, upload(name, 10));
}

fn refuse(world: &mut World, node: &str, name: &str, size: u64) {
    let node = world.node(node);
    world.refuse("E3311", node, upload(name, size));
}

fn copies(world: &World, id: Id) -> Vec<Digest> {
    let record = saved_data::saved(&world.state, id, "shop").unwrap_or_default();
    record.copies.iter().map(|copy| copy.digest).collect()
}

#[test]
fn new_copy_displaces_the_oldest_and_no_other_upload_does() {
    let (mut world, [till, ..]) = tills();
    for name in ["a", "b", "c"] {
        save(&mut world, "n0", name);
    }
    assert_eq!(copies(&world, till), [digest("c"), digest("b")]);
    assert_eq!(blobs::blob(&world.state, digest("a")), None);

    refuse(&mut world, "n0", "early", 10);
    save(&mut world, "n0", "c");
    refuse(&mut world, "n0", "large", 101);
    refuse(&mut world, "n1", "b", 10);
    world.accept(operator("root"), change("remove", "shop"));
    refuse(&mut world, "n0", "unscheduled", 10);
    assert_eq!(copies(&world, till), [digest("c"), digest("b")]);
}

#[test]
fn full_quota_stops_new_machines_but_not_the_turnover_of_the_others() {
    let (mut world, [till, ..]) = tills();
    let used = blobs::totals(&world.state).charged_bytes;
    world.accept(operator("root"), quota(1 << 30, 0));
    save(&mut world, "n0", "a");
    save(&mut world, "n0", "b");
    world.accept(operator("root"), quota(used + 25, 0));
    refuse(&mut world, "n1", "other", 10);
    save(&mut world, "n0", "c");
    assert_eq!(copies(&world, till), [digest("c"), digest("b")]);
}

#[test]
fn replacement_saves_nothing_until_it_has_restored_the_newest_copy() {
    let (mut world, [old_id, new_id, other]) = tills();
    save(&mut world, "n0", "monday");
    save(&mut world, "n0", "tuesday");
    save(&mut world, "n1", "empty");
    let replace = ReplaceDevice {
        old_id,
        new_id,
        reason: String::new(),
    };
    world.refuse("E3301", operator("root"), replace.clone());
    world.accept(operator("root"), command(&world, "remove_copies", new_id));
    world.refuse("E3312", operator("ann"), replace.clone());
    world.accept(operator("root"), replace);
    assert_eq!(copies(&world, new_id), [digest("tuesday"), digest("monday")]);
    assert_eq!(copies(&world, old_id), []);
    let restore = saved_data::saved(&world.state, new_id, "shop").unwrap().restore;
    assert_eq!(restore.unwrap().digest, digest("tuesday"));
    world.at += 10_000;
    refuse(&mut world, "n1", "still empty", 10);

    // An admin chooses the older copy, so the confirmation of the first restore no longer counts.
    let outdated = command(&world, "confirm_restore", new_id);
    world.accept(operator("root"), command(&world, "request_restore", new_id));
    let node = world.node("n1");
    world.accept(node.clone(), outdated);
    refuse(&mut world, "n1", "still empty", 10);
    world.accept(node, command(&world, "confirm_restore", new_id));
    save(&mut world, "n1", "wednesday");
    assert_eq!(copies(&world, new_id), [digest("wednesday"), digest("tuesday")]);
    world.refuse("E3310", operator("root"), command(&world, "remove_copies", other));
}

#[test]
fn cancelled_restore_keeps_the_copies_and_lets_the_machine_save_again() {
    let (mut world, [till, ..]) = tills();
    save(&mut world, "n0", "monday");
    world.accept(operator("root"), command(&world, "request_restore", till));
    world.at += 10_000;
    refuse(&mut world, "n0", "tuesday", 10);
    world.accept(operator("root"), command(&world, "cancel_restore", till));
    save(&mut world, "n0", "tuesday");
    assert_eq!(copies(&world, till), [digest("tuesday"), digest("monday")]);
}

#[test]
fn restored_cluster_suspends_open_restores_and_repeated_replacements_until_an_admin_asks_again() {
    let (mut world, [till, old_id, new_id]) = tills();
    save(&mut world, "n0", "monday");
    save(&mut world, "n1", "tuesday");
    world.accept(operator("root"), command(&world, "request_restore", till));
    let is_suspended = |world: &World, id| {
        saved_data::saved(&world.state, id, "shop")
            .unwrap()
            .restore
            .unwrap()
            .is_suspended
    };
    assert!(!is_suspended(&world, till));

    crate::kit::backup::restore_held(&mut world);
    let replace = ReplaceDevice {
        old_id,
        new_id,
        reason: String::new(),
    };
    world.accept(operator("restored"), replace);
    assert!(is_suspended(&world, till) && is_suspended(&world, new_id));
    world.accept(operator("restored"), command(&world, "request_restore", till));
    assert!(!is_suspended(&world, till));
}

/// Replaces a machine, and returns the restore that its successor gets.
fn hand_over(world: &mut World, old_id: Id, new_id: Id) -> saved_data::Restore {
    let replace = ReplaceDevice {
        old_id,
        new_id,
        reason: String::new(),
    };
    world.accept(operator("restored"), replace);
    let record = saved_data::saved(&world.state, new_id, "shop").unwrap();
    record.restore.unwrap()
}

#[test]
fn replacement_in_an_open_restored_cluster_replaces_data_only_with_a_copy_from_after_the_restore() {
    for has_saved_since in [false, true] {
        let (mut world, [old_id, new_id, _]) = tills();
        save(&mut world, "n0", "monday");
        crate::kit::backup::restore(&mut world, true);
        if has_saved_since {
            save(&mut world, "n0", "tuesday");
        }
        assert_eq!(
            hand_over(&mut world, old_id, new_id).is_suspended,
            !has_saved_since
        );
    }
}

#[test]
fn replacement_does_not_revive_the_choice_of_a_suspended_restore() {
    let (mut world, [old_id, new_id, _]) = tills();
    save(&mut world, "n0", "monday");
    save(&mut world, "n0", "tuesday");
    world.accept(operator("root"), command(&world, "request_restore", old_id));
    crate::kit::backup::restore(&mut world, true);
    assert_eq!(hand_over(&mut world, old_id, new_id).digest, digest("tuesday"));
}

#[test]
fn purge_of_a_machine_journals_the_deletion_of_its_copies() {
    let (mut world, [device_id, ..]) = tills();
    save(&mut world, "n0", "monday");
    let remove = RemoveDevice {
        device_id,
        reason: String::new(),
        revoke: true,
    };
    world.accept(operator("root"), remove);
    let purge = PurgeDevice {
        device_id,
        reason: String::new(),
        force: true,
    };
    let rows = world.accept(operator("root"), purge).rows;
    assert!(rows.iter().any(|row| row.action == "data.removed"), "{rows:?}");
}

#[test]
fn only_who_may_end_the_saving_removes_a_deployment_that_saves() {
    let (mut world, _) = tills();
    assert!(
        world
            .run(operator("ann"), change("remove", "shop"))
            .reply
            .is_err()
    );
    assert!(saved_data::schedule(&world.state, "shop").is_some());
    let mut off = schedule();
    off.schedule.every_ms = 0;
    world.accept(operator("root"), off);
    world.accept(operator("ann"), change("remove", "shop"));
}

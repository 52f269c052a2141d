//! Finds in an export what a backup lacks, and says when the export cannot show all of it.

use palyra_audit::{LaterChanges, LaterRows, Target};
use palyra_state::journal::audience;
use palyra_state::{Id, cluster};

use crate::{Files, World};

impl World {
    /// Appends rows, and exports them as one batch.
    fn export_rows(&mut self, rows: &[(&str, &str)]) {
        for (action, subject) in rows {
            self.append(action, subject);
        }
        while let Some(message) = self.commit() {
            self.send(&message);
        }
    }

    fn read_after(&self, files: &Files, last_index: u64) -> LaterChanges {
        let id = cluster::cluster(&self.state).unwrap().cluster_id;
        let mut rows = LaterRows::new(&id.to_string(), last_index);
        // Collectors reorder and repeat files.
        for (name, lines) in files.iter().rev().chain(files) {
            rows.add_file(name, &lines.join("\n"));
        }
        rows.finish(&Id::from_key(b"restored").to_string())
    }
}

/// An export of three batches, and the last index of a backup that ends with the first.
fn exported() -> (World, u64) {
    let mut world = World::new(1);
    world.create_export();
    world.export_rows(&[("access.operator_removed", "before")]);
    let last_index = world.last.index;
    world.export_rows(&[
        ("access.operator_removed", "ann"),
        ("schedule.paused", "nightly"),
        ("schedule.paused", "hourly"),
    ]);
    world.export_rows(&[
        ("schedule.resumed", "nightly"),
        ("access.operator_added", "mallory"),
        ("access.operator_removed", "ann"),
        ("secret.set", "password"),
    ]);
    (world, last_index)
}

#[test]
fn each_later_ending_is_listed_once_and_other_restrictions_need_a_review() {
    let (world, last_index) = exported();
    let changes = world.read_after(&world.files, last_index);
    let targets = Vec::from_iter(changes.endings.into_iter().map(|ending| ending.target));
    let ann = "ann".to_owned();
    let hourly = "hourly".to_owned();
    assert_eq!(
        targets,
        [Target::Operator { name: ann }, Target::Schedule { name: hourly }]
    );
    let reviews = Vec::from_iter(changes.reviews.iter().map(|review| review.action.as_str()));
    assert_eq!(reviews, ["secret.set"]);
    assert_eq!(changes.problems, [""; 0]);
    assert_eq!(changes.last_at_ms, Some(world.last.at_ms));
}

#[test]
fn export_that_may_lack_a_later_row_has_a_problem() {
    let (world, last_index) = exported();
    let names = Vec::from_iter(world.files.keys());
    let problems_without = |batches: &[usize]| {
        let mut files = world.files.clone();
        batches.iter().for_each(|batch| drop(files.remove(names[*batch])));
        world.read_after(&files, last_index).problems
    };
    assert_eq!(problems_without(&[0]), [""; 0], "the backup has those rows");
    for batches in [&[1][..], &[0, 1], &[0, 1, 2]] {
        assert!(!problems_without(batches).is_empty(), "{batches:?}");
    }

    let mut altered = world.files.clone();
    for line in altered.values_mut().flatten() {
        *line = line.replace(r#""subject":"ann""#, r#""subject":"ben""#);
    }
    let changes = world.read_after(&altered, last_index);
    assert!(changes.problems[0].contains("was altered"), "{changes:?}");
    assert_eq!(changes.endings.len(), 1, "{changes:?}");
}

#[test]
fn replaced_credentials_and_deletions_need_a_review() {
    for action in [
        "identity.operator_certificate_renewed",
        "identity.rotation_requested",
        "identity.device_renamed",
        "deployment.revised",
        "memory.forgotten",
        "blob.removed",
    ] {
        let (mut world, _) = exported();
        let last_index = world.last.index;
        world.export_rows(&[(action, "one"), ("team.created", "north")]);
        let reviews = world.read_after(&world.files, last_index).reviews;
        assert_eq!(
            Vec::from_iter(reviews.iter().map(|review| review.action.as_str())),
            [action]
        );
    }
}

#[test]
fn removal_of_a_person_who_first_signed_in_after_the_backup_needs_a_review() {
    let (mut world, _) = exported();
    let last_index = world.last.index;
    world.append_with("access.operator_added", "eve", ("issuer", "https://id.example"));
    world.export_rows(&[("access.operator_removed", "eve")]);
    let reviews = world.read_after(&world.files, last_index).reviews;
    assert!(reviews[0].next.contains("company sign-in"), "{reviews:?}");
}

#[test]
fn key_is_revoked_without_its_devices_if_machines_have_left_their_team_before() {
    for has_moved in [false, true] {
        let (mut world, _) = exported();
        let last_index = world.last.index;
        if has_moved {
            world.append("node.left_team", "till");
        }
        world.append_with("pairing.key_revoked", "shops", ("devices", "10"));
        world.export_rows(&[]);
        let changes = world.read_after(&world.files, last_index);
        let key = Target::EnrolmentKey {
            name: "shops".to_owned(),
            with_devices: !has_moved,
        };
        assert_eq!(changes.endings[0].target, key);
        let mut actions = changes.reviews.iter().map(|review| review.action.as_str());
        assert_eq!(actions.any(|action| action == "pairing.key_revoked"), has_moved);
    }
}

#[test]
fn removal_with_a_transfer_needs_a_review() {
    let (mut world, _) = exported();
    let last_index = world.last.index;
    world.append_with("access.operator_removed", "ann", ("transferred_to", "ben"));
    world.export_rows(&[("access.operator_removed", "eve")]);
    let changes = world.read_after(&world.files, last_index);
    let follow = Vec::from_iter(changes.endings.iter().map(|ending| ending.follows_transfer));
    assert_eq!(follow, [true, false]);
    assert!(changes.reviews[0].next.contains("--transfer-to"), "{changes:?}");
}

#[test]
fn export_of_another_cluster_ends_nothing() {
    let (world, last_index) = exported();
    let changes = World::new(2).read_after(&world.files, last_index);
    assert!(
        changes.endings.is_empty() && !changes.problems.is_empty(),
        "{changes:?}"
    );
}

#[test]
fn only_an_action_of_a_later_release_is_unknown() {
    let mut world = World::new(1);
    world.create_export();
    let last_index = world.last.index;
    let mut rows = Vec::from_iter(audience::all().map(|known| (known.action, "one")));
    rows.retain(|(action, _)| *action != "receiver.set");
    rows.push(("access.invented", "one"));
    world.export_rows(&rows);
    let mut reviews = world.read_after(&world.files, last_index).reviews;
    reviews.retain(|review| review.next.contains("does not know"));
    let unknown = Vec::from_iter(reviews.iter().map(|review| review.action.as_str()));
    assert_eq!(unknown, ["access.invented"]);
}

//! Tests the records of blobs: references, expiry, quotas, access, the removal of an owner, and restores.

use palyra_state::access::Role;
use palyra_state::blobs::{self, BATCH, CommitBlob, Holder, SIZE_MAX, Sweep, UPLOAD_TTL};
use palyra_state::journal::audience::for_viewer;
use palyra_state::shares::Pool;
use palyra_state::{Actor, Applied, Digest, Envelope, decode, invariants, limits};

use crate::kit::blobs::{digest, quota, remove, upload};
use crate::kit::{self, World, commands, operator};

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

fn put(world: &mut World, owner: &str, name: &str, size: u64) -> Applied {
    world.accept(operator(owner), upload(owner, name, size))
}

/// The blobs that the entry journalled with this action.
fn journalled(applied: &Applied, action: &str) -> Vec<Digest> {
    let rows = applied.rows.iter().filter(|row| row.action == action);
    rows.filter_map(|row| Digest::parse(row.detail("digest")))
        .collect()
}

fn has(world: &World, name: &str) -> bool {
    blobs::blob(&world.state, digest(name)).is_some()
}

#[test]
fn blob_leaves_the_state_with_its_last_reference() {
    let mut world = cluster();
    assert_eq!(
        journalled(&put(&mut world, "ann", "a", 10), "blob.stored"),
        [digest("a")]
    );
    put(&mut world, "bob", "a", 10);
    let sums = blobs::totals(&world.state);
    assert_eq!((sums.blobs, sums.stored_bytes, sums.charged_bytes), (1, 10, 20));
    assert_eq!(
        journalled(&world.accept(operator("ann"), remove("a", false)), "blob.removed"),
        []
    );
    world.refuse("E2500", operator("ann"), remove("a", false));
    let last = world.accept(operator("bob"), remove("a", false));
    assert_eq!(journalled(&last, "blob.removed"), [digest("a")]);
    assert_eq!(blobs::totals(&world.state), blobs::Totals::default());
}

#[test]
fn upload_expires_a_day_after_it_was_last_committed() {
    let mut world = cluster();
    put(&mut world, "ann", "old", 1);
    put(&mut world, "ann", "again", 1);
    world.advance(UPLOAD_TTL - 1);
    assert!(!blobs::needs_sweep(&world.state, world.at));
    assert_eq!(
        journalled(&put(&mut world, "ann", "again", 1), "blob.stored"),
        [digest("again")]
    );
    assert_eq!(
        journalled(&world.accept(Actor::System, Sweep {}), "blob.removed"),
        []
    );
    world.advance(1);
    assert!(blobs::needs_sweep(&world.state, world.at));
    assert_eq!(
        journalled(&world.accept(Actor::System, Sweep {}), "blob.removed"),
        [digest("old")]
    );
    assert!(has(&world, "again") && !blobs::needs_sweep(&world.state, world.at));
}

#[test]
fn only_an_operator_uploads_and_only_for_itself() {
    let mut world = cluster();
    let node = world.pair("n1");
    world.refuse("E2502", operator("bob"), upload("ann", "a", 1));
    assert!(world.run(operator("vic"), upload("vic", "a", 1)).reply.is_err());
    assert!(world.run(node.clone(), upload("ann", "a", 1)).reply.is_err());
    let job = commands::submit(&mut world, "job", "n1", "echo");
    world.accept(operator("ann"), job);
    let id = world.id("job");
    for holder in [
        Holder::Bundle("web@1".to_owned()),
        Holder::Job(id),
        Holder::Rollout(id),
        Holder::Run(id),
    ] {
        let commit = CommitBlob {
            holder,
            ..upload("ann", "a", 1)
        };
        // The job is still queued, so its node is not executing it.
        world.refuse("E2502", node.clone(), commit.clone());
        assert!(world.run(operator("ann"), commit).reply.is_err());
    }
    world.refuse("E2501", operator("ann"), upload("ann", "a", SIZE_MAX + 1));
    world.refuse("E2501", operator("ann"), upload("ann", "a", u64::MAX));
    assert!(!has(&world, "a"));
    put(&mut world, "ann", "a", SIZE_MAX);
    assert!(world.run(operator("bob"), upload("bob", "a", 1)).reply.is_err());
}

#[test]
fn knowing_a_digest_gives_no_access() {
    let mut world = cluster();
    put(&mut world, "ann", "secret", 8);
    let may_hold = |name| blobs::may_hold(&world.state, &kit::blobs::person(name), digest("secret"));
    assert_eq!(["ann", "bob", "root"].map(may_hold), [true, false, false]);
    let row = for_viewer(&put(&mut world, "ann", "secret", 8).rows[0]);
    assert!(
        !format!("{row:?}").contains(&digest("secret").to_string()),
        "{row:?}"
    );
    world.refuse("E2500", operator("bob"), remove("secret", false));
    assert!(world.run(operator("bob"), remove("secret", true)).reply.is_err());
    world.refuse("E2506", operator("root"), remove("secret", false));
    world.accept(operator("root"), remove("secret", true));
    assert!(!has(&world, "secret"));
}

#[test]
fn quota_and_shares_limit_bytes_even_if_another_operator_has_the_file() {
    let mut world = cluster();
    world.accept(operator("root"), quota(1_000, 0));
    world.refuse("E2504", operator("ann"), upload("ann", "a", 1_001));
    world.refuse("E2503", operator("ann"), upload("ann", "a", 751));
    put(&mut world, "ann", "a", 750);
    world.refuse("E2503", operator("ann"), upload("ann", "b", 1));
    world.refuse("E2504", operator("bob"), upload("bob", "a", 750));
    put(&mut world, "bob", "b", 150);
    world.accept(operator("root"), kit::shares::share("ann", 100));
    put(&mut world, "ann", "c", 100);
    assert_eq!(Pool::BlobBytes.held(&world.state, "ann", 0), 850);

    // A lower quota removes nothing, and a lost file can still be uploaded again.
    world.accept(operator("root"), quota(10, 0));
    put(&mut world, "ann", "a", 750);
    assert!(world.accept(operator("root"), quota(10, 0)).rows.is_empty());
    assert!(world.run(operator("ann"), quota(1 << 40, 0)).reply.is_err());
    assert!(world.run(operator("root"), quota(u64::MAX, 0)).reply.is_err());
}

#[test]
fn empty_files_count_against_the_quota_of_references() {
    let mut world = cluster();
    world.accept(operator("root"), quota(0, 4));
    for name in ["a", "b", "c"] {
        put(&mut world, "ann", name, 0);
    }
    world.refuse("E2503", operator("ann"), upload("ann", "d", 0));
    put(&mut world, "root", "d", 0);
    world.refuse("E2504", operator("root"), upload("root", "e", 0));
}

#[test]
fn removing_an_operator_releases_its_uploads_in_the_same_entry() {
    for count in [2, 2 * BATCH + 1] {
        let mut world = cluster();
        world.checked = false;
        for number in 0..count {
            put(&mut world, "ann", &number.to_string(), 1);
        }
        put(&mut world, "bob", "0", 1);
        world.accept(operator("root"), kit::shares::remove("ann"));
        assert_eq!(invariants::check_records(&world.state), []);

        // A new operator with that name inherits nothing, and the sweep leaves its own uploads alone.
        world.advance(1);
        let mut namesake = commands::add_operator("ann", Role::Operator);
        namesake.certificate = kit::certificate("new ann");
        world.accept(operator("root"), namesake);
        let new_ann = Actor::Operator {
            name: "ann".to_owned(),
            fingerprint: kit::fingerprint("new ann"),
        };
        let holder = Holder::Upload("ann".to_owned());
        assert_eq!(blobs::reference(&world.state, &holder, digest("1")), None);
        assert!(!blobs::may_hold(
            &world.state,
            &kit::blobs::person("ann"),
            digest("1")
        ));
        world.accept(new_ann, upload("ann", "1", 1));
        for _ in 0..3 {
            world.accept(Actor::System, Sweep {});
        }
        assert!(!blobs::needs_sweep(&world.state, world.at));
        assert!(has(&world, "0") && has(&world, "1"));
        assert_eq!(blobs::totals(&world.state).references, 2);
        assert_eq!(invariants::check_records(&world.state), []);
    }
}

#[test]
fn restore_keeps_the_records_of_blobs_that_have_not_expired() {
    let mut world = cluster();
    put(&mut world, "ann", "old", 1);
    world.advance(limits::HOUR);
    put(&mut world, "ann", "new", 1);
    world.advance(UPLOAD_TTL - 1);
    kit::backup::restore(&mut world, true);
    assert!(!has(&world, "old") && has(&world, "new"));
}

#[test]
fn blobs_need_feature_level_5_and_a_known_holder() {
    let mut world = World::born();
    world.raise_level(4);
    assert!(world.run(operator("root"), upload("root", "a", 1)).reply.is_err());
    let mut bytes = Envelope::new(world.id("request"), operator("root"), upload("root", "a", 1)).encode();
    let at = bytes.len() - "root".len() - 2;
    assert_eq!(bytes[at], (2 << 3) | 2, "the holder's kind");
    bytes[at] = (7 << 3) | 2;
    assert!(decode(&bytes).is_err());
}

#[test]
fn sizes_are_shown_in_binary_units() {
    let shown = [0, 1_023, 1_024, 1_536, 64 << 30, u64::MAX].map(blobs::size_text);
    assert_eq!(
        shown,
        ["0 B", "1023 B", "1 KiB", "1.5 KiB", "64 GiB", "16383.9 PiB"]
    );
}

#[test]
fn blob_is_kept_for_a_day_after_a_jump_of_log_time() {
    let mut world = cluster();
    put(&mut world, "ann", "old", 1);
    crate::time_jumps::jump(&mut world, 9 * UPLOAD_TTL);
    world.accept(Actor::System, Sweep {});
    assert!(has(&world, "old"));
    world.advance(palyra_state::limits::DAY);
    world.accept(Actor::System, Sweep {});
    assert!(!has(&world, "old"));
}

//! Tests of journal retention: row classes, trimming, and verification of the remaining rows.

use std::collections::BTreeMap;

use palyra_state::journal::audience::AUDIENCES;
use palyra_state::journal::{self, Class, Cursor, Row, Rows, Trim};
use palyra_state::{Actor, MemRead, invariants, limits, meta, tables};
use prost::Message as _;

use crate::kit::journal::{denials, set};
use crate::kit::{World, commands, operator};

/// Creates a cluster at feature level 5 with the smallest journal limits, and a node paired before the upgrade.
fn small() -> World {
    let mut world = World::born();
    world.pair("n1");
    world.raise_level(5);
    world.accept(operator("root"), set(0, 1_000, 1_000));
    world.checked = false;
    world
}

/// Appends `rows` journal rows of the `Routine` retention class.
fn traffic(world: &mut World, rows: usize) {
    for _ in 0..rows {
        world.accept(Actor::System, Trim {});
    }
}

fn rows_of(state: &MemRead, class: Class) -> Vec<Row> {
    let mut rows = journal::last_rows(state, usize::MAX);
    rows.retain(|row| Class::of(&row.action) == class);
    rows
}

/// Trims the journal as the leader does, then checks the invariants and each retention class's oldest row.
fn settle(world: &mut World) {
    for _ in 0..10 {
        if journal::is_trim_due(&world.state, world.at) {
            traffic(world, 1);
        }
    }
    assert!(!journal::is_trim_due(&world.state, world.at));
    let broken = invariants::check(&world.state);
    assert!(broken.is_empty(), "{broken:#?}");
    for class in Class::ALL {
        let ledger = journal::ledger(&world.state, class).unwrap();
        if let Some(oldest) = rows_of(&world.state, class).first() {
            assert_eq!(
                (ledger.oldest, ledger.oldest_at),
                (oldest.cursor(), oldest.at_ms),
                "{class:?}"
            );
        }
    }
}

#[test]
fn audit_rows_are_kept_when_other_rows_flood_the_journal() {
    let mut world = small();
    let audit = rows_of(&world.state, Class::Audit);
    assert!(audit.iter().any(|row| row.action == "pairing.approved"));
    for _ in 0..100 {
        world.accept(Actor::System, denials(20));
        traffic(&mut world, 20);
    }
    settle(&mut world);
    assert_eq!(rows_of(&world.state, Class::Audit), audit);
    for class in [Class::Routine, Class::Denial] {
        assert!(
            (936..=1_000).contains(&rows_of(&world.state, class).len()),
            "{class:?}"
        );
    }
    let Rows::Gap { first } = journal::rows_after(&world.state, audit[0].cursor(), 1) else {
        panic!("the reader was not told of the gap");
    };
    assert!(first > journal::complete_after(&world.state));
    assert_eq!(
        journal::complete_after_for(&world.state, "vault.,cluster."),
        Cursor::default()
    );
    assert_ne!(
        journal::complete_after_for(&world.state, "vault.,node."),
        Cursor::default()
    );
}

#[test]
fn audit_rows_are_removed_after_400_days() {
    let mut world = small();
    let audit = rows_of(&world.state, Class::Audit);
    world.advance(400 * limits::DAY);
    traffic(&mut world, 1);
    assert_eq!(rows_of(&world.state, Class::Audit), audit);
    world.advance(2 * limits::HOUR);
    settle(&mut world);
    assert_eq!(rows_of(&world.state, Class::Audit), []);
    assert_eq!(meta(&world.state).journal_rows, 2);
}

#[test]
fn lowering_the_journal_limit_trims_rows_in_bounded_batches() {
    let mut world = small();
    world.accept(operator("root"), set(0, 0, 20_000));
    for _ in 0..500 {
        world.accept(Actor::System, denials(20));
    }
    let applied = world.accept(operator("root"), set(0, 0, 1_000));
    assert!(applied.writes.len() < limits::JOURNAL_SCAN + 20);
    assert!(journal::is_trim_due(&world.state, world.at));
    settle(&mut world);
    assert_eq!(rows_of(&world.state, Class::Denial).len(), 936);
}

#[test]
fn journal_verification_detects_tampered_audit_rows_even_after_trimming() {
    let mut world = small();
    for days in 500..503 {
        traffic(&mut world, 70);
        world.accept(operator("root"), set(days, 0, 0));
    }
    traffic(&mut world, 1_100);
    let intact = journal::verify_all(&world.state).unwrap();
    for row in rows_of(&world.state, Class::Audit) {
        assert!(row.cursor() < journal::complete_after(&world.state));
        let altered = Row {
            actor: "operator/nobody".to_owned(),
            ..row.clone()
        };
        let rehashed = Row {
            hash: journal::row_hash(&altered),
            ..altered.clone()
        };
        let mut disguised = Row {
            action: "node.gone".to_owned(),
            ..row.clone()
        };
        disguised.hash = journal::row_hash(&disguised);
        for forged in [None, Some(altered), Some(rehashed), Some(disguised)] {
            let (mut state, mut counted) = (world.state.clone(), meta(&world.state));
            counted.journal_rows -= u64::from(forged.is_none());
            let value = forged.as_ref().map(|row| row.encode_to_vec().into());
            state.absorb(&BTreeMap::from([
                (tables::JOURNAL.key((row.index, row.ordinal)), value),
                (tables::META.key(()), Some(counted.encode_to_vec().into())),
            ]));
            assert!(
                journal::verify_all(&state).is_err(),
                "{forged:?} in place of {row:?}"
            );
        }
    }
    traffic(&mut world, 100);
    assert_eq!(
        journal::verify_all(&world.state).unwrap().audit_head,
        intact.audit_head
    );
    world.accept(operator("root"), set(600, 0, 0));
    assert_ne!(
        journal::verify_all(&world.state).unwrap().audit_head,
        intact.audit_head
    );
}

#[test]
fn journal_stays_verifiable_under_mixed_traffic() {
    for mut seed in 1..4u64 {
        let mut world = small();
        world.accept(operator("root"), set(2, 0, 0));
        for step in 0..200 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            match seed >> 61 {
                0 => world.advance((seed >> 32) % (8 * limits::HOUR)),
                1 => drop(world.run(operator("root"), set(0, 1_000 + step, 0))),
                2 | 3 => traffic(&mut world, 40),
                _ => drop(world.accept(Actor::System, denials(20))),
            }
            if step % 50 == 49 {
                settle(&mut world);
            }
        }
    }
}

#[test]
fn only_an_admin_can_set_journal_retention_and_only_to_valid_values() {
    let mut world = World::born();
    world.raise_level(4);
    world.refuse("E0115", operator("root"), set(30, 0, 0));
    assert_eq!(journal::ledger(&world.state, Class::Audit), None);
    world.raise_level(5);
    assert!(world.run(Actor::System, set(30, 0, 0)).reply.is_err());
    for bad in [set(4_000, 0, 0), set(0, 999, 0), set(0, 0, 50_000_001)] {
        assert!(world.run(operator("root"), bad).reply.is_err(), "{bad:?}");
    }
    assert_eq!(world.accept(operator("root"), set(30, 0, 0)).rows.len(), 1);
    assert_eq!(world.accept(operator("root"), set(30, 200_000, 0)).rows, []);
    assert_eq!(
        journal::retention(&world.state),
        set(30, 200_000, 500_000).retention
    );
}

#[test]
fn journal_records_the_error_message_of_a_failed_job_from_feature_level_5() {
    for (level, message) in [(4, ""), (5, "disk full")] {
        let mut world = World::born();
        let node = world.pair("n1");
        world.raise_level(level);
        let attach = commands::attach(&mut world, "n1", 1, &[]);
        world.accept(node.clone(), attach);
        let epoch = world.index;
        let submit = commands::submit(&mut world, "d1", "n1", "echo");
        world.accept(operator("root"), submit);
        let failed = palyra_state::dispatch::Complete {
            dispatch_id: world.id("d1"),
            epoch,
            outcome: palyra_state::dispatch::Outcome::Failed as i32,
            error: Some(palyra_state::dispatch::Failure {
                code: "program_failed".to_owned(),
                message: "disk full".to_owned(),
            }),
            ..Default::default()
        };
        let rows = world.accept(node, failed).rows;
        let finished = rows.iter().find(|row| row.action == "dispatch.finished").unwrap();
        assert_eq!(finished.detail("message"), message);
    }
}

#[test]
fn every_journal_action_has_a_retention_class() {
    for known in AUDIENCES.iter() {
        assert!(
            Class::by_rule(known.action).is_some(),
            "classify {} in journal/class.rs",
            known.action
        );
    }
    assert_eq!(Class::of("unknown.action"), Class::Audit);
}

/// `UPDATE_EXPECT=1` rewrites the table at the end of the page.
#[test]
fn manual_lists_every_journal_action_with_its_retention_class() {
    const HEAD: &str = "| class | actions |\n|---|---|\n";
    let mut groups: BTreeMap<(&str, Class), Vec<String>> = BTreeMap::new();
    for known in AUDIENCES.iter() {
        let domain = known.action.split('.').next().unwrap();
        groups
            .entry((domain, Class::of(known.action)))
            .or_default()
            .push(format!("`{}`", known.action));
    }
    let lines = groups
        .iter()
        .map(|((_, class), actions)| format!("| {} | {} |\n", class.as_str(), actions.join(", ")));
    let (table, path) = (
        lines.collect::<String>(),
        "../../docs/reference/journal-actions.md",
    );
    let page = std::fs::read_to_string(path).unwrap();
    let (text, _) = page.split_once(HEAD).unwrap();
    crate::expect_file(path, &[text, HEAD, &table].concat());
}

//! Checks the instruction-count benchmarks (`benches/commands.rs`): every command has a case, the case is listed in the
//! benchmark, and apply accepts its entry.

#[path = "kit/cases.rs"]
mod cases;

use std::collections::BTreeSet;

use palyra_state::Command;

use crate::kit::large;

/// `UPDATE_EXPECT=1` rewrites the list of cases in `benches/commands.rs`.
#[test]
fn every_command_has_a_benchmark_case() {
    let cases = cases::names();
    let found: BTreeSet<&str> = cases.iter().copied().collect();
    assert_eq!(BTreeSet::from_iter(Command::ALL.iter().copied()), found);
    assert_eq!(cases.len(), found.len(), "a case is listed twice");
    let source = std::fs::read_to_string("benches/commands.rs").unwrap();
    let (from, to) = (
        source.find("#[bench::").unwrap(),
        source.find("fn apply(").unwrap(),
    );
    let attribute = |name: &&str| {
        format!(
            "#[bench::{}({name:?})]
",
            name.replace('.', "_")
        )
    };
    let list: String = Command::ALL.iter().map(attribute).collect();
    crate::expect_file(
        "benches/commands.rs",
        &[&source[..from], &list, &source[to..]].concat(),
    );
}

#[test]
fn every_benchmark_command_is_accepted_by_the_state_machine() {
    let world = large::large();
    let file = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("large-state");
    large::keep(&world, &file);
    let kept = large::kept(&file);
    assert_eq!(
        (kept.index, kept.at, &kept.names),
        (world.index, world.at, &world.names)
    );
    assert!(kept.state == world.state);
    let broken = palyra_state::invariants::check(&world.state);
    assert!(broken.is_empty(), "{broken:#?}");
    let mut refused = Vec::new();
    for name in cases::names() {
        let applied = cases::case(world.clone(), name).apply();
        if let Err(reject) = applied.reply {
            refused.push(format!("{name}: {} {}", reject.code(), reject.message()));
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
}

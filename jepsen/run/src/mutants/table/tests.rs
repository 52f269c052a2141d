//! Checks the table of mutants against the mutants in the product's code.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;

/// A switch in `PALYRA_PLANTED` that is not a bug. It limits the journal to 2,000 rows, so that readers see gaps.
const SHORT_JOURNAL: &str = "journal-short";

/// Collects the mutant names used in the sources under `folder`.
fn places(folder: &Path, found: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            places(&path, found);
            continue;
        }
        if path.extension().is_none_or(|end| end != "rs") {
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let names = text.split("palyra_fault::planted(\"").skip(1);
        found.extend(names.map(|rest| rest[..rest.find('"').unwrap()].to_owned()));
    }
}

#[test]
fn mutant_table_lists_exactly_the_mutants_in_the_source_code() {
    let mut found = BTreeSet::new();
    places(&Path::new(".").join("../../crates"), &mut found);
    let blind = [BLIND_SIM, BLIND_REAL];
    let listed: BTreeSet<String> = mutants()
        .map(|mutant| mutant.name.to_owned())
        .filter(|name| !blind.contains(&name.as_str()))
        .chain([SHORT_JOURNAL.to_owned()])
        .collect();
    let unlisted: Vec<&String> = found.difference(&listed).collect();
    let nowhere: Vec<&String> = listed.difference(&found).collect();
    assert!(unlisted.is_empty(), "planted, and not in the table: {unlisted:?}");
    assert!(
        nowhere.is_empty(),
        "in the table, and planted nowhere: {nowhere:?}"
    );
}

#[test]
fn mutant_table_entries_are_unique_and_well_formed() {
    let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
    for mutant in mutants() {
        assert!(
            ids.insert(mutant.id) && names.insert((mutant.name, mutant.level.to_string())),
            "{} is there twice",
            mutant.id
        );
        assert!(mutant.is(mutant.name) && mutant.is(&mutant.id.to_lowercase()));
        assert!(!mutant.checks.is_empty(), "{} has no check", mutant.id);
        let is_check = |name: &&str| *name == NOTHING || name.split('.').count() == 2;
        assert!(
            mutant.checks.iter().all(is_check),
            "{}: {:?}",
            mutant.id,
            mutant.checks
        );
        let kebab = |c: char| c.is_ascii_lowercase() || c == '-';
        assert!(mutant.name.chars().all(kebab), "{}", mutant.name);
    }
    for number in 1..=24 {
        assert!(
            ids.contains(format!("M{number}").as_str()),
            "M{number} is missing"
        );
    }
}

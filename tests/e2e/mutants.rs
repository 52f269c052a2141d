//! Checks that mutants (deliberate bugs for the fault harness) cannot reach the product: a release build with them does
//! not compile, and ordinary binaries contain none of their names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    std::env::current_dir().unwrap().parent().unwrap().to_path_buf()
}

/// Returns the names of all mutants in the product's sources.
fn names() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for entry in walkdir::WalkDir::new(root().join("crates"))
        .into_iter()
        .filter_map(Result::ok)
    {
        if entry.path().extension().is_none_or(|end| end != "rs") {
            continue;
        }
        let text = std::fs::read_to_string(entry.path()).unwrap();
        let names = text.split("palyra_fault::planted(\"").skip(1);
        found.extend(names.map(|rest| rest[..rest.find('"').unwrap()].to_owned()));
    }
    assert!(found.len() >= 32, "only {} bugs are planted", found.len());
    found
}

/// Returns the mutant names that occur in the file.
fn in_file(path: &Path) -> Vec<String> {
    // One pass of grep takes a second. A search for each name in this unoptimised program takes a minute.
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").arg("-aoF");
    for name in names() {
        grep.arg("-e").arg(name);
    }
    let output = grep.arg(path).output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    let found: BTreeSet<&str> = std::str::from_utf8(&output.stdout).unwrap().lines().collect();
    found.into_iter().map(str::to_owned).collect()
}

#[test]
fn release_build_with_mutants_does_not_compile() {
    let folder = tempfile::tempdir().unwrap();
    let check = |profile: &[&str]| {
        Command::new(env!("CARGO"))
            .args(["check", "--locked", "-p", "palyra-fault", "--features", "planted"])
            .args(profile)
            .arg("--target-dir")
            .arg(folder.path())
            .current_dir(root())
            .output()
            .unwrap()
    };
    let release = check(&["--release"]);
    let said = String::from_utf8_lossy(&release.stderr);
    assert!(!release.status.success(), "a release took planted bugs in");
    assert!(
        said.contains("it is for debug builds of the harness only"),
        "{said}"
    );
    let debug = check(&[]);
    assert!(
        debug.status.success(),
        "{}",
        String::from_utf8_lossy(&debug.stderr)
    );
}

#[test]
fn ordinary_binaries_contain_no_mutant_names() {
    for name in ["palyrad", "palyra"] {
        let path = palyra_tests::cluster::binary(name);
        assert_eq!(in_file(&path), Vec::<String>::new(), "in {}", path.display());
    }
    // Control case: the search finds the names in a binary with mutants, which `jepsen mutants` builds here.
    let folder = palyra_tests::cluster::binary("palyrad");
    let planted = folder.with_file_name("planted").join("palyrad");
    if planted.exists() {
        let found = in_file(&planted).len();
        assert!(found >= 32, "only {found} names are in {}", planted.display());
    }
}

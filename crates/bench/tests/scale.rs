//! Short end-to-end runs of the scale and soak benchmarks. Correctness checks must pass; performance targets may be
//! missed on a busy machine.
//!
//! They need `palyrad`, `palyra` and `palyra-populate` next to the bench program: `cargo build --workspace --bins`.
#![allow(clippy::unwrap_used)]

use std::process::Command;

use serde_json::Value;

/// Runs the bench and returns its JSON report. Exit code 14 (a missed target) is allowed.
fn report(arguments: &str) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_palyra-bench"));
    let output = command
        .args(["-o", "json"])
        .args(arguments.split(' '))
        .output()
        .unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(
        matches!(output.status.code(), Some(0 | 14)),
        "{}\n{told}",
        output.status
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn growth_and_snapshot_benchmarks_complete() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let grown = report(&format!(
        "growth --nodes 100,300 --rate 50 --seconds 1 --rounds 1 --dir {dir}"
    ));
    let sizes = |table: &str| {
        let rows = grown[table].as_array().unwrap().iter();
        rows.map(|row| row["nodes"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(sizes("state"), [100, 300]);
    assert_eq!(sizes("writes"), [100, 100, 300, 300]);
    assert_eq!(sizes("start"), [100, 300]);
    assert!(
        grown["writes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|row| row["count"].as_u64() > Some(0)),
        "{grown}"
    );

    let sent = report(&format!(
        "snapshot --nodes 300 --rate 500 --seconds 1 --dir {dir}"
    ));
    assert!(sent["return"][0]["caught_up_s"].as_f64().unwrap() > 0.0, "{sent}");
}

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn short_soak_test_passes_its_correctness_checks() {
    let soaked = report("soak --time 8s --clients 8 --snapshot-every 200");
    let promises = soaked["promises"].as_array().unwrap();
    assert!(
        soaked["kills"].as_u64() > Some(0) && promises.len() >= 5,
        "{soaked}"
    );
    for promise in promises {
        let of_figures = promise["promise"].as_str().unwrap().starts_with("memory");
        assert!(of_figures || promise["kept"] == true, "{promise}");
    }
}

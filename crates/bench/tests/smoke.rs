//! Short end-to-end runs of the benchmarks on three real replicas: a fleet of fifty nodes, and each comparison
//! workload.
//!
//! They need `palyrad` and `palyra` next to the bench program: `cargo build --workspace --bins`.
#![allow(clippy::unwrap_used)]

use std::process::Command;

use serde_json::Value;

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn benchmark_with_a_small_fleet_meets_its_targets() {
    let report = bench("fleet --nodes 50 --steady 2 --no-faults", &[0]);
    assert_eq!(
        (&report["kept"], &report["nodes"]),
        (&Value::Bool(true), &50.into())
    );
    let processes: Vec<&str> = report["cost"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row["process"].as_str().unwrap())
        .collect();
    assert_eq!(processes, ["replica 1", "replica 2", "replica 3", "generator"]);
    let sessions = report["memory"].as_array().unwrap().iter();
    assert_eq!(
        sessions.map(|row| row["sessions"].as_u64().unwrap()).sum::<u64>(),
        50
    );
    assert_eq!(report["reach"][0]["count"], 50);
}

#[test]
fn write_benchmark_completes_without_failures() {
    let report = bench(
        "write --clients 4 --connections 2 --seconds 1 --warm-up 0 --rounds 2",
        &[0],
    );
    assert_eq!(
        (&report["workload"], &report["clients"]),
        (&"write".into(), &4.into())
    );
    assert_eq!(
        (&report["ours"]["rounds"], &report["ours"]["failed"]),
        (&2.into(), &0.into())
    );
    assert!(report["ours"]["ops_per_s"].as_f64().unwrap() > 0.0, "{report}");
    assert_eq!(report["peer"], Value::Null);
}

/// Runs a workload and returns its report. A missed target is allowed, because the machine may be busy.
fn measured(arguments: &str) -> Value {
    bench(arguments, &[0, 14])
}

/// Runs a workload, asserts that its exit code is one of `codes`, and returns its JSON report.
fn bench(arguments: &str, codes: &[i32]) -> Value {
    let output = Command::new(env!("CARGO_BIN_EXE_palyra-bench"))
        .args(format!("-o json {arguments}").split(' '))
        .output()
        .unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    let code = output.status.code();
    assert!(
        code.is_some_and(|code| codes.contains(&code)),
        "{arguments}: {code:?}\n{told}"
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn read_mixed_heartbeat_and_pair_benchmarks_run_without_failures() {
    let round = "--seconds 1 --rounds 1";
    let shared = "--clients 3 --connections 3 --warm-up 0";
    for (workload, arguments) in [
        ("read", format!("read {shared} {round}")),
        ("mixed", format!("mixed --reads 0.5 {shared} {round}")),
        ("heartbeat", format!("heartbeat {shared} {round}")),
        ("pair", format!("pair --clients 3 {round}")),
    ] {
        let report = measured(&arguments);
        assert_eq!(
            (&report["workload"], &report["clients"], &report["ours"]["failed"]),
            (&workload.into(), &3.into(), &0.into())
        );
        assert!(report["ours"]["ops_per_s"].as_f64().unwrap() > 0.0, "{report}");
    }
}

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn takeover_benchmark_measures_downtime_of_leader_kill_and_transfer() {
    let report = measured("takeover --kills 1 --transfers 1");
    let silences = report["comparisons"].as_array().unwrap();
    assert_eq!(silences.len(), 2);
    for silence in silences {
        assert_eq!(silence["ours"]["rounds"], 1);
        assert!(silence["ours"]["max_us"].as_f64().unwrap() > 0.0, "{report}");
    }
}

#[test]
fn dispatch_benchmark_reports_latency_components() {
    let report = measured("dispatch --count 6");
    let counts = report["took"].as_array().unwrap().iter().map(|row| &row["count"]);
    assert_eq!(counts.collect::<Vec<_>>(), [6, 6, 6, 6]);
    assert!(report["ratio"]["p50_us"].as_f64().unwrap() > 0.0, "{report}");
}

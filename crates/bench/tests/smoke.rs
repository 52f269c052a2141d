//! Short end-to-end runs of the benchmarks on three real replicas: a fleet of fifty nodes, and each comparison
//! workload.
//!
//! They need `palyrad`, `palyra` and `palyra-populate` next to the bench program: `cargo build --workspace --bins`.
#![allow(clippy::unwrap_used)]

use std::io::Write as _;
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
#[ignore = "takes two minutes: ./tests/run --full"]
fn small_fleet_rides_out_every_storm() {
    let report = bench("storm --nodes 90 --rollout", &[0, 14]);
    assert_eq!(report["storms"].as_array().unwrap().len(), 3);
    for promise in report["promises"].as_array().unwrap() {
        let of_speed = promise["promise"].as_str().unwrap().contains(" times ");
        assert!(of_speed || promise["kept"] == true, "{promise}");
    }
}

#[test]
#[ignore = "takes a minute: ./tests/run --full"]
fn command_benchmark_reaches_every_node() {
    let report = bench("command --nodes 60 --rounds 1 --after 0", &[0]);
    let round = &report["rounds"][0];
    assert!(
        round["command_s"].as_f64() > Some(0.0) && round["offline"] == 0,
        "{round}"
    );
}

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn sessions_benchmark_measures_both_transports() {
    let report = bench("sessions --nodes 20 --steady 1", &[0]);
    let rows = report["per_session"].as_array().unwrap().iter();
    let measured: Vec<_> = rows
        .map(|row| (row["transport"].as_str(), row["kib"].is_f64()))
        .collect();
    assert_eq!(measured, [(Some("quic"), true), (Some("grpc"), true)]);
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

#[test]
#[ignore = "starts a worker: ./tests/run --full"]
fn stream_benchmark_measures_both_paths() {
    let report = measured("stream --millis 100 --rounds 1");
    let figures = report["figures"].as_array().unwrap();
    let is_measured = |row: &Value| row["ratio"].as_f64().is_some_and(|ratio| ratio > 0.0);
    assert!(figures.len() == 3 && figures.iter().all(is_measured), "{report}");
}

#[test]
#[ignore = "kills replicas: ./tests/run --full"]
fn blobs_benchmark_survives_the_kills_and_measures_both_directions() {
    if !std::path::Path::new("/usr/sbin/nginx").exists() {
        return writeln!(
            std::io::stdout(),
            "skipped: blobs_benchmark: nginx is not installed"
        )
        .unwrap();
    }
    let report = measured("blobs --size 96MiB --rounds 1");
    assert!(
        report["throughput"][1]["ratio"].as_f64().unwrap() > 0.0,
        "{report}"
    );
}

#[test]
#[ignore = "restarts a cluster: ./tests/run --full"]
fn recall_benchmark_measures_both_methods() {
    let report = measured("recall --items 100 --rounds 5");
    assert_eq!(report["recall"][1]["method"], "hybrid", "{report}");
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

#[test]
#[ignore = "takes a minute: ./tests/run --full"]
fn rollout_benchmark_measures_both_parts_and_finds_all_records() {
    let report = measured("rollout --nodes 60 --sizes 50,200 --rounds 1 --quiet 1");
    let costs = report["per_target"].as_array().unwrap();
    let work: Vec<&Value> = costs.iter().map(|row| &row["work"]).collect();
    assert_eq!(
        work,
        ["single jobs", "rollout", "rollouts of 50", "rollouts of 200"]
    );
    assert!(
        costs.iter().all(|row| row["raw_cpu_us"].as_f64() > Some(0.0)),
        "{report}"
    );
    let entries = |at: usize| costs[at]["entries_per_1000"].as_f64().unwrap();
    assert!(entries(0) >= 2_000.0 && entries(1) < entries(0), "{report}");
    // The targets for cost start with "a", and apply only to the full sizes.
    let promises = report["promises"].as_array().unwrap().iter();
    let of_records = promises.filter(|it| !it["promise"].as_str().unwrap().starts_with("a "));
    assert_eq!(
        of_records.map(|it| &it["kept"]).collect::<Vec<_>>(),
        [true; 7],
        "{report}"
    );
}

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn deployment_benchmark_counts_idle_entries_and_compares_a_revision_with_a_rollout() {
    let report = measured("deployment --nodes 20 --rounds 2 --steady 2 --quiet 1");
    assert_eq!(report["promises"][0]["kept"], true, "{report}");
    assert!(
        report["raw_cpu_revision_to_rollout"].as_f64() > Some(0.0),
        "{report}"
    );
}

#[test]
#[ignore = "takes a minute, and installs Salt: ./tests/run --full"]
fn salt_benchmark_times_both_systems() {
    let report = measured("salt --agents 2 --rounds 1");
    if let Some(reason) = report["skipped"].as_str() {
        // Bypass the test harness's capture, so that `./tests/run` counts the skip.
        let reason = reason.replace('\n', " ");
        return writeln!(
            std::io::stdout(),
            "skipped: salt_benchmark_times_both_systems: {reason}"
        )
        .unwrap();
    }
    assert_eq!(
        (&report["agents"], report["rounds"].as_array().unwrap().len()),
        (&2.into(), 1)
    );
    assert!(report["times_faster"].as_f64().unwrap() > 0.0, "{report}");
}

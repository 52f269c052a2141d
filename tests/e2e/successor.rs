//! A restored cluster runs beside the replicas that it was meant to replace. Both must say so.

use palyra_tests::lab::Lab;

#[test]
fn predecessor_and_its_restored_successor_both_warn() {
    let mut lab = Lab::new(3);
    lab.await_feature_level();
    lab.ok("backup save one.backup");
    lab.lose(&[1, 2, 3]);
    let place = format!("--data-dir new --name r1 --base-port {}", lab.port(1, 0));
    let report = lab.json(format!("backup restore one.backup --kek r1/kek.key {place}"));
    let status = format!("cluster status --context {}", report["context"].as_str().unwrap());
    let run = "env PALYRAD_TIMERS_PREDECESSOR_CHECK=500ms palyrad run --config new/palyrad.toml";
    lab.start_replica(2);
    lab.start_replica(3);
    lab.serve("drill", run.replace("500ms", "0s"));
    assert!(
        !lab.repeat(&status, |outcome| outcome.has("r1 (replica"))
            .has("E1521")
    );
    lab.stop("drill");
    assert!(!lab.log(2).contains("E1522"));

    lab.serve("restored", run);
    lab.repeat(&status, |outcome| outcome.has("E1521: * (r2 at *, r3 at *)"));
    let old = format!("--endpoint {} doctor", lab.node_addr(2));
    lab.repeat(old, |outcome| outcome.has("E1522"));
    assert!(lab.log(2).contains("E1522") && lab.output_of("restored").contains("E1521"));
    assert!(crate::disks::page(&lab, 2, "/metrics").contains("\npalyra_other_cluster_running 1"));

    lab.lose(&[2, 3]);
    lab.repeat(&status, |outcome| outcome.code == 0 && !outcome.has("E1521"));
}

#[test]
fn revocation_after_a_restore_does_not_count_former_replicas() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    lab.add_node("n1");
    lab.ok("backup save one.backup");
    lab.kill(1);
    let place = format!("--data-dir new --name r1 --base-port {} --use", lab.port(1, 0));
    lab.ok(format!("backup restore one.backup --kek r1/kek.key {place}"));
    lab.serve("restored", "palyrad run --config new/palyrad.toml");
    lab.retry("device get n1");

    let revoked = lab.json("device revoke n1 --reason test");
    assert_eq!(revoked["enforced"].as_array().unwrap().len(), 1, "{revoked}");
    assert_ne!(revoked["enforced"][0], 1);
}

#[test]
fn root_rotation_reaches_a_node_that_has_visited_a_restored_copy() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    lab.add_node("n1");
    lab.ok("backup save one.backup");
    lab.kill(1);
    let place = format!(
        "--data-dir new --name r1 --base-port {} --context drill",
        lab.port(1, 0)
    );
    lab.ok(format!("backup restore one.backup --kek r1/kek.key {place}"));
    lab.serve("drill", "palyrad run --config new/palyrad.toml");
    lab.repeat("ca status --context drill", |outcome| outcome.has("1/1 nodes"));
    lab.stop("drill");

    lab.start_replica(1);
    lab.retry("ca rotate root begin --reason test");
    lab.repeat("ca status", |outcome| outcome.has("1/1 nodes"));
}

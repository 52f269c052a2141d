//! Certificates expire while the cluster is off. It must start by itself or with the printed command, with its nodes.

use palyra_state::limits;
use palyra_tests::lab::wait_for;
use palyra_tests::shifted::{DAY, ShiftedLab};

use crate::disks::page;

const YEAR: i64 = 365 * DAY;

/// Checks that a new admin can be made, and that the node returns.
fn fleet_returns(lab: &ShiftedLab) {
    lab.recover_admin();
    lab.await_shifted_job("n1");
}

#[test]
fn cluster_that_was_off_for_two_years_starts_unattended() {
    let mut lab = ShiftedLab::new(3);
    lab.add_shifted_node("n1");
    lab.ok("pairing key create shops --uses 9 --ttl 30d --file shops.key");
    lab.ok("token create monitor");
    lab.stop_all();
    lab.shift(2 * YEAR);
    lab.start_all();
    lab.await_ready();
    lab.run_shifted("node ls --timeout 2s").exits(3, "admin-recover");
    fleet_returns(&lab);

    assert!(!lab.run_shifted("cluster status").has("E1519"));
    lab.run_shifted("pairing key extend shops --ttl 30d").ok();
    lab.run_shifted("token create monitor").ok();
    lab.until_shifted("ca status", |outcome| {
        outcome.code == 0 && !outcome.has("out of date")
    });
}

#[test]
fn expired_root_is_announced_and_then_extended_by_the_printed_command() {
    let mut lab = ShiftedLab::new(3);
    lab.add_shifted_node("n1");
    lab.ok("backup save early.backup");
    lab.stop_all();
    lab.shift(9 * YEAR + 200 * DAY);
    lab.start_all();
    lab.await_ready();
    fleet_returns(&lab);
    lab.until_shifted("cluster status", |outcome| {
        outcome.has("E1520: the root CA expires on *; palyra ca rotate root begin")
    });
    lab.stop_all();

    lab.shift(YEAR);
    for id in 1..=3 {
        let failed = lab.sh_shifted(format!("palyrad run --config r{id}/palyrad.toml"));
        failed.exits(1, "E9125");
        lab.sh_shifted(failed.command_after("run: "))
            .exits(0, "valid until");
    }
    lab.start_all();
    lab.await_ready();
    fleet_returns(&lab);
    lab.until_shifted("cluster status", |outcome| {
        outcome.code == 0 && !outcome.has("E1520")
    });
    lab.run_shifted("ca rotate root begin --reason expiry").ok();
    lab.stop_all();
    lab.stop("n1");

    let place = format!("--data-dir new --name r1 --base-port {} --use", lab.port(1, 0));
    let restore = lab.run_shifted(format!("backup restore early.backup --kek r1/kek.key {place}"));
    restore.exits(0, "the root CA expired on");
    let line = lab.shifted("palyrad run --config new/palyrad.toml");
    lab.serve("restored", line);
    lab.add_shifted_node("n2");
}

#[test]
fn root_that_expires_under_a_running_cluster_is_extended() {
    let mut lab = ShiftedLab::new(1);
    lab.add_shifted_node("n1");
    lab.stop_all();
    // Certificates are backdated by five minutes, so an intermediate CA that is signed now is in its last third.
    let end = lab.sh(r#"date +%s -d "$(openssl x509 -in r1/tls/root.pem -noout -enddate | cut -d= -f2)""#);
    let left: i64 = lab
        .sh(format!("echo $(({} - $(date +%s)))", end.ok()))
        .ok()
        .parse()
        .unwrap();
    lab.shift(left - 140);
    lab.start_all();
    lab.await_ready();
    lab.recover_admin();
    lab.shift(DAY);
    wait_for("the expiry", || {
        lab.output_of("shifted-r1").contains("palyrad extend-root")
    });
    let log = lab.output_of("shifted-r1");
    assert_eq!(log.matches("rotating this replica's").count(), 1, "{log}");
    lab.stop_all();

    lab.sh_shifted("palyrad extend-root --data-dir r1").ok();
    lab.start_all();
    lab.await_ready();
    fleet_returns(&lab);
}

/// Release 0.4.0 reaches the limit by itself when its root is about to expire.
#[test]
fn expired_intermediate_ca_is_renewed_at_the_limit() {
    let mut lab = ShiftedLab::new(1);
    lab.add_shifted_node("n1");
    for _ in 1..limits::AUTHORITIES {
        let before = lab.authorities();
        lab.ok("ca rotate authority --all");
        wait_for("the rotation", || lab.authorities() != before);
    }
    lab.stop_all();
    lab.shift(11 * YEAR);
    lab.sh_shifted("palyrad extend-root --data-dir r1").ok();
    lab.start_all();
    lab.await_ready();
    fleet_returns(&lab);
}

#[test]
fn replica_is_not_ready_while_a_pin_prevents_the_renewal_of_its_ca() {
    let mut lab = ShiftedLab::new(1);
    lab.stop_all();
    // The lab's own cluster is at the newest level already.
    lab.sh(format!(
        r"rm -r r1
        palyra cluster init --data-dir r1 --base-port {}
        printf '\n[upgrade]\npin_feature_level = 6\n' >>r1/palyrad.toml",
        lab.port(1, 0)
    ))
    .ok();
    lab.start_all();
    lab.await_ready();
    lab.stop_all();
    lab.shift(11 * YEAR);
    lab.sh_shifted("palyrad extend-root --data-dir r1").ok();
    lab.start_all();
    let readiness = format!("curl -s http://127.0.0.1:{}/health/ready", lab.port(1, 5));
    wait_for("the cause", || {
        lab.sh(&readiness).has("remove upgrade.pin_feature_level")
    });
    lab.stop_all();
    lab.sh("sed -i /pin_feature_level/d r1/palyrad.toml").ok();
    lab.start_all();
    lab.await_ready();
    lab.recover_admin();
}

#[test]
fn extend_root_leaves_a_valid_root_alone() {
    let mut lab = ShiftedLab::new(1);
    lab.sh("palyrad extend-root --data-dir r1")
        .exits(75, "stop that process");
    lab.stop_all();
    let before = lab.sh("cat r1/tls/root.pem").ok();
    lab.sh("palyrad extend-root --data-dir r1")
        .exits(0, "nothing was changed");
    assert_eq!(lab.sh("cat r1/tls/root.pem").ok(), before);
}

#[test]
fn extend_root_runs_the_key_command_as_the_owner_of_the_directory() {
    let mut lab = ShiftedLab::new(1);
    lab.stop_all();
    lab.sh(
        r#"printf '\n[kek]\ncommand = ["sh", "-c", "id -u >user; cat kek.key"]\n' >>r1/palyrad.toml
        rm -f r1/palyrad.lock
        if [ "$(id -u)" = 0 ]; then chmod a+x .; chown -R 65534:65534 r1; fi"#,
    )
    .ok();
    lab.sh("palyrad extend-root --data-dir r1").ok();
    let owner = lab.sh("stat -c %u r1").ok();
    assert_eq!(lab.sh("cat r1/user").ok(), owner);
    assert_eq!(lab.sh("stat -c %u r1/palyrad.lock").ok(), owner);
}

#[test]
fn running_replica_is_not_ready_while_its_certificate_authorities_are_invalid() {
    let mut lab = ShiftedLab::new(1);
    lab.stop_all();
    lab.start_all();
    lab.await_ready();
    let cases = [
        (-DAY, "palyrad reset-time"),
        (400 * DAY, "stop all replicas"),
        (11 * YEAR, "palyrad extend-root"),
    ];
    for (seconds, repair) in cases {
        lab.shift(seconds);
        let response = page(&lab, 1, "/health/ready");
        assert!(
            response.contains(" 503 ") && response.contains(repair),
            "{response}"
        );
        wait_for(repair, || lab.output_of("shifted-r1").contains(repair));
        lab.shift(-seconds);
        lab.await_ready();
    }
}

//! A restore with a hold: nobody else gets in and nothing runs, until the later revocations have been repeated.

use std::time::{Duration, Instant};

use palyra_tests::lab::{Lab, wait_for};

use super::{grow, restore};
use crate::audit_export::{guide, start_collector};

const HELD: &str = "E0117*admits only the admin restored";

/// Gives out the accesses that [`end_accesses`] ends, and some that stay.
fn prepare(lab: &mut Lab) {
    lab.await_feature_level();
    start_collector(lab);
    lab.sh(guide(lab, "sh", 0)).ok();
    for name in ["honest", "stolen"] {
        lab.add_node(name);
    }
    lab.pair("over-grpc", "node run --transport grpc");
    lab.await_job_on("over-grpc");
    lab.ok("operator add eve --role admin --out eve.json; palyra context add eve --credential eve.json");
    lab.add_viewer("vic");
    lab.ok("context use local");
    for name in ["leaked", "kept"] {
        lab.ok(format!("token create {name} --role viewer -o name >{name}.token"));
    }
    lab.ok("pairing key create shops --uses 3 --file shops.key");
    for name in ["ping", "unwanted"] {
        lab.ok(format!(
            "schedule create {name} --every 10s --node honest --capability echo"
        ));
    }
    lab.ok("backup save one.backup; cp r1/kek.key .");
}

fn end_accesses(lab: &mut Lab) {
    // The backup does not know the certificates that these holders now have.
    for name in ["honest", "stolen", "over-grpc"] {
        lab.ok(format!("device rotate {name} --wait"));
    }
    let renewed = lab.field("operator renew --context vic", "fingerprint");
    lab.ok(format!("operator revoke-certificate {renewed}"));
    // The thief's agent never learns that it was revoked.
    lab.stop("stolen");
    lab.ok("device revoke stolen --reason theft");
    lab.ok("operator remove eve --yes");
    lab.ok("token revoke leaked");
    lab.ok("pairing key revoke shops");
    lab.ok("schedule rm unwanted --yes");
    lab.ok("operator add late --role viewer --out late.json; palyra operator remove late --yes");
    lab.ok("node label honest site=north");
    wait_for("the export", || lab.sh("grep -rq node.labelled audit").code == 0);
}

fn with_token(name: &str) -> String {
    format!("PALYRA_TOKEN=$(cat {name}.token) palyra node ls --context local")
}

/// The journal's actions since the restore.
fn actions_since_the_restore(lab: &Lab) -> Vec<String> {
    let rows = lab.ok("journal tail --last 500 -o jsonl");
    let action = |line: &str| serde_json::from_str::<serde_json::Value>(line).unwrap()["action"].clone();
    let actions = rows.lines().map(|line| action(line).as_str().unwrap().to_owned());
    actions
        .skip_while(|action| action != "cluster.restored")
        .collect()
}

#[test]
fn held_restore_repeats_the_later_revocations_before_anyone_gets_in() {
    let mut lab = Lab::new(1);
    prepare(&mut lab);
    end_accesses(&mut lab);
    lab.lose(&[1]);
    lab.sh("cp -r audit lost").ok();
    assert_eq!(
        restore(&lab, "new", "--hold --context restored --use")["held"],
        true
    );
    lab.sh("rm -r r1; mv new r1").ok();
    lab.start_replica(1);
    lab.retry("node ls");
    let began = Instant::now();
    lab.spawn("stolen", "palyra node run --data-dir stolen");

    for name in ["honest", "stolen", "over-grpc"] {
        wait_for(name, || lab.output_of(name).contains("E0117"));
    }
    for context in ["local", "eve"] {
        lab.run(format!("node ls --context {context}")).exits(7, HELD);
    }
    lab.sh(with_token("kept")).exits(7, HELD);
    lab.run("cluster status").exits(0, HELD);
    lab.sh("mkdir backups empty").ok();
    lab.run("backup schedule --every 1h --to $PWD/backups")
        .exits(0, "next*held");
    lab.run("cluster open").exits(2, "--yes");
    lab.run("cluster open --audit-export lost --dry-run")
        .exits(0, "device stolen*will be revoked");
    lab.run("cluster open --audit-export empty --yes")
        .exits(12, "no batch");
    wait_for("the schedules to be overdue", || {
        began.elapsed() > Duration::from_secs(15)
    });
    lab.run("cluster open --audit-export lost --yes")
        .exits(12, "review*node.labelled");
    let actions = actions_since_the_restore(&lab);
    for started in [
        "schedule.fired",
        "node.attached",
        "identity.certificate_readmitted",
    ] {
        assert!(!actions.iter().any(|action| action == started), "{actions:?}");
    }
    lab.sh("diff -r audit lost; ! ls backups/*.backup").ok();

    assert_eq!(
        lab.json("cluster open --audit-export lost --force --yes")["held"],
        false
    );
    lab.ok("cluster open");
    wait_for("a backup", || lab.sh("ls backups/*.backup").code == 0);
    lab.await_job_on("honest");
    lab.await_job_on("over-grpc");
    wait_for("the refusal", || lab.output_of("stolen").contains("E0303"));
    assert_eq!(lab.field("device get stolen", "status"), "revoked");
    lab.run("node ls --context eve").exits(3, "");
    lab.run("node ls --context vic").exits(3, "");
    lab.sh(with_token("leaked")).exits(3, "");
    lab.sh(with_token("kept")).ok();
    assert_eq!(lab.field("pairing key describe shops", "status"), "revoked");
    assert_eq!(lab.field("schedule describe unwanted", "state"), "paused");
    wait_for("the schedule", || {
        actions_since_the_restore(&lab).contains(&"schedule.fired".to_owned())
    });
    wait_for("the export", || lab.sh("grep -rq cluster.opened audit").code == 0);
}

#[test]
fn approval_that_was_withdrawn_after_the_backup_covers_nothing_once_the_cluster_is_open() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    start_collector(&mut lab);
    lab.sh(guide(&lab, "sh", 0)).ok();
    let request_grant = "grant create --run new --tool report --context local";
    let approval = lab.field(request_grant, "approval_id");
    lab.ok(format!(
        "approval decide {approval} --allow --scope timeboxed --ttl 8h --yes"
    ));
    assert_eq!(lab.field(request_grant, "state"), "active");
    lab.ok("backup save one.backup; cp r1/kek.key .");
    lab.ok(format!("approval withdraw {approval} --reason enough --yes"));
    wait_for("the export", || {
        lab.sh("grep -rq approval.withdrawn audit").code == 0
    });

    lab.lose(&[1]);
    lab.sh("cp -r audit lost").ok();
    restore(&lab, "new", "--hold --context restored --use");
    lab.sh("rm -r r1; mv new r1").ok();
    lab.start_replica(1);
    lab.retry("node ls");
    lab.ok("cluster open --audit-export lost --yes");
    assert_eq!(lab.field(request_grant, "state"), "pending");
}

#[test]
fn inventory_claims_nothing_about_the_time_that_a_restore_has_lost() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    lab.add_node("away");
    lab.ok("backup save one.backup; cp r1/kek.key .");
    let lost = lab.sh("sleep 2; date -u +%FT%T.%3NZ; sleep 2").ok();
    lab.stop("away");
    lab.lose(&[1]);
    restore(&lab, "new", "--context restored --use");
    lab.sh("rm -r r1; mv new r1").ok();
    lab.start_replica(1);
    lab.repeat("node ls", |outcome| outcome.code == 0 && !outcome.has("online"));
    let at_lost_time = lab.run(format!(
        "inventory ls --package till --at {} -o json",
        lost.trim()
    ));
    assert!(at_lost_time.has("restored from a state before"), "{at_lost_time}");
    let now = lab.run("inventory ls --package till -o json");
    assert!(now.has("packages.list") && !now.has("restored from"), "{now}");

    // An export asks for the time of a machine's last change, which can be the backup's last row.
    let rows = lab.ok("journal --last 1000 -o jsonl | grep -B 1 cluster.restored");
    let last_known: serde_json::Value = serde_json::from_str(rows.lines().next().unwrap()).unwrap();
    let time = &last_known["at"];
    let at_last_row = lab.run(format!("inventory ls --package till --at {time} -o json"));
    assert!(
        at_last_row.has("\"away\"") && !at_last_row.has("restored from"),
        "{at_last_row}"
    );
}

#[test]
fn held_recovery_admits_replicas_and_stays_held_through_a_restart() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    lab.lose(&[1]);
    lab.ok("cluster recover r1 --data-dir new --hold --context restored --use --yes");
    lab.sh("rm -r r1; mv new r1").ok();
    lab.start_replica(1);
    lab.retry("node ls");
    grow(&mut lab, 2);
    lab.kill(1);
    lab.start_replica(1);
    let as_former_admin = format!("node ls --context local --endpoint {}", lab.node_addr(2));
    lab.repeat(&as_former_admin, |outcome| outcome.has(HELD));
    lab.retry("cluster open --yes");
    lab.retry(&as_former_admin);
}

//! Files of a running replica are damaged or deleted. Its good reports must turn, and turn back after the repair.

use std::os::unix::fs::FileExt as _;

use palyra_tests::lab::{Lab, wait_for};
use serde_json::Value;

use crate::disks::page;
use crate::notify_events::Hook;

const OFTEN: &str = "timers.self_check = '200ms'";

/// Waits until the status has a warning that starts with `start`, and returns that status.
#[track_caller]
fn await_warning(lab: &Lab, start: &str) -> Value {
    lab.until("cluster status", |status| {
        let mut warnings = status["warnings"].as_array().unwrap().iter();
        warnings.any(|warning| warning.as_str().unwrap().starts_with(start))
    })
}

#[track_caller]
fn await_tolerance(lab: &Lab) {
    lab.until("cluster status", |status| status["failures_tolerated"] == 1);
}

/// Has the node `n1` store records that no background task reads, and flushes them to a table file of replica 1.
pub(crate) fn store_cold_records(lab: &mut Lab) {
    // The first and the last job share their blocks with other tables, so the tests damage the second.
    for name in ["first", "input", "last"] {
        let random = "$(head -c 30000 /dev/urandom | base64 -w0)";
        lab.sh(format!("printf '\"%s\"' {random} >{name}.json")).ok();
        lab.ok(format!("node invoke n1 echo --input @{name}.json --wait"));
    }
    lab.stop("n1");
    lab.ok(format!("--endpoint {} backup save good.backup", lab.node_addr(1)));
}

/// Waits until RocksDB has rewritten the table files of its first flush to clear their sequence numbers. If that
/// compaction met the damage, the replica would abort.
fn await_first_compaction(lab: &Lab) {
    let pending = r"LC_ALL=C grep -aLP 'largest\.seqno\x00' r1/db/*.sst 2>&1 || true";
    wait_for("the first compaction", || lab.sh(pending).ok().is_empty());
}

/// Overwrites four bytes in each table file of replica 1 that holds those records.
pub(crate) fn damage_cold_records(lab: &Lab) {
    let input = std::fs::read(lab.path().join("input.json")).unwrap();
    let text = &input[20_000..20_016];
    let mut damaged = 0;
    for name in lab.sh("ls r1/db/*.sst").ok().lines() {
        let path = lab.path().join(name);
        let bytes = std::fs::read(&path).unwrap();
        if let Some(offset) = bytes.windows(text.len()).position(|window| window == text) {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"????", offset as u64).unwrap();
            damaged += 1;
        }
    }
    assert_ne!(damaged, 0);
}

#[test]
fn damaged_leader_hands_over_and_is_replaced_as_the_status_says() {
    let mut lab = Lab::with_settings(3, OFTEN);
    lab.add_node("n1");
    store_cold_records(&mut lab);
    await_first_compaction(&lab);
    wait_for("r1 to lead", || {
        lab.run("cluster transfer-leader --to r1");
        lab.json("cluster status")["leader_id"] == 1
    });
    damage_cold_records(&lab);

    let warning = "E1515: r1 has a damaged database; stop it, then: palyra cluster replace r1";
    assert_eq!(await_warning(&lab, warning)["failures_tolerated"], 0);
    lab.until("cluster status", |status| status["leader_id"].as_u64() > Some(1));
    assert!(page(&lab, 1, "/health/ready").contains("the database is damaged"));
    assert!(page(&lab, 1, "/metrics").contains("\npalyra_self_check_failing 1"));
    lab.repeat("doctor", |outcome| outcome.has("E1515: r1"));
    lab.ok("backup save later.backup");
    lab.ok("backup verify later.backup --kek r1/kek.key");

    lab.terminate(1);
    lab.retry("cluster replace r1 --yes");
}

#[test]
fn only_replica_keeps_serving_but_writes_no_backup_of_damaged_data() {
    let mut lab = Lab::with_settings(1, OFTEN);
    lab.add_node("n1");
    store_cold_records(&mut lab);
    await_first_compaction(&lab);
    damage_cold_records(&lab);

    lab.run("backup save bad.backup").exits(7, "E1515");
    assert!(!lab.path().join("bad.backup").exists());
    assert!(lab.path().join("r1/damaged").exists());
    await_warning(
        &lab,
        "E1515: r1 has a damaged database, and the cluster cannot do without it",
    );
    assert!(page(&lab, 1, "/health/ready").contains("200 OK"));

    lab.sh("mkdir backups").ok();
    lab.ok("backup schedule --no-wait --every 1m --trial-every 0s --to \"$PWD/backups\"");
    lab.repeat("backup status", |outcome| outcome.code == 14)
        .exits(14, "damaged");
    assert!(!lab.run("doctor").has("move the directory aside"));
    assert_eq!(lab.sh("ls backups").ok(), "");
}

#[test]
fn damage_is_remembered_across_a_restart_until_everything_was_reread() {
    let mut lab = Lab::with_settings(1, "timers.self_check = '1h'");
    lab.terminate(1);
    lab.sh("touch r1/damaged").ok();
    lab.start_replica(1);
    await_warning(&lab, "E1515: r1");

    lab.terminate(1);
    lab.sh("sed -i '/self_check/s/1h/200ms/' r1/palyrad.toml").ok();
    lab.start_replica(1);
    wait_for("the marker to go", || !lab.path().join("r1/damaged").exists());
    lab.repeat("cluster status", |outcome| {
        outcome.code == 0 && !outcome.has("E1515")
    });
}

#[test]
fn replicas_without_their_database_acknowledge_nothing() {
    // No self-check runs, so only the check at each sync can notice the deletion.
    let mut lab = Lab::with_settings(3, "timers.self_check = '1h'");
    lab.sh("mv r2/db db2; mv r3/db db3; rm -r db2 db3").ok();
    let write = lab.run("pairing code --timeout 3s");
    assert_ne!(write.code, 0, "{write}");
    for id in [2, 3] {
        wait_for("the replica to exit", || lab.ended(id).is_some());
        assert!(
            lab.log(id).contains("the database was deleted"),
            "{}",
            lab.log(id)
        );
    }
}

#[test]
fn replica_that_could_not_start_again_does_not_count_until_it_is_repaired() {
    let lab = Lab::with_settings(3, OFTEN);
    lab.sh("cp r2/palyrad.toml saved.toml; cp r2/kek.key service.key")
        .ok();
    let use_command = r#"printf '\n[kek]\ncommand = ["sh", "-c", "cat ../reply | cat"]\n' >>r2/palyrad.toml"#;
    let root = format!("r2/{}", palyra_pki::layout::ROOT_CERT);
    let cases = [
        (
            "rm r2/kek.key",
            "E1516: r2",
            "palyra vault kek export --out r2/kek.key",
        ),
        (
            "echo '[tim' >>r2/palyrad.toml",
            "E1517: r2",
            "cp saved.toml r2/palyrad.toml",
        ),
        (
            &format!("mv {root} root"),
            "E1517: r2",
            &format!("mv root {root}"),
        ),
        (
            "mkdir -p r2/tls/keys; echo damaged >r2/tls/keys/0a.sealed",
            "E1517: r2",
            "rm r2/tls/keys/0a.sealed",
        ),
        (use_command, "E1516: r2", "cp service.key reply"),
    ];
    for (mishap, warning, repair) in cases {
        lab.sh(mishap).ok();
        assert_eq!(await_warning(&lab, warning)["failures_tolerated"], 0, "{mishap}");
        assert_ne!(
            lab.sh("palyrad config check --config r2/palyrad.toml").code,
            0,
            "{mishap}"
        );
        lab.repeat("cluster upgrade status", |outcome| {
            outcome.has("r2 could not start again")
        });
        if warning.starts_with("E1516") {
            lab.repeat("vault status", |outcome| outcome.has("r2 missing"));
        }
        lab.sh(repair).ok();
        await_tolerance(&lab);
    }
}

#[test]
fn loss_of_the_next_key_during_a_rekey_is_reported_and_notified() {
    let lab = Lab::with_settings(1, OFTEN);
    lab.await_feature_level();
    let hook = Hook::start();
    hook.subscribe(&lab, "ops", "--on cluster.degraded");
    lab.ok("vault rekey begin");
    lab.repeat("vault status", |outcome| outcome.has("r1 stored"));

    let next = format!("r1/{}", palyra_pki::layout::KEK_NEXT);
    lab.sh(format!("rm {next}")).ok();
    lab.repeat("vault status", |outcome| outcome.has("r1 missing"));
    hook.expect("cluster.degraded", "E1516: r1");

    lab.ok(format!("vault kek export --next --out {next}"));
    hook.expect("cluster.repaired", "replica r1");
}

//! Continuous backup: confirmed endings survive the loss of all replicas, and nothing else is called confirmed.

use palyra_tests::lab::{Lab, wait_for};

use super::{as_replica, take_over, write};

const RESTORE: &str = "backup restore store --log store --kek kek.key";

/// Turns on the archive in the directory `store`, with the guide's commands.
pub(super) fn archive(lab: &Lab) {
    lab.await_feature_level();
    let guide = std::fs::read_to_string("../docs/guides/continuous-backup.md").unwrap();
    let commands = guide.split("```").nth(1).unwrap().trim_start_matches("sh");
    let commands = commands.replace("s3://backups/fleet", "$PWD/store");
    lab.sh(format!("set -e; mkdir -p store {commands}"))
        .exits(0, "archived up to index");
}

/// Makes a confirmed ending, which therefore ends a segment. Returns its log index.
fn add_and_remove(lab: &Lab, name: &str) -> u64 {
    write(lab, name);
    let removed = lab.json(format!("operator remove {name} --yes"));
    assert_eq!(removed["archived"], true);
    removed["index"].as_u64().unwrap()
}

/// Changes some bytes near the end of a file, and keeps its size.
fn overwrite(lab: &Lab, file: &str) {
    lab.sh(format!(
        "f=$(ls {file}); printf damaged | dd of=$f bs=1 seek=$(($(wc -c <$f) - 100)) conv=notrunc"
    ))
    .ok();
}

/// Confirms an ending, and checks that a restore from the store has it.
#[track_caller]
fn confirm_and_restore(lab: &Lab, name: &str) {
    let index = add_and_remove(lab, name);
    assert!(lab.json(format!("{RESTORE} --dry-run"))["last_index"].as_u64() >= Some(index));
}

#[test]
fn confirmed_endings_and_blobs_survive_the_loss_of_all_replicas() {
    let mut lab = Lab::new(3);
    lab.add_node("honest");
    lab.add_node("stolen");
    lab.ok("operator add eve --role admin --out eve.json; palyra context add eve --credential eve.json");
    lab.ok("context use local");
    archive(&lab);
    lab.sh("seq 99999 >file; echo canary >>file; palyra blob put file")
        .ok();
    lab.until("backup status", |status| status["archive"]["blobs_copied"] == 1);
    lab.ok("cluster transfer-leader");
    lab.stop("stolen");
    lab.ok("device revoke stolen --reason canary");
    assert_eq!(lab.json("operator remove eve --yes")["archived"], true);
    lab.lose(&[1, 2, 3]);
    lab.sh("! grep -r canary store").ok();

    let restored = lab.json(format!("{RESTORE} --data-dir new {}", as_replica(&lab, 1)));
    assert!(restored["held"].is_null(), "{restored}");
    assert_eq!(restored["restored_blobs"], 1);
    take_over(&mut lab);
    lab.await_job_on("honest");
    assert_eq!(lab.field("device get stolen", "status"), "revoked");
    lab.run("node ls --context eve").exits(3, "");
    lab.ok("blob get $(sha256sum file | cut -c -64) --out copy && cmp file copy");
    lab.repeat("backup status", |status| {
        status.has("on the disk of the only voter")
    });
    lab.run("backup restore $(ls store/*.backup | head -n 1) --log store --kek kek.key --dry-run")
        .exits(12, "a later cluster");
    lab.run(format!("{RESTORE} --dry-run"))
        .exits(7, "several clusters");
}

#[test]
fn gap_damage_or_a_time_stops_the_replay_and_holds_the_cluster() {
    let mut lab = Lab::new(2);
    archive(&lab);
    write(&lab, "eve");
    add_and_remove(&lab, "first");
    lab.sh("date -u +%FT%T.%3NZ >time").ok();
    lab.ok("operator remove eve --yes");
    add_and_remove(&lab, "last");
    lab.lose(&[1, 2]);
    let dry_run = || lab.run(format!("{RESTORE} --dry-run"));
    dry_run().exits(0, "state hashes match");
    lab.sh("cp -r store whole; mkdir empty; ls store/*.log | tail -n 2 | head -n 1 >middle")
        .ok();
    lab.run("backup verify $(cat middle)")
        .exits(2, "is a segment of the log");
    lab.sh("truncate -s -1 $(cat middle)").ok();
    dry_run().exits(12, "are lost, because*is damaged");
    lab.sh("rm $(cat middle)").ok();
    dry_run().exits(12, "no segment has entry");
    dry_run().exits(12, "held*only restored is admitted");
    lab.sh("rm -r store; mv whole store").ok();
    lab.run("backup restore $(ls store/*.backup) --kek kek.key --dry-run")
        .exits(0, "restore with --log");
    lab.run("backup restore store --log empty --kek kek.key --dry-run")
        .exits(7, "no log archive");
    lab.run(format!("{RESTORE} --until 2d --dry-run"))
        .exits(7, "no backup from before");

    let flags = format!("--data-dir new {} --context restored --use", as_replica(&lab, 1));
    assert_eq!(
        lab.json(format!("{RESTORE} --until $(cat time) {flags}"))["held"],
        true
    );
    lab.sh("rm -r r1; mv new r1").ok();
    lab.start_replica(1);
    lab.retry("node ls");
    write(&lab, "meanwhile");
    lab.run("operator remove meanwhile --yes")
        .exits(12, "E1404*held cluster archives nothing");
    // The only voter has the store on its own disk, so the opening cannot be confirmed.
    let opened = lab.ok("cluster open --audit-export r1/later-audit --yes 2>error || true; grep E1404 error");
    assert!(
        opened
            .lines()
            .any(|line| line.contains("operator eve") && line.ends_with(": removed")),
        "{opened}"
    );
    assert!(!opened.contains("operator first"), "{opened}");
}

#[test]
fn recovery_from_an_outdated_copy_is_held_if_the_archive_has_a_gap() {
    let mut lab = Lab::new(2);
    archive(&lab);
    lab.kill(2);
    lab.sh("cp -a r2 copy").ok();
    lab.start_replica(2);
    lab.retry("backup status");
    add_and_remove(&lab, "first");
    add_and_remove(&lab, "last");
    lab.lose(&[1, 2]);
    lab.sh("rm $(ls store/*.log | tail -n 2 | head -n 1)").ok();
    lab.run("cluster recover copy --data-dir new --context restored --yes")
        .exits(12, "held*only restored is admitted");
}

#[test]
fn failing_store_confirms_nothing_and_an_emptied_one_is_filled_again() {
    let mut lab = Lab::new(2);
    archive(&lab);
    write(&lab, "eve");
    lab.sh("mv store away").ok();
    lab.run("operator remove eve --yes")
        .exits(12, "E1404*in effect*not archived");
    write(&lab, "meanwhile");
    lab.run("backup status").exits(14, "not being archived");
    lab.run("cluster status").exits(0, "E1405");
    let leader = lab.json("cluster status")["leader_id"].as_u64().unwrap();
    let metrics = format!("curl -s http://127.0.0.1:{}/metrics", lab.port(leader, 5));
    lab.sh(metrics).exits(0, "palyra_backup_archive_failing 1");

    lab.sh("mkdir store").ok();
    lab.retry("backup status");
    add_and_remove(&lab, "first");
    // The next confirmation notices the loss, and writes these entries again.
    lab.sh("rm store/*.log").ok();
    let index = add_and_remove(&lab, "second");
    lab.lose(&[1, 2]);
    assert!(lab.json(format!("{RESTORE} --dry-run"))["last_index"].as_u64() >= Some(index));
}

#[test]
fn directory_that_one_replica_does_not_share_confirms_nothing() {
    let mut lab = Lab::new(3);
    archive(&lab);
    // The path leads to another directory in each process.
    for id in 1..=3 {
        lab.kill(id);
        let dir = if id == 3 { "other" } else { "common" };
        lab.sh(format!("mkdir -p {dir}/store")).ok();
        lab.serve(
            &format!("replica-{id}"),
            format!("env -C {dir} palyrad run --config $PWD/r{id}/palyrad.toml"),
        );
    }
    lab.retry("node ls");
    lab.ok("backup schedule --to /proc/self/cwd/store --log --no-wait || true");
    lab.repeat("backup status", |status| status.has("does not share"));
    write(&lab, "eve");
    lab.run("operator remove eve --yes")
        .exits(12, "E1404*do not share");
}

#[test]
fn replay_spans_a_new_feature_level_a_rekey_and_a_root_rotation_and_needs_both_keys() {
    let mut lab = Lab::with_settings(2, "[upgrade]\npin_feature_level = 6");
    lab.sh("mkdir store; palyra backup schedule --to $PWD/store").ok();
    lab.sh("cp store/*.backup first.backup").ok();
    assert_eq!(lab.json("backup inspect first.backup")["feature_level"], 6);
    lab.sh("sed -i /pin_feature_level/d r?/palyrad.toml").ok();
    for id in 1..=2 {
        lab.kill(id);
        lab.start_replica(id);
    }
    lab.until("cluster status", |status| status["feature_level"] != 6);
    archive(&lab);
    write(&lab, "eve");
    lab.ok("vault rekey begin");
    lab.retry("vault rekey advance");
    lab.run("operator remove eve --yes")
        .exits(12, "E1404*exported last");
    lab.ok("vault kek export --out second.key");
    lab.ok("ca rotate root begin");
    lab.retry("ca status && palyra ca rotate root advance --from distribute");
    lab.retry("operator renew && palyra ca rotate root advance --from issue");
    let index = add_and_remove(&lab, "last");
    lab.lose(&[1, 2]);
    let restore = "backup restore first.backup --log store --dry-run --kek kek.key";
    lab.run(restore).exits(12, "sealed under the key");
    assert!(lab.json(format!("{restore} --kek second.key"))["last_index"].as_u64() >= Some(index));
}

#[test]
fn trial_finds_a_damaged_segment_and_a_restore_sees_that_the_archive_was_turned_off() {
    let lab = Lab::new(2);
    archive(&lab);
    // A routine survey may find the damage first, and repair it.
    let mut names = (0..).map(|number| format!("eve{number}"));
    wait_for("a failed trial", || {
        add_and_remove(&lab, &names.next().unwrap());
        lab.sh("ls store/*.log | tail -n 1 >middle").ok();
        add_and_remove(&lab, &names.next().unwrap());
        lab.sh("touch -r $(cat middle) time").ok();
        overwrite(&lab, "$(cat middle)");
        lab.sh("touch -r time $(cat middle)").ok();
        lab.run("backup schedule --to $PWD/store --log --blobs")
            .has("trial replay*is damaged")
    });
    lab.ok("backup schedule --off");
    wait_for("the last segment", || {
        lab.run(format!("{RESTORE} --dry-run"))
            .has("did not archive its log after that")
    });
}

#[test]
fn damage_in_the_store_is_repaired_before_the_next_ending_is_confirmed() {
    let lab = Lab::new(2);
    archive(&lab);
    for number in 0..8 {
        add_and_remove(&lab, &format!("eve{number}"));
    }
    overwrite(&lab, "$(ls store/*.log | tail -n 3 | head -n 1)");
    confirm_and_restore(&lab, "same-leader");

    overwrite(&lab, "$(ls store/*.log | tail -n 7 | head -n 1)");
    lab.ok("cluster transfer-leader");
    confirm_and_restore(&lab, "new-leader");

    lab.sh("f=$(ls store/*.log | tail -n 1); rm $f; mkdir $f").ok();
    let index = add_and_remove(&lab, "unreadable");
    lab.sh("find store -mindepth 1 -type d -delete").ok();
    assert!(lab.json(format!("{RESTORE} --dry-run"))["last_index"].as_u64() >= Some(index));

    lab.ok("backup save manual.backup");
    overwrite(&lab, "store/*.backup");
    lab.ok("cluster transfer-leader");
    write(&lab, "last");
    let removed = lab.run("operator remove last --yes");
    // On a slow machine, the new backup takes longer than the command waits.
    if removed.has("E1404") {
        lab.retry("backup status");
    }
    lab.ok(format!("{RESTORE} --dry-run"));
}

#[test]
fn damaged_copy_of_a_blob_is_replaced_and_an_unreadable_one_does_not_count() {
    let lab = Lab::new(2);
    archive(&lab);
    let put = |count: u64| lab.sh(format!("seq {count}000 >file; palyra blob put file")).ok();
    put(1);
    lab.repeat("backup status", |status| status.has("1 of 1 copied"));
    lab.sh("ls store/palyra-blob-* >first").ok();
    overwrite(&lab, "$(cat first)");
    put(2);
    lab.repeat("backup status", |status| status.has("2 of 2 copied"));
    add_and_remove(&lab, "eve");
    assert_eq!(lab.json(format!("{RESTORE} --dry-run"))["restored_blobs"], 2);

    lab.sh("rm $(cat first); mkdir $(cat first)").ok();
    put(3);
    lab.repeat("backup status", |status| status.has("blobs are not copied"))
        .exits(14, "2 of 3 copied");
}

#[test]
fn restore_from_an_outdated_mirror_is_held() {
    let lab = Lab::new(2);
    archive(&lab);
    add_and_remove(&lab, "first");
    lab.sh("mkdir mirror; cp store/palyra-* mirror").ok();
    add_and_remove(&lab, "second");
    lab.ok("backup schedule --to $PWD/store --log");
    lab.run("backup restore store --log mirror --kek kek.key --dry-run")
        .exits(12, "before the restored state");
}

#[test]
fn repeating_an_unconfirmed_ending_does_not_confirm_it() {
    let mut lab = Lab::new(2);
    lab.add_node("node");
    write(&lab, "ann");
    lab.await_feature_level();
    lab.sh("mkdir store; palyra backup schedule --to $PWD/store --log")
        .ok();
    lab.sh(r#"echo 'projects.shop.members = ["ann"]' >a.toml"#).ok();
    let commands = [
        "apply -f a.toml",
        "egress policy set -f - --yes <<<'max_connections = 7'",
        "team assign north node --yes",
        "operator renew",
        "device rotate node --reason leak --wait",
        "cluster open",
    ];
    for command in commands.iter().flat_map(|command| [command; 2]) {
        lab.run(command).exits(12, "E1404");
    }
    lab.ok("vault kek export --out kek.key");
    for command in commands {
        lab.ok(command);
    }
}

#[test]
fn export_from_a_damaged_archive_keeps_the_cluster_held() {
    let mut lab = Lab::new(2);
    archive(&lab);
    lab.sh("date -u +%FT%T.%3NZ >time").ok();
    add_and_remove(&lab, "first");
    add_and_remove(&lab, "second");
    lab.lose(&[1, 2]);
    overwrite(&lab, "$(ls store/*.log | tail -n 1)");
    let flags = format!("--data-dir new {} --context restored --use", as_replica(&lab, 1));
    lab.run(format!("{RESTORE} --until $(cat time) {flags}"))
        .exits(12, "after that time");
    lab.sh("rm -r r1; mv new r1").ok();
    lab.start_replica(1);
    lab.retry("node ls");
    lab.run("cluster open --audit-export r1/later-audit --yes")
        .exits(12, "problem*may lack revocations");
}

#[test]
fn backup_of_a_copy_is_incomplete_once_the_original_has_gone_on() {
    let mut lab = Lab::new(2);
    archive(&lab);
    add_and_remove(&lab, "first");
    lab.lose(&[1, 2]);
    lab.ok(format!("{RESTORE} --data-dir copy {}", as_replica(&lab, 3)));
    lab.serve("copy", "palyrad run --config copy/palyrad.toml");
    let restore = "backup restore $(ls store/*.backup | tail -n 1) --log store --kek kek.key --dry-run";
    lab.repeat_line("ls store/*.log | cut -d - -f 2 | uniq | wc -l", |clusters| {
        clusters.has("2")
    });
    lab.retry(restore);
    lab.stop("copy");

    for id in 1..=2 {
        lab.serve(
            &format!("replica-{id}"),
            format!("palyrad run --config r{id}/palyrad.toml"),
        );
    }
    lab.retry("node ls");
    add_and_remove(&lab, "second");
    lab.run(restore).exits(12, "ran beside this one");
}

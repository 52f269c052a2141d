//! Backups and disaster recovery: restores, lost majorities, full disks, and the rollback of an upgrade.

mod archive;
pub(crate) mod backups;
mod hold;
pub(crate) mod majority;
mod zones;

use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::node::identity;
use palyra_tests::released::V0_1;
use palyra_tests::skip;
use serde_json::Value;

/// Adds an operator. This write is easy to look for after a recovery.
fn write(lab: &Lab, name: &str) {
    lab.ok(format!("operator add {name} --role viewer --out {name}.json"));
}

/// Waits until there are `voters` voters, and all have the same state hash.
fn settle(lab: &Lab, voters: usize) {
    lab.until("cluster status", |status| {
        let replicas = status["replicas"].as_array().unwrap();
        let agrees = |one: &Value| one["state_hash"] != "" && one["state_hash"] == replicas[0]["state_hash"];
        status["voters"] == voters && replicas.len() == voters && replicas.iter().all(agrees)
    });
}

/// Returns the flags that give a new replica the name and the ports of replica `id`.
fn as_replica(lab: &Lab, id: u64) -> String {
    format!("--name r{id} --base-port {}", lab.port(id, 0))
}

/// Joins new replicas to the single running one, until there are `voters`.
fn grow(lab: &mut Lab, voters: u64) {
    for id in 2..=voters {
        let token = lab.field(format!("cluster join-token --name r{id}"), "token");
        let flags = format!("--token-file - --data-dir r{id} {}", as_replica(lab, id));
        lab.sh(format!("palyrad join {flags} <<<{token}")).ok();
        lab.start_replica(id);
    }
    settle(lab, lab.running().len());
}

/// Starts the directory `new` as the only replica. The first admin's old credential must still work.
fn take_over(lab: &mut Lab) {
    lab.sh("rm -rf r1 r2 r3; mv new r1").ok();
    lab.start_replica(1);
    lab.retry("node ls");
    let all = [1, 2, 3].map(|id| lab.node_addr(id)).join(",");
    lab.ok(format!("context add local --endpoints {all}"));
    lab.ok("journal verify");
}

/// Restores `one.backup` into `dir`, with the address of replica 1.
fn restore(lab: &Lab, dir: &str, flags: &str) -> Value {
    let flags = format!("--data-dir {dir} {} {flags}", as_replica(lab, 1));
    lab.json(format!("backup restore one.backup --kek kek.key {flags}"))
}

#[test]
fn backup_restores_into_new_cluster_and_nodes_reconnect() {
    let mut lab = Lab::new(3);
    lab.add_node("node");
    lab.pair("over-grpc", "node run --transport grpc");
    lab.await_job_on("over-grpc");
    lab.add_node("revoked");
    lab.ok("device revoke revoked --reason stolen");
    lab.ok("secret set api --host api.test --header 'Authorization: Bearer {}' --tool shell <<<canary");
    lab.ok("backup save one.backup");
    lab.sh("grep -c over-grpc one.backup").exits(1, "0");
    // The key comes back from storage with a byte order mark and CRLF line ends.
    let key = std::fs::read_to_string(lab.path().join("r1/kek.key")).unwrap();
    let key = format!("\u{feff}{}", key.replace('\n', "\r\n"));
    std::fs::write(lab.path().join("kek.key"), key).unwrap();
    let verified = lab.json("backup verify one.backup --kek kek.key");
    assert_eq!(verified["trusted_root"], true);
    assert!(lab.json("backup status")["tried_at"].is_string());
    bad_input_is_rejected(&lab);

    lab.ok("device rotate node --wait");
    lab.ok("device rotate over-grpc --wait");
    lab.ok("operator renew");
    lab.add_node("late");
    let former = lab.field("cluster status", "cluster_id");
    settle(&lab, 3);
    lab.lose(&[1, 2, 3]);
    lab.sh("mv r3 former").ok();
    lab.ok("backup restore one.backup --kek kek.key --dry-run");
    restore(&lab, "new", "");
    take_over(&mut lab);
    assert_ne!(lab.field("cluster status", "cluster_id"), former);
    lab.await_job_on("node");
    lab.await_job_on("over-grpc");
    // This node was paired after the backup.
    wait_for("E0303", || lab.output_of("late").contains("E0303"));
    assert_eq!(lab.field("device get revoked", "status"), "revoked");
    lab.ok("secret get api");
    lab.run("backup status -o json").exits(0, "location*/one.backup");
    former_replica_stays_out(&mut lab, &former);
    grow(&mut lab, 3);
}

fn bad_input_is_rejected(lab: &Lab) {
    let files = r"head -c -100 one.backup >short.backup
        { cat short.backup; echo -n changed; tail -c 93 one.backup; } >changed.backup
        printf 'palyra key encryption key, form 1\n%064d\n' 1 >other.key";
    lab.sh(files).ok();
    let backup = |arguments: &str| lab.run(format!("backup {arguments}"));
    backup("inspect short.backup").exits(14, "E9124*cut off");
    backup("verify changed.backup").exits(14, "E9124*signature");
    backup("inspect kek.key").exits(14, "E9124*Palyra backup");
    backup("save kek.key").exits(11, "E9010*backup");
    backup("restore changed.backup --kek kek.key --data-dir new").exits(14, "E9124");
    backup("restore one.backup --kek other.key --data-dir new").exits(3, "E9102");
    backup("restore one.backup --kek kek.key --data-dir new --name 'R 1'").exits(2, "E9101*replica.name");
    backup("restore one.backup --kek kek.key --data-dir r1").exits(11, "E9010*replica");
    assert!(!lab.path().join("new").exists());
}

/// The directory `former` belongs to a replica of the old cluster, whose id is `cluster_id`.
fn former_replica_stays_out(lab: &mut Lab, cluster_id: &str) {
    let token = lab.field("cluster join-token --name r3", "token");
    let join = format!("palyrad join --token-file - --data-dir former --name r3 <<<{token}");
    lab.sh(join).exits(7, &format!("E9105*{cluster_id}"));
    lab.serve("former", "palyrad run --config former/palyrad.toml");
    write(lab, "after-the-restore");
    let status = format!("cluster status --endpoint {}", lab.node_addr(3));
    assert_eq!(lab.field(status, "cluster_id"), cluster_id);
    for name in ["former", "late", "over-grpc"] {
        lab.stop(name);
    }
    lab.run("cluster recover former r1").exits(7, "E9110");
}

/// Certificates issued after the backup are accepted, unless they are revoked or come from a discarded restore.
#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn restored_cluster_accepts_later_certificates_and_rotates_its_root() {
    let mut lab = Lab::new(3);
    lab.add_node("node");
    for name in ["anna", "ben", "carl"] {
        lab.add_viewer(name);
    }
    lab.ok("context use local");
    lab.ok("backup save one.backup; cp r1/kek.key .");
    lab.ok("operator renew --context anna");
    let stolen = lab.field("operator renew --context carl", "fingerprint");
    lab.lose(&[1, 2, 3]);
    restore(&lab, "chosen", "--context chosen");
    restore(&lab, "new", "--context discarded");
    take_over(&mut lab);
    lab.ok("operator renew --context ben");
    lab.await_job_on("node");
    lab.ok("device rotate node --wait");

    lab.kill(1);
    lab.sh("mv chosen new").ok();
    take_over(&mut lab);
    lab.ok(format!("operator revoke-certificate {stolen}"));
    lab.ok("node ls --context ben");
    lab.await_job_on("node");
    lab.ok("device rotate node --wait");
    lab.ok("backup save one.backup");

    lab.kill(1);
    let notes = restore(&lab, "new", "")["notes"].to_string();
    assert!(notes.contains("for 30 days"), "{notes}");
    take_over(&mut lab);
    lab.run("node ls --context discarded").exits(3, "E0303");
    lab.run("node ls --context carl").exits(3, "E0303");
    lab.ok("node ls --context chosen");
    lab.ok("ca rotate root begin");
    for name in ["local", "anna", "ben"] {
        lab.ok(format!("ca status --context {name}"));
    }
    lab.ok("operator renew --context ben");
    lab.retry("ca rotate root advance --from distribute");
    lab.retry("ca rotate root advance --from issue --force --reason 'some never come'");
    lab.retry("node ls --context anna");
    lab.retry("node ls --context ben");
}

/// The node got its certificate after the backup, and the outage lasts longer than that certificate.
#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn node_with_expired_certificate_recovers_after_restore() {
    let mut lab = Lab::new(3);
    lab.add_node("sleeper");
    lab.ok("backup save one.backup; cp r1/kek.key .");
    for id in 1..=3 {
        lab.terminate(id);
        let section = "[certificates]\nshort_lives = true\nnode_validity = \"15s\"";
        lab.sh(format!("echo '{section}' >>r{id}/palyrad.toml")).ok();
        lab.start_replica(id);
    }
    lab.await_job_on("sleeper");
    lab.ok("device rotate sleeper --wait");
    lab.lose(&[1, 2, 3]);
    wait_for("the certificate to expire", || {
        let chain = identity(&lab.path().join("sleeper")).1.chain().unwrap();
        let leaf = palyra_pki::PeerIdentity::from_der(&chain[0]).unwrap();
        leaf.not_after_ms + 1_000 < palyra_client::wall_ms()
    });
    restore(&lab, "new", "");
    take_over(&mut lab);
    lab.await_job_on("sleeper");
    let journal = lab.run("journal tail --last 100");
    journal.exits(0, "identity.device_recovered");
}

/// Only copies from before the upgrade allow a rollback. A recovery or a restore warns that it does not.
#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn upgrade_is_rolled_back_from_directory_copies() {
    let first = match V0_1.programs() {
        Ok(dir) => dir,
        Err(reason) => return skip(&reason),
    };
    let mut lab = Lab::new(1);
    lab.kill(1);
    lab.sh("rm -r r1 operator; mkdir copies").ok();
    lab.use_programs(Some(&first));
    let flags = as_replica(&lab, 1);
    lab.ok(format!("cluster init --data-dir r1 --context local {flags}"));
    lab.start_replica(1);
    grow(&mut lab, 3);
    let all = [1, 2, 3].map(|id| lab.node_addr(id)).join(",");
    lab.ok(format!("context add local --endpoints {all}"));
    (1..=3).for_each(|id| lab.terminate(id));
    lab.sh("cp -a r1 r2 r3 copies/").ok();
    (1..=3).for_each(|id| lab.start_replica(id));

    lab.use_programs(None);
    for id in 1..=3 {
        lab.terminate(id);
        lab.start_replica(id);
        lab.retry("node ls");
        if id == 1 {
            let save = format!("backup save during.backup --endpoint {}", lab.node_addr(1));
            lab.run(save).exits(0, "copy kek.key from");
        }
    }
    lab.await_feature_level();
    write(&lab, "upgraded");

    lab.lose(&[1, 2, 3]);
    lab.sh("rm -r r1 r2 r3; cp -a copies/. .").ok();
    let warning = "feature level*not 3*#going-back";
    lab.run("cluster recover copies/r1").exits(0, warning);
    let dry_run = lab.run("backup restore during.backup --kek r1/kek.key --dry-run");
    dry_run.exits(0, warning);
    lab.use_programs(Some(&first));
    (1..=3).for_each(|id| lab.start_replica(id));
    lab.retry("node ls");
    lab.ok("journal verify");
    write(&lab, "back");
}

//! Zones, standbys, spares and drills.

use palyra_tests::lab::{Lab, wait_for};
use serde_json::Value;

use super::archive::archive;
use super::{as_replica, write};

fn replica(status: &Value, id: u64) -> &Value {
    let mut replicas = status["replicas"].as_array().unwrap().iter();
    replicas
        .find(|replica| replica["id"] == id)
        .unwrap_or(&Value::Null)
}

/// Joins a standby or a spare, and waits until it has the state.
fn join(lab: &mut Lab, id: u64, settings: &str) {
    let token = lab.field(format!("cluster join-token --name r{id} {settings}"), "token");
    let flags = format!("--token-file - --data-dir r{id} {}", as_replica(lab, id));
    lab.sh(format!("palyrad join {flags} <<<{token}")).ok();
    lab.start_replica(id);
    lab.until("cluster status", |status| {
        replica(status, id)["feature_level"].as_u64() >= Some(7) && replica(status, id)["lag"] == 0
    });
}

/// Three voters in the zones of the guide.
fn three_zones(settings: &str) -> Lab {
    let lab = Lab::with_settings(3, settings);
    lab.await_feature_level();
    let guide = std::fs::read_to_string("../docs/guides/zones.md").unwrap();
    let commands = guide.split("```").nth(1).unwrap().trim_start_matches("sh");
    lab.sh(format!("set -e {commands}")).ok();
    lab.repeat("cluster status", |status| {
        status.has("without zone a (r1), writes continue with 2 of 3")
    });
    lab
}

#[test]
fn spare_of_the_same_zone_replaces_a_dead_voter_which_returns_as_a_spare() {
    let mut lab = three_zones("timers.replace_after = '8s'");
    join(&mut lab, 4, "--kind spare --az a");
    join(&mut lab, 5, "--kind SPARE --az C");
    lab.run("cluster set r2 --kind standby").exits(7, "E1031");
    lab.kill(3);
    lab.repeat("doctor", |doctor| {
        doctor.has("warning*zones*without zone a (r1, r4), writes stop")
    });
    lab.until("cluster status", |status| {
        assert!(status["voters"].as_u64() >= Some(3), "{status}");
        replica(status, 5)["status"] == "voter" && replica(status, 3)["status"] == "learner"
    });
    lab.run("cluster status").exits(0, "E1523: the spare r3");
    lab.start_replica(3);
    lab.until("cluster status", |status| {
        replica(status, 3)["role"] == "learner" && status["voters"] == 3
    });
    lab.repeat(
        format!("node ls --timeout 1s --endpoint {}", lab.node_addr(3)),
        |refusal| refusal.has("E1009"),
    );

    lab.ok("cluster set r1 --prefer-leader=false; palyra cluster set r5 --prefer-leader");
    lab.until("cluster status", |status| status["leader_id"] == 5);
    lab.ok("cluster set r3 --kind voter");
    lab.retry("cluster set r5 --kind standby");
    lab.until("cluster status", |status| {
        replica(status, 5)["status"] == "learner" && status["voters"] == 3
    });
}

#[test]
fn standby_takes_over_with_the_archived_revocation_and_nodes_follow() {
    let mut lab = Lab::new(2);
    archive(&lab);
    write(&lab, "eve");
    lab.ok("operator remove eve --yes; mkdir mirror; cp store/palyra-* mirror");
    lab.ok("cluster set r1 --az main; palyra cluster set r2 --az main");
    lab.add_node("honest");
    lab.add_node("stolen");
    lab.stop("stolen");
    join(&mut lab, 3, "--kind standby --az far");
    lab.repeat("cluster status", |status| {
        status.has("r3 is a standby, and 1 node does not know it")
    });
    lab.run("cluster status")
        .exits(0, "without zone main (r1, r2), writes stop*recovered from r3");
    // The node stores the address when it has the answer to its heartbeat.
    lab.repeat_line(format!("grep -rq {} honest", lab.node_addr(3)), |found| {
        found.code == 0
    });
    lab.kill(3);
    lab.run("cluster status").exits(0, "no healthy copy remains");
    let revoked = lab.json("device revoke stolen --reason theft");
    assert!(!revoked.to_string().contains("r3"), "{revoked}");
    lab.lose(&[1, 2]);

    lab.sh("cp -r r3 copy; mv store away").ok();
    lab.run("cluster recover copy --data-dir held --yes")
        .exits(12, "could not be read");
    lab.sh("mv away store").ok();
    lab.sh("cp -r r3 second-copy").ok();
    lab.run("cluster recover second-copy --data-dir stale --log mirror --yes")
        .exits(12, "before the restored state");
    assert!(lab.json("cluster recover r3 --data-dir new --yes")["held"].is_null());
    lab.sh("rm -r r3; mv new r3").ok();
    lab.start_replica(3);
    lab.await_job_on("honest");
    assert_eq!(lab.field("device get stolen", "status"), "revoked");
    lab.run("cluster status").exits(0, "without zone far (r3)");
}

#[test]
fn standby_without_an_archive_takes_over_held_and_with_its_blobs() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    lab.sh("seq 9999 >file; palyra blob put file").ok();
    join(&mut lab, 2, "--kind standby");
    lab.repeat_line("cmp file r2/blobs/$(sha256sum file | cut -c -64)", |same| {
        same.code == 0
    });
    lab.ok("vault rekey begin");
    lab.retry("vault rekey advance");
    lab.kill(1);
    let promotion = format!(
        "cluster set r2 --kind voter --timeout 3s --endpoint {}",
        lab.node_addr(2)
    );
    lab.repeat(promotion, |refusal| refusal.has("palyra cluster recover"));
    lab.kill(2);
    lab.run("cluster recover r2")
        .exits(0, "last revocations may be lost");
    let recovered = lab.json("cluster recover r2 --data-dir new --yes");
    assert_eq!(recovered["held"], true);
    assert_eq!(recovered["restored_blobs"], 1);
}

#[test]
fn drill_cuts_off_the_leaders_zone_and_ends_by_itself() {
    let mut lab = three_zones("");
    lab.add_node("node");
    lab.add_viewer("vic");
    lab.ok("context use local");
    lab.run("cluster drill --az a --context vic").exits(3, "admin");
    lab.run("cluster drill --az a --replica r2").exits(7, "E0120");
    lab.run("cluster drill --az a --for 1h").exits(2, "5s to 10m");
    let status = lab.json("cluster status");
    let id = (1..=3).find(|id| replica(&status, *id)["sessions"] == 1).unwrap();
    lab.run(format!("cluster transfer-leader --to r{id}"));
    let term = lab.json("cluster status")["term"].as_u64();

    let zone = &replica(&status, id)["availability_zone"];
    let report = lab.json(format!("cluster drill --az {zone} --for 15s"));
    assert_eq!(report["nodes_moved"], 1);
    assert_eq!(report["lost_writes"], 0);
    assert!(lab.json("cluster status")["term"].as_u64() > term);
    lab.run("journal tail --last 20")
        .exits(0, "cluster.drill_finished");

    lab.spawn("drill", "palyra cluster drill --replica r3 --for 10m");
    lab.until("cluster status", |status| {
        replica(status, 3)["reachable"] == false
    });
    lab.stop("drill");
    lab.run("cluster status").exits(0, "E1524");
    lab.run("cluster drill --replica r2").exits(7, "E0120");
    lab.lose(&[3, 2]);
    lab.start_replica(3);
    lab.retry("node ls");
    write(&lab, "after-the-restart");
}

#[test]
fn drill_reports_writes_that_stop_and_a_cut_that_ends_early() {
    let mut lab = three_zones("");
    for (restarts, problem) in [
        (true, "back before the deadline"),
        (false, "writes stopped until"),
    ] {
        let name = format!("drill-{restarts}");
        lab.spawn(&name, "palyra cluster drill --replica r3 --for 30s");
        lab.until("cluster status", |status| {
            replica(status, 3)["reachable"] == false
        });
        // The drill's own writes show that it has had time to see the cut.
        let index = |status: &Value| replica(status, 1)["applied_index"].as_u64().unwrap_or(0);
        let at_cut = index(&lab.json("cluster status"));
        lab.until("cluster status", |status| index(status) > at_cut + 20);
        lab.kill(if restarts { 3 } else { 2 });
        if restarts {
            lab.start_replica(3);
        }
        wait_for("the report", || lab.exit_code(&name).is_some());
        assert_eq!(lab.exit_code(&name), Some(14));
        assert!(lab.output_of(&name).contains(problem), "{}", lab.output_of(&name));
    }
}

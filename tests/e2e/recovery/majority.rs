//! `palyra cluster recover` after each way of losing the majority. Each scenario runs on the cluster that the previous
//! one recovered.

use palyra_tests::lab::Lab;
use serde_json::{Value, json};

use super::{as_replica, grow, settle, take_over, write};

/// Recovers from the directories `dirs`, checks that the first is fenced, and returns the report of the dry run.
fn recover(lab: &mut Lab, dirs: &str) -> Value {
    let report = lab.json(format!("cluster recover {dirs}"));
    let flags = as_replica(lab, 1);
    lab.ok(format!("cluster recover {dirs} --data-dir new {flags} --yes"));
    let first = dirs.split(' ').next().unwrap();
    let fenced = lab.sh(format!("palyrad run --config {first}/palyrad.toml"));
    fenced.exits(7, "E9123");
    take_over(lab);
    lab.await_job_on("node");
    report
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn cluster_is_recovered_from_surviving_directories() {
    let mut lab = Lab::new(3);
    lab.add_node("node");
    survivor_is_up_to_date(&mut lab);
    grow(&mut lab, 3);
    survivor_lags(&mut lab);
    grow(&mut lab, 3);
    one_is_lost_and_one_damaged(&mut lab);
    grow(&mut lab, 2);
    one_of_two_is_lost(&mut lab);
    grow(&mut lab, 3);
    only_copies_are_left(&mut lab);
}

fn survivor_is_up_to_date(lab: &mut Lab) {
    write(lab, "everywhere");
    settle(lab, 3);
    lab.lose(&[1, 2]);
    lab.run("cluster recover r3").exits(7, "E9109");
    lab.kill(3);
    lab.run("cluster recover r3 --data-dir new").exits(2, "confirm");
    assert_eq!(recover(lab, "r3")["may_lose_writes"], true);
    lab.ok("operator get everywhere");
}

fn survivor_lags(lab: &mut Lab) {
    lab.kill(3);
    lab.retry("node ls");
    write(lab, "without-r3");
    lab.lose(&[1, 2]);
    assert_eq!(recover(lab, "r3")["missing"], json!(["r1", "r2"]));
    lab.run("operator get without-r3").exits(8, "without-r3");
}

fn one_is_lost_and_one_damaged(lab: &mut Lab) {
    lab.lose(&[1, 2, 3]);
    lab.sh("echo damaged >r2/db/CURRENT").ok();
    lab.run("cluster recover r2").exits(7, "E9111");
    let damaged = &recover(lab, "r2 r3")["folders"][1];
    assert_eq!(damaged["replica"], "r2");
    assert!(damaged["problem"].to_string().contains("E9111"), "{damaged}");
}

fn one_of_two_is_lost(lab: &mut Lab) {
    write(lab, "by-both");
    lab.lose(&[2, 1]);
    // The directory was moved here from another path, and its key is missing.
    let moved =
        r#"sed -i.bak "s|^data_dir *=.*|data_dir = '$PWD/r1'|" r2/palyrad.toml; mv r2/kek.key safe.key"#;
    lab.sh(moved).ok();
    let without_key = lab.run("cluster recover r2 --data-dir new --yes");
    without_key.exits(7, "--kek");
    lab.ok("cluster recover r2 --kek safe.key --data-dir interrupted --yes");
    let again = lab.run("cluster recover r2");
    again.exits(7, "E9123");
    again.exits(7, "r2/fenced");
    let undo = "rm -r interrupted r2/fenced; mv r2/palyrad.toml{.bak,}; mv safe.key r2/kek.key";
    lab.sh(undo).ok();
    assert_eq!(recover(lab, "r2")["may_lose_writes"], false);
    lab.ok("operator get by-both");
}

/// The copies have different ages, and the node has renewed its certificate since the newest.
fn only_copies_are_left(lab: &mut Lab) {
    for id in [1, 3, 2] {
        write(lab, &format!("before-{id}"));
        settle(lab, 3);
        lab.terminate(id);
        lab.sh(format!("cp -a r{id} copy-{id}")).ok();
        lab.start_replica(id);
        settle(lab, 3);
    }
    lab.ok("device rotate node --wait");
    lab.lose(&[1, 2, 3]);
    let best = &recover(lab, "copy-1 copy-2 copy-3")["folders"][0];
    assert_eq!(best["replica"], "r2");
    lab.ok("operator get before-2");
}

//! Schedules: validation, jobs across a leader failover, backfills, approved runs, and reports of blocked schedules.

use palyra_tests::hands::item;
use palyra_tests::lab::{Lab, Outcome};
use serde_json::Value;

use crate::disks::page;

fn lab_with_node(replicas: u64) -> Lab {
    let mut lab = Lab::new(replicas);
    lab.add_node("node");
    lab
}

/// Creates a schedule that invokes `echo` on the node.
fn create(lab: &Lab, arguments: &str) -> Outcome {
    let job = "--node node --capability echo";
    lab.run(format!("schedule create {arguments} {job}"))
}

/// Waits until the schedule has started `more` further occurrences.
fn await_starts(lab: &Lab, name: &str, more: u64) {
    let get = format!("schedule get {name}");
    let before = lab.until(&get, |_| true)["started"].as_u64().unwrap();
    lab.until(&get, |now| now["started"].as_u64() >= Some(before + more));
}

/// Waits until the schedule `ping` has an occurrence with this outcome, and returns the occurrence.
fn await_outcome(lab: &Lab, outcome: &str) -> Value {
    let find = |schedule: &Value| {
        let mut occurrences = schedule["slots"].as_array()?.iter();
        occurrences.find(|one| one["outcome"] == outcome).cloned()
    };
    find(&lab.until("schedule get ping", |now| find(now).is_some())).unwrap()
}

#[test]
fn valid_schedule_starts_jobs_and_invalid_ones_are_rejected() {
    let lab = lab_with_node(1);
    create(&lab, "ping --every 10s").ok();
    create(&lab, "ping --every 1h").exits(11, "E1701");
    let next = lab.json("schedule next '30 2 * * *' --zone europe/prague --after 2027-03-28 --count 1");
    assert_eq!(next["items"][0]["local"], "2027-03-28T03:00:00+02:00");
    assert!(next["items"][0]["odd"].to_string().contains("moved"));
    create(&lab, "bad --cron '0 0 0 * * *'").exits(2, "E1014*five fields");
    create(&lab, "bad --cron '0 24 * * *'").exits(2, "E1014*hour field*24");
    create(&lab, "bad --cron @daily --zone Mars").exits(2, "E1014*time zone");
    let absent = "schedule create bad --every 1h --node node --capability absent";
    lab.run(absent).exits(8, "E0602");
    lab.run("schedule get bad").exits(8, "E1700");
    await_outcome(&lab, "succeeded");
    for verb in ["describe ping", "ls", "ls --state ahead"] {
        lab.ok(format!("schedule {verb}"));
    }
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn schedule_survives_failover_and_backfills_paused_occurrences() {
    let mut lab = lab_with_node(3);
    create(&lab, "ping --every 10s").ok();
    create(&lab, "resting --every 10s").ok();
    lab.ok("schedule pause resting --reason maintenance");
    await_outcome(&lab, "succeeded");
    let leader = lab.json("cluster status")["leader_id"].as_u64().unwrap();
    lab.kill(leader);
    await_starts(&lab, "ping", 2);
    lab.start_replica(leader);
    lab.ok("schedule resume resting --rewind");
    lab.ok("schedule pause resting");
    lab.ok("schedule backfill resting --from 1h");
    let again = lab.run("schedule backfill resting --from 1h --include-restored");
    again.exits(7, "E1703");
    lab.until("schedule get resting", |now| now["started"] != 0);
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn access_policy_is_checked_at_each_occurrence() {
    let lab = lab_with_node(3);
    create(&lab, "ping --every 10s").ok();
    lab.set_access_policy("permit");
    await_starts(&lab, "ping", 1);
    lab.set_access_policy("forbid");
    let skipped = await_outcome(&lab, "skipped");
    assert!(skipped["reason"].to_string().contains("E0220"), "{skipped}");
    lab.run("cluster status").exits(0, "E1712*ping*access policy");
    create(&lab, "denied --every 1h").exits(3, "E0220");
    lab.run("schedule get denied").exits(8, "E1700");
    lab.ok("policy rm --yes");
    create(&lab, "allowed --every 1h").ok();
}

#[test]
fn scheduled_run_needs_approval_and_pauses_after_failure() {
    let mut lab = Lab::new(1);
    lab.add_worker();
    lab.ok("schedule create sum --cron @yearly --tool csv-sum --pause-after 1");
    let approval = lab.field("schedule get sum", "approval_id");
    lab.run("schedule run sum").exits(7, &format!("E1703*{approval}"));
    lab.ok(format!("approval describe {approval}"));
    lab.ok(format!("approval decide {approval} --allow"));
    lab.ok("schedule run sum");
    // The tool fails because it has no input file.
    let paused = lab.until("schedule get sum", |now| now["state"] == "paused");
    assert_eq!(paused["pause_reason"], "failures in a row: 1");
    assert_eq!(paused["started"], 1);
    lab.ok("schedule resume sum");
    let replaced = lab.json("schedule create sum --cron @daily --tool csv-sum --replace");
    assert_eq!(replaced["state"], "unapproved");
    lab.ok("schedule rm sum");
    lab.repeat("doctor", |doctor| doctor.has("info*work*1 run failed"));
}

#[test]
fn status_doctor_and_metrics_report_blocked_schedules() {
    let lab = lab_with_node(1);
    create(&lab, "ping --every 1h").ok();
    create(&lab, "resting --every 1h").ok();
    lab.ok("schedule pause resting");
    create(&lab, "odd --cron '*/90 * * * *' --deadline 20h").exits(0, "warning*--every 90m");
    assert_eq!(lab.json("schedule get odd")["timeout_ms"], 20 * 3_600_000);
    lab.run("schedule get odd").exits(0, "deadline*20h");

    // The output for people shows the node's name.
    let job = lab.field("node invoke node echo --params '{}'", "id");
    lab.run(format!("job get {job}")).exits(0, "node * node (");
    let absent = lab.run("node invoke node absent");
    absent.exits(8, "E0602*node node*absent*echo");
    lab.ok("grant create --run new --tool csv-sum --summary waiting");
    lab.run("cluster status").exits(0, ", 1 waiting for approval");

    let revoked = lab.run("device revoke node --reason reinstalled");
    revoked.exits(0, "schedules*odd, ping, resting");
    let odd = lab.until("schedule get odd", |now| now["state"] == "blocked");
    assert!(odd["problem"].to_string().contains("node node was revoked"));
    let doctor = lab.run("doctor -o json");
    doctor.exits(14, "E1712: 2 schedules");
    assert_eq!(item(&doctor.json(), "check", "status")["severity"], "warning");
    assert!(page(&lab, 1, "/metrics").contains("\npalyra_schedules_blocked 2\n"));
}

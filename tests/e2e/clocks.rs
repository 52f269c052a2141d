//! One replica has a wrong wall clock. Correcting the clock must correct everything, without a restart.

use palyra_tests::clock::Clock;
use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::shifted::{DAY, ShiftedLab};

use crate::disks::page;

const TWO_HOURS: i64 = 7_200;

/// Restarts replica 1 with a fake clock that is `seconds` ahead.
pub(crate) fn restart_with_clock(lab: &mut Lab, seconds: i64) -> Clock {
    let mut clock = Clock::real(lab.path()).unwrap();
    clock.shift(seconds);
    let mut line = "env".to_owned();
    for (name, path) in clock.environment() {
        line += &format!(" {name}='{}'", path.display());
    }
    lab.terminate(1);
    lab.serve("skewed", line + " palyrad run --config r1/palyrad.toml");
    clock
}

fn await_readiness(lab: &Lab, text: &str) {
    wait_for(text, || page(lab, 1, "/health/ready").contains(text));
}

#[test]
fn replica_with_a_wrong_clock_signs_nothing_and_is_the_one_that_is_blamed() {
    let mut lab = Lab::new(3);
    let mut clock = restart_with_clock(&mut lab, 0);
    let at_r1 = format!("--endpoint {}", lab.node_addr(1));
    await_readiness(&lab, "200 OK");

    clock.shift(TWO_HOURS);
    await_readiness(&lab, "ahead of the other replicas");
    let add = format!("{at_r1} operator add audit --role viewer --out audit.json");
    lab.repeat(format!("{add} --timeout 2s"), |outcome| {
        assert_ne!(outcome.code, 0, "{outcome}");
        outcome.has("E1518")
    });
    let status = lab.repeat(format!("{at_r1} cluster status"), |outcome| {
        outcome.has("clock of replica 1")
    });
    assert!(
        status.has("E1518: r1") && !status.has("clock of replica 2 is off by *h:"),
        "{status}"
    );

    clock.shift(-TWO_HOURS);
    await_readiness(&lab, "200 OK");
    lab.ok(add);
    lab.ok("context add audit --credential audit.json");
    lab.ok("node ls --context audit");
}

#[test]
fn node_leaves_a_replica_that_cannot_sign_its_next_certificate() {
    let mut lab = Lab::new(3);
    let mut clock = restart_with_clock(&mut lab, 0);
    lab.add_node("n1");
    // An agent chooses its replica at random when it starts.
    loop {
        let node = lab.until("node describe n1", |node| {
            node["session_replica"].as_u64() > Some(0)
        });
        let replica = node["session_replica"].as_u64().unwrap();
        if replica == 1 {
            break;
        }
        lab.stop("n1");
        lab.spawn("n1", "palyra node run --data-dir n1");
        lab.await_job_on("n1");
    }

    clock.shift(TWO_HOURS);
    await_readiness(&lab, "ahead of the other replicas");
    lab.until("cluster status", |status| status["failures_tolerated"] == 0);
    lab.ok("device rotate n1 --reason test --wait --timeout 1m");
}

#[test]
fn replica_that_started_in_the_future_serves_once_its_clock_is_corrected() {
    let mut lab = Lab::new(3);
    let mut clock = restart_with_clock(&mut lab, TWO_HOURS);
    let list = format!("--endpoint {} node ls --timeout 2s", lab.node_addr(1));
    assert_ne!(lab.run(&list).code, 0);

    clock.shift(-TWO_HOURS);
    lab.retry(list);
    await_readiness(&lab, "200 OK");
}

#[test]
fn cluster_keeps_serving_and_warns_if_only_log_time_differs() {
    let mut lab = Lab::new(1);
    let mut clock = restart_with_clock(&mut lab, TWO_HOURS);
    await_readiness(&lab, "200 OK");
    // Reading the metrics makes the replica take its log time from the wrong clock, if it has not yet.
    page(&lab, 1, "/metrics");

    clock.shift(-TWO_HOURS);
    lab.repeat("cluster status --timeout 2s", |outcome| {
        outcome.has("E1519: log time is * ahead")
    });
    lab.add_node("n1");
}

/// The machines were paused, and their boot clocks with them.
#[test]
fn cluster_keeps_serving_while_log_time_is_weeks_behind() {
    let mut lab = ShiftedLab::new(3);
    lab.stop_all();
    lab.start_all();
    lab.add_shifted_node("n1");

    lab.shift(20 * DAY);
    lab.until_shifted("cluster status", |outcome| {
        outcome.has("E1519: log time is * behind * stop all replicas")
    });
    lab.await_shifted_job("n1");
    lab.add_shifted_node("n2");
    lab.run_shifted("device revoke n2 --reason test").ok();

    lab.stop_all();
    lab.start_all();
    lab.await_shifted_job("n1");
    assert!(!lab.run_shifted("cluster status").has("E1519"));
}

#[test]
fn start_with_a_clock_that_is_ahead_does_not_free_a_lease_that_a_worker_holds() {
    let mut lab = ShiftedLab::new(1);
    lab.add_worker();
    lab.repeat("worker ls", |outcome| outcome.has("available"));
    let grant = lab.json("grant create --run new --tool csv-sum");
    lab.ok(format!("approval decide {} --allow", grant["approval_id"]));
    lab.sh("kill -STOP \"$(cat worker.pid)\"").ok();
    lab.ok(format!(
        "run start --tool csv-sum --grant {} --ttl 1m --no-wait",
        grant["id"]
    ));
    lab.stop_all();

    lab.shift(180);
    lab.start_all();
    lab.retry("worker quarantine worker --reason test --yes");
    assert_eq!(lab.json("lease ls --state all")["items"][0]["state"], "ending");
}

//! All replicas were started with clocks that were ahead. The printed command must bring them and their nodes back.

use palyra_tests::lab::wait_for;
use palyra_tests::shifted::{DAY, ShiftedLab};

/// Starts all replicas `seconds` ahead, lets them elect a leader, stops them, and corrects the clock.
fn start_ahead(lab: &mut ShiftedLab, seconds: i64, meanwhile: impl FnOnce(&mut ShiftedLab)) {
    lab.shift(seconds);
    lab.start_all();
    lab.await_ready();
    meanwhile(lab);
    lab.stop_all();
    lab.shift(-seconds);
}

/// Waits until every replica has replaced its intermediate CA.
fn await_new_authorities(lab: &ShiftedLab, before: &str) {
    wait_for("new intermediate CAs", || {
        lab.authorities().lines().all(|line| !before.contains(line))
    });
}

#[test]
fn reset_time_ends_the_lockout_after_a_start_two_days_ahead() {
    let mut lab = ShiftedLab::new(3);
    lab.add_node("n1");
    lab.add_node("stolen");
    lab.ok("device revoke stolen --reason test");
    lab.stop("stolen");
    let token = lab.ok("token create monitor --ttl 1d -o name");
    lab.ok("schedule create tick --every 1h --node n1 --capability echo");
    lab.stop_all();
    start_ahead(&mut lab, 2 * DAY, |lab| {
        lab.until_shifted("schedule get tick", |outcome| {
            outcome.has("missed") || outcome.has("skipped")
        });
    });
    lab.start_all();
    lab.repeat("doctor", |outcome| outcome.has("palyrad reset-time --data-dir"));
    let with_token = format!("curl -sf --cacert r1/tls/root.pem -H 'Authorization: Bearer {token}'");
    let list = format!("{with_token} https://localhost:{}/v1/nodes", lab.port(1, 0));
    assert_ne!(lab.sh(&list).code, 0);

    lab.sh("palyrad reset-time --data-dir r2").exits(0, "set back by");
    lab.await_job_on("n1");
    wait_for("the token to work", || lab.sh(&list).code == 0);
    assert_eq!(lab.field("device get stolen", "status"), "revoked");
    let code = lab.run("pairing code");
    assert!(
        code.has("expires  in 10m") || code.has("expires  in 9m"),
        "{code}"
    );
    assert!(lab.ok("journal ls --since 10m").contains("cluster.time_reset"));
    lab.ok("journal verify");
    lab.sh("palyrad reset-time --data-dir r1")
        .exits(0, "nothing was changed");

    lab.stop_all();
    lab.start_all();
    lab.await_job_on("n1");
    let status = lab.repeat("cluster status", |outcome| outcome.has("same hash on 3"));
    assert!(!status.has("E1519") && !status.has("E171"), "{status}");
}

#[test]
fn replicas_and_backups_start_again_after_a_start_two_years_ahead() {
    let mut lab = ShiftedLab::new(3);
    lab.add_node("n1");
    let rows = lab.json("journal ls --action pairing.");
    let before = lab.authorities();
    lab.stop_all();
    start_ahead(&mut lab, 730 * DAY, |lab| {
        await_new_authorities(lab, &before);
        lab.sh("cp -a \"$PALYRA_HOME\" home").ok();
        lab.recover_admin();
        lab.until_shifted("backup save future.backup", |outcome| outcome.code == 0);
        lab.sh("rm -r \"$PALYRA_HOME\"; mv home \"$PALYRA_HOME\"").ok();
    });
    lab.sh("cp -a r1 survivor").ok();

    for id in 1..=3 {
        let failed = lab.sh(format!("palyrad run --config r{id}/palyrad.toml"));
        failed.exits(75, "E9114");
        lab.sh(failed.command_after("run: "))
            .exits(0, "start this replica");
    }
    lab.start_all();
    lab.await_job_on("n1");
    assert_eq!(lab.json("journal ls --action pairing.")["items"], rows["items"]);
    lab.add_node("n2");
    // The admin from the future cannot sign in, and so is no substitute.
    lab.run("operator remove admin --reason test")
        .exits(7, "last admin");
    // The confirmation is no longer needed, because the replicas have replaced their CAs.
    lab.until("ca status", |status| {
        status["warnings"].as_array().is_some_and(Vec::is_empty)
    });
    wait_for("valid CAs on disk", || {
        let check = "for r in r1 r2 r3; do palyrad config check --config $r/palyrad.toml; done";
        lab.sh(format!("rm -f r?/reset-time.json; {check}")).code == 0
    });
    lab.stop("n2");
    lab.stop_all();

    let place = format!("--name r1 --base-port {} --use", lab.port(1, 0));
    let sources = [
        "backup restore future.backup --kek r1/kek.key",
        "cluster recover survivor --yes",
    ];
    for (number, source) in sources.into_iter().enumerate() {
        let restore = format!("{source} --data-dir new{number} --operator new{number} {place}");
        lab.run(&restore)
            .exits(2, "repeat this command with --reset-time");
        lab.run(restore + " --reset-time")
            .exits(0, "log time was * ahead");
        lab.serve(
            "restored",
            format!("palyrad run --config new{number}/palyrad.toml"),
        );
        lab.await_job_on("n1");
        assert!(!lab.run("cluster status").has("E1519"));
        lab.stop("restored");
    }
}

#[test]
fn restore_keeps_a_log_time_that_is_ahead_until_the_clock_is_confirmed() {
    let mut lab = ShiftedLab::new(1);
    lab.add_node("n1");
    lab.stop_all();
    start_ahead(&mut lab, 2 * DAY, |lab| {
        lab.until_shifted("backup save future.backup", |outcome| outcome.code == 0);
    });
    let place = format!("--data-dir new --name r1 --base-port {} --use", lab.port(1, 0));
    lab.run(format!("backup restore future.backup --kek r1/kek.key {place}"))
        .exits(0, "log time is * ahead*palyrad reset-time");
    lab.serve("restored", "palyrad run --config new/palyrad.toml");
    lab.sh("palyrad reset-time --data-dir new")
        .exits(0, "set back by");
    lab.await_job_on("n1");
}

#[test]
fn node_that_shared_the_wrong_clock_replaces_its_future_certificate() {
    let mut lab = ShiftedLab::new(1);
    lab.add_shifted_node("n1");
    lab.stop_all();
    start_ahead(&mut lab, 2 * DAY, |lab| lab.await_shifted_job("n1"));
    lab.start_all();
    lab.sh("palyrad reset-time --data-dir r1").ok();
    lab.await_job_on("n1");
}

#[test]
fn reset_time_names_the_cause_for_a_directory_without_a_replica() {
    let lab = ShiftedLab::new(1);
    lab.sh("palyrad reset-time --data-dir .")
        .exits(7, "name the data directory of a replica");
    assert!(!lab.path().join("reset-time.json").exists());
}

#[test]
fn restore_until_a_time_after_the_reset_has_the_changes_since_the_jump() {
    let mut lab = ShiftedLab::new(2);
    lab.await_feature_level();
    lab.sh("mkdir store").ok();
    lab.ok("vault kek export --out kek.key");
    lab.ok("backup schedule --every 1d --to $PWD/store --log");
    lab.stop_all();
    start_ahead(&mut lab, DAY / 12, |_| {});
    lab.start_all();
    lab.repeat_line("palyrad reset-time --data-dir r1", |outcome| {
        outcome.has("set back by")
    });

    let add = |name: &str| {
        lab.json(format!("operator add {name} --role viewer --out {name}.json"))["index"].as_u64()
    };
    let wanted = add("wanted");
    lab.sh("sleep 2; date -u +%FT%T.%3NZ >time; sleep 2").ok();
    let unwanted = add("unwanted");
    let restore = "backup restore store --log store --kek kek.key --dry-run";
    lab.until(restore, |restored| restored["last_index"].as_u64() >= unwanted);
    let restored = lab.json(format!("{restore} --until $(cat time)"))["last_index"].as_u64();
    assert!(
        wanted <= restored && restored < unwanted,
        "{wanted:?} {restored:?} {unwanted:?}"
    );
}

#[test]
fn restore_until_a_time_reports_a_log_time_that_was_never_set_back() {
    let mut lab = ShiftedLab::new(2);
    lab.await_feature_level();
    lab.sh("mkdir store").ok();
    lab.ok("vault kek export --out kek.key");
    lab.ok("backup schedule --every 1d --to $PWD/store --log");
    lab.stop_all();
    start_ahead(&mut lab, DAY / 12, |_| {});
    lab.start_all();
    let restore = "backup restore store --log store --kek kek.key --dry-run --until $(date -u +%FT%T.%3NZ)";
    lab.repeat(restore, |outcome| {
        outcome.code == 12 && outcome.has("stopped that much too early")
    });
}

#[test]
fn work_of_an_operator_who_expired_during_an_outage_stops() {
    let mut lab = ShiftedLab::new(1);
    lab.add_node("n1");
    lab.await_feature_level();
    lab.ok("operator add kim --role operator --expires 1h --out kim.json");
    lab.ok("context add kim --credential kim.json; palyra context use local");
    lab.ok("schedule create tick --every 1d --node n1 --capability echo --context kim");
    lab.stop("n1");
    lab.repeat("node ls", |outcome| !outcome.has("online"));
    let job = lab.field("node invoke n1 echo --until 7d --no-wait --context kim", "id");
    lab.stop_all();

    lab.shift(DAY / 12);
    lab.start_all();
    lab.until_shifted(format!("job get {job}"), |outcome| outcome.has("cancelled"));
    lab.until_shifted("schedule get tick", |outcome| outcome.has("paused"));
    // The clock may be wrong, so the admin can still change the expiry.
    lab.until_shifted("operator set kim --expires never --yes", |outcome| {
        outcome.code == 0
    });
}

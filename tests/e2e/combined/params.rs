//! Enforced parameters, tables of results, and what a machine without a root runner says.

use super::Site;

const SHOW: &str = r#"
[[capability]]
name = "show"
program = "/bin/sh"
args = ["-c", 'echo "$1" >>runs; echo "{\"word\":\"$1\",\"n\":$2,\"app\":$(cat app)}"', "sh", "{word}", "{n}"]
params.word.pattern = "[a-z=-]+"
params.n = { min = 1, max = 5, default = 2 }
effect = "idempotent"
"#;

#[test]
fn parameters_are_enforced_on_every_path_and_results_form_a_table() {
    let site = Site::new(2);
    site.sh(r#"echo '{"v":"1.10","load":0.10}' >n1/app; echo '{"v":"1.9","load":0.9}' >n2/app"#)
        .ok();
    site.define("n1", SHOW);
    site.define("n2", SHOW);
    site.repeat("node describe n1", |shown| shown.has("n (integer, default 2)"));
    site.run("node invoke n1 show --set word=--now")
        .exits(6, "must not start with -");
    site.run("node invoke --all show --set 'word=a;b'")
        .exits(12, "must match");
    site.run("node invoke n1 show --set word=a --set word=b")
        .exits(2, "twice");
    assert!(!site.run("doctor").has("E2052"));
    assert_eq!(site.runs("n1"), "");

    site.run("node invoke --all show --set word==a --set n=3 --sort app.v | xargs")
        .exits(0, "APP.V*n2*=a*3*1.9*n1*1.10");
    let table = site.ok("rollout results show-2 --sort -APP.LOAD --columns word,app.load -o csv");
    assert!(
        table
            .lines()
            .nth(1)
            .is_some_and(|line| line.starts_with("n2,") && line.contains("'=a")),
        "{table}"
    );
    site.ok("schedule create s --cron @yearly --node n1 --capability show --set word=later --set n:=1");
    site.ok("schedule run s");
    palyra_tests::lab::wait_for("the schedule's job", || site.runs("n1") == "=a later");

    site.sh("echo 0.5 >n1/app; echo 0.25 >n2/app").ok();
    for node in ["n1", "n2"] {
        site.define(
            node,
            "[[capability]]\nname = 'load'\nprogram = '/bin/cat'\nargs = ['app']\neffect = 'once'\n",
        );
    }
    site.repeat("node invoke --all load --sort result | xargs", |output| {
        output.has("n2*0.25*n1*0.5")
    });
}

#[test]
fn copy_is_refused_while_a_parameter_or_a_check_could_execute_it() {
    let site = Site::new(2);
    site.define("n1", &SHOW.replace("[a-z=-]+", ".+"));
    let script = site.path().join("n2-files/run");
    site.define(
        "n2",
        &format!("[[check]]\nname = 'c'\nprogram = '/bin/sh'\nargs = [{script:?}]\nevery = '1m'\n"),
    );
    site.run("node cp n1.toml n1:run").exits(6, "show may load code");
    site.run("node cp n1.toml n2:run")
        .exits(6, "check:c may load code");
}

#[test]
fn program_can_decline_to_reboot() {
    let site = Site::new(1);
    let entry = "[[capability]]\nname = 'maybe'\nprogram = '/bin/cat'\neffect = 'once'\nreboots = true\n";
    site.define("n1", entry);
    site.run("node invoke n1 maybe --set rebooted:=false --set why=fresh")
        .exits(0, "fresh");
    site.run("node invoke n1 maybe --set why=old --timeout 3s")
        .exits(13, "");
}

#[test]
fn job_that_keeps_stopping_its_agent_ends_with_that_cause() {
    let mut site = Site::new(1);
    let entry =
        "[[capability]]\nname = 'stop'\nprogram = '/bin/sh'\nargs = ['-c', 'kill $PPID; exec sleep 600']\n";
    site.define("n1", &format!("{entry}effect = 'idempotent'\ntimeout = '5m'\n"));
    let job = site.ok("node invoke n1 stop --no-wait -o name");
    for _ in 0..4 {
        palyra_tests::lab::wait_for("the agent to stop", || site.lab.exit_code("n1").is_some());
        site.lab.stop("n1");
        site.lab
            .spawn("n1", format!("palyra {} --data-dir n1", super::agent("n1")));
    }
    site.run(format!("job wait {job}"))
        .exits(1, "agent_keeps_stopping");
}

#[test]
fn machine_without_a_runner_runs_nothing_as_another_user_and_says_why() {
    let site = Site::new(1);
    site.define("n1", &format!("{SHOW}user = 'root'\n"));
    site.run("node invoke n1 show --set word=a")
        .exits(6, "root runner");
    site.await_selection("fact.unavailable", "n1");
    assert_eq!(site.runs("n1"), "");
}

//! Rollouts through the CLI, on real agents: results and exit codes, the threshold, absent nodes, and a lost leader.
//!
//! The capabilities run in each agent's data directory, where files steer them and count their runs.

use palyra_tests::lab::{Lab, wait_for};
use serde_json::{Value, json};

const TILLS: [&str; 3] = ["till-1", "till-2", "till-3"];

/// `app.update` and `app.migrate` fail if the file `broken` exists, and `app.migrate` waits while `hold` exists.
const CAPABILITIES: &str = r#"
[[capability]]
name = "app.version"
program = "/bin/cat"
args = ["version"]
effect = "idempotent"

[[capability]]
name = "app.health"
program = "/bin/true"
effect = "idempotent"

[[capability]]
name = "app.update"
program = "/bin/sh"
args = ["-c", "echo >> runs; if [ -e broken ]; then echo disk full >&2; exit 1; fi; echo true"]
effect = "idempotent"

[[capability]]
name = "app.migrate"
program = "/bin/sh"
args = ["-c", "echo >> runs; while [ -e hold ]; do /bin/sleep 0.1; done; [ ! -e broken ] && echo true"]
effect = "once"
timeout = "2m"
"#;

/// Starts a cluster with three agents that have the label `role=till`.
fn fleet(replicas: u64) -> Lab {
    let mut lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    write(&lab, "capabilities.toml", CAPABILITIES);
    for name in TILLS {
        lab.pair(name, &agent(name));
    }
    for name in TILLS {
        lab.await_job_on(name);
        write(&lab, &format!("{name}/version"), r#"{"version":"4.1"}"#);
    }
    lab
}

/// The agents use gRPC, because a replica notices a killed agent's closed TCP connection at once.
fn agent(name: &str) -> String {
    format!("node run --capabilities capabilities.toml --transport grpc -l role=till,site={name}")
}

fn write(lab: &Lab, file: &str, text: &str) {
    std::fs::write(lab.path().join(file), text).unwrap();
}

/// How often `app.update` and `app.migrate` have started on each node.
fn runs(lab: &Lab) -> [usize; 3] {
    TILLS.map(|name| std::fs::read(lab.path().join(name).join("runs")).map_or(0, |bytes| bytes.len()))
}

fn await_rollout(lab: &Lab, name: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    lab.until(format!("rollout get {name}"), |now| wanted(&now["rollout"]))["rollout"].take()
}

/// Waits until a background command exits, and checks its exit code and output.
#[track_caller]
fn await_exit(lab: &mut Lab, name: &str, code: i32, text: &str) {
    wait_for(name, || lab.exit_code(name).is_some());
    let output = lab.output_of(name);
    assert_eq!(lab.exit_code(name), Some(code), "{output}");
    assert!(output.contains(text), "{output}");
}

/// The first block of code in this language after a heading of the guide.
fn from_guide(heading: &str, language: &str) -> String {
    let guide = std::fs::read_to_string("../docs/guides/rollouts.md").unwrap();
    let (_, section) = guide.split_once(heading).unwrap();
    let (_, rest) = section.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

#[test]
fn guide_commands_work_as_written() {
    let lab = fleet(1);
    write(&lab, "till-3/version", r#"{"version":"3.9"}"#);
    let printed = lab.sh(from_guide("# Run a program", "sh")).ok();
    assert!(
        printed.starts_with(&from_guide("# Run a program", "text")),
        "{printed}"
    );
    assert_eq!(lab.ok("rollout ls -o name"), "versions\napp.version-1");
    lab.sh("cat versions.csv").exits(0, "till-3,*,succeeded,*3.9");

    lab.sh(from_guide("## Update a fleet", "sh")).ok();
    wait_for("the first wave", || runs(&lab).contains(&1));
    lab.run("rollout get update-42 --wait --timeout 1s")
        .exits(13, "update-42 is running*1 running, 2 pending");
    lab.sh(from_guide("## Pause, resume", "sh"))
        .exits(0, "paused by*tills are slow");
    lab.run("rollout get update-42 --wait")
        .exits(7, "2 skipped: cancelled");
    assert_eq!(runs(&lab).iter().sum::<usize>(), 1);
}

#[test]
fn results_are_grouped_and_decide_the_exit_code() {
    let lab = fleet(1);
    for (arguments, code, text) in [
        ("rollout start app.update --all", 2, "will run on 3 nodes*--yes"),
        ("rollout start app.update -l '' --yes", 2, "invalid value"),
        ("rollout start app.update --yes", 2, "required"),
        (
            "rollout start app.update -l role=van",
            2,
            "no node matches*role=van",
        ),
        (
            "rollout start app.update --all --yes --waves 2,1",
            2,
            "E2001*cumulative",
        ),
        ("node invoke --all till-1 app.update", 2, "cannot be used with"),
        (
            "node invoke --all app.update --retries 1",
            2,
            "cannot be used with",
        ),
        ("node invoke -l role=van echo", 2, "no node matches"),
        ("node invoke till-1", 2, "<CAPABILITY>"),
        ("job ls -o csv", 2, "rollout results"),
    ] {
        lab.run(arguments).exits(code, text);
    }
    assert_eq!((lab.ok("rollout ls -o name").as_str(), runs(&lab)), ("", [0; 3]));

    write(&lab, "till-2/broken", "");
    let failed = lab.run("node invoke -l role=till app.update");
    for text in [
        "2 returned true",
        "  till-1, till-3",
        "1 failed: *disk full",
        "rollout retry",
    ] {
        failed.exits(12, text);
    }
    let document = lab.run("node invoke --all app.update -o json").json();
    assert_eq!(document["rollout"]["spec"]["until_ms"], 600_000);
    assert_eq!(document["groups"][1]["nodes"], json!(["till-2"]));
    // A reader that has gone away must not turn the failure into a success.
    let closed = lab.sh("palyra node invoke --all app.update | true");
    closed.exits(12, "2 of 3 succeeded");

    write(&lab, "till-1/version", r#""=1+1,\u001b[2J""#);
    let hostile = lab.ok("rollout start app.version --node till-1 till-2 --name odd --yes");
    assert!(
        hostile.contains("=1+1") && !hostile.contains('\u{1b}'),
        "{hostile:?}"
    );
    lab.run("rollout results odd -o csv")
        .exits(0, "till-1,*,\"'=1+1,\u{fffd}[2J\",");
    let line = lab.run("rollout results odd --node till-1 -o jsonl").json();
    assert_eq!(line["result"]["output"], "=1+1,\u{1b}[2J");

    let rule = r#"forbid (principal, action, resource) when { resource.name == "till-3" };"#;
    write(
        &lab,
        "policy.cedar",
        &format!("permit (principal, action, resource);\n{rule}"),
    );
    lab.ok("policy set -f policy.cedar --yes");
    lab.run("rollout start app.health --all --dry-run")
        .exits(0, "1 denied*till-3");
    lab.run("rollout start app.health --all --name judged --yes")
        .exits(12, "1 skipped: the access policy");
    assert_eq!(lab.ok("rollout results judged --state skipped -o name"), "till-3");
}

#[test]
fn threshold_pauses_and_retry_never_repeats_once() {
    let lab = fleet(1);
    lab.sh("touch till-{1,2,3}/broken").ok();
    lab.run("rollout start app.update --all --waves 1,2 --name update --yes")
        .exits(7, "update is paused (1 failure; the limit is 0)");
    assert_eq!(runs(&lab).iter().sum::<usize>(), 1);
    lab.run("rollout resume update").exits(7, "2 failed, 1 pending");
    lab.sh("rm till-*/broken").ok();
    lab.run("rollout retry update").exits(0, "3 returned true");
    assert_eq!(runs(&lab).iter().sum::<usize>(), 5);
    lab.run("rollout retry update").exits(7, "E2006");

    lab.sh("rm till-*/runs; touch till-1/broken").ok();
    lab.ok("node cordon till-2 --reason repair");
    lab.run("rollout start app.migrate --all --name migrate --yes")
        .exits(12, "1 skipped: the node is cordoned");
    lab.sh("rm till-1/broken; palyra node uncordon till-2").ok();
    let retried = lab.run("rollout retry migrate");
    retried.exits(12, "left out 1 node: app.migrate is a `once` capability");
    retried.exits(12, "2 returned true");
    lab.run("rollout retry migrate").exits(7, "E2007");
    assert_eq!(runs(&lab), [1; 3]);
}

#[test]
fn offline_node_gets_its_turn_and_silent_node_fails() {
    let mut lab = fleet(1);
    lab.stop("till-3");
    lab.until("node describe till-3", |node| node["status"] != "online");
    lab.spawn("short", "palyra node invoke --all app.update");
    await_rollout(&lab, "app.update-1", |it| it["targets"]["succeeded"] == 2);
    let pid = lab.spawn("long", "palyra rollout start app.health --all --name long --yes");
    wait_for("progress", || lab.output_of("long").contains("1 offline"));
    lab.sh(format!("kill -INT {pid}")).ok();
    await_exit(&mut lab, "long", 130, "interrupted; the rollout continues");

    await_exit(&mut lab, "short", 13, "offline nodes still get their turn");
    lab.spawn("till-3", format!("palyra {} --data-dir till-3", agent("till-3")));
    lab.run("rollout get app.update-1 --wait")
        .exits(0, "3 returned true");
    lab.run("rollout get long --wait").exits(0, "3 of 3 succeeded");
    assert_eq!(runs(&lab), [1; 3]);

    let watched = "rollout start echo --node till-2 --soak 1h --silence-timeout 1s --max-failures 0";
    lab.spawn("watched", format!("palyra {watched} --name watched --yes"));
    await_rollout(&lab, "watched", |it| it["targets"]["succeeded"] == 1);
    lab.stop("till-2");
    await_exit(&mut lab, "watched", 7, "1 failed: the node disconnected");
}

#[test]
fn rollout_and_its_wait_survive_the_loss_of_the_leader() {
    let mut lab = fleet(3);
    lab.sh("touch till-{1,2,3}/hold").ok();
    let leader = lab.json("cluster status")["leader_id"].as_u64().unwrap();
    let endpoints = [leader, leader % 3 + 1].map(|id| lab.node_addr(id)).join(",");
    let start = "rollout start app.migrate --all --max-in-flight 1 --yes";
    lab.spawn("start", format!("palyra {start} --endpoint {endpoints}"));
    wait_for("the first job", || runs(&lab).contains(&1));
    lab.kill(leader);
    // A `once` job that is assigned to a session on the dead replica would end as unknown.
    for name in TILLS {
        lab.until(format!("node get {name}"), |node| {
            node["session_replica"]
                .as_u64()
                .is_some_and(|id| id != 0 && id != leader)
        });
    }
    assert_eq!(runs(&lab).iter().sum::<usize>(), 1);
    lab.sh("rm till-*/hold").ok();
    await_exit(&mut lab, "start", 0, "3 returned true");
    assert_eq!(runs(&lab), [1; 3]);
}

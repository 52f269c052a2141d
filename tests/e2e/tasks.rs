//! Tasks: the agent loop with jobs, runs and approvals, the loss of the driving replica, failures, and access control.

use palyra_tests::lab::{Lab, Outcome, wait_for};
use serde_json::Value;

/// Starts a cluster with the built-in test model `echo` and the node `web-1`.
fn lab_with_model(replicas: u64) -> Lab {
    let mut lab = Lab::new(replicas);
    lab.ok("provider set trial --url test --model echo");
    lab.add_node("web-1");
    lab
}

/// Starts a task that may invoke `echo` on the node. Each `/call` line of the prompt makes the model call a tool.
fn task(lab: &Lab, prompt: &str, flags: &str) -> Outcome {
    let start = "task start --model echo --capability web-1:echo";
    lab.run(format!("{start} '{prompt}' {flags}"))
}

/// Returns the tape entries of one kind.
fn entries(lab: &Lab, id: &str, kind: &str) -> Vec<Value> {
    let tape = lab.ok(format!("task tape {id} -o jsonl"));
    let all = tape.lines().map(|line| serde_json::from_str(line).unwrap());
    all.filter(|entry: &Value| entry["kind"] == kind).collect()
}

/// Waits until the task is at `step`, and returns the id of the replica that drives it.
fn await_step(lab: &Lab, id: &str, step: &str) -> u64 {
    let task = lab.until(format!("task get {id}"), |now| now["step"] == step);
    task["driver"].as_str().unwrap()[1..].parse().unwrap()
}

/// Waits for a pending approval, and decides the task's latest one.
fn decide(lab: &Lab, id: &str, decision: &str) {
    lab.until("approval ls --state pending", |now| now["items"][0].is_object());
    let latest = entries(lab, id, "approval").pop().unwrap();
    lab.ok(format!("approval decide {} {decision}", latest["work_id"]));
}

#[test]
fn task_survives_loss_of_its_driver_and_its_tape_verifies() {
    let mut lab = lab_with_model(3);
    lab.add_worker();
    let prompt = "/call web-1_echo {\"fan\": 2}\n/call csv-sum {}\n/call csv-sum {}";
    let id = task(&lab, prompt, "--tool csv-sum --no-wait -o name").ok();
    let follow = format!("palyra task tape {id} --follow --timeout 120s -o jsonl >tape.jsonl");
    lab.spawn("follower", follow);
    let driver = await_step(&lab, &id, "approval");
    lab.kill(driver);
    decide(&lab, &id, "--allow");
    decide(&lab, &id, "--deny --reason enough");
    let tape = lab.run(format!("task tape {id} --follow"));
    tape.exits(0, "tool_result*enough");
    let finished = lab.json(format!("task get {id}"));
    assert_ne!(finished["driver"], format!("r{driver}"));
    assert_eq!(["job", "run"].map(|kind| entries(&lab, &id, kind).len()), [1, 1]);

    lab.start_replica(driver);
    wait_for("the follower to exit", || lab.exit_code("follower").is_some());
    assert_eq!(lab.json("task verify tape.jsonl")["hash"], finished["hash"]);
    let found = lab.json(format!("search {}", finished["hash"]));
    assert_eq!(found["items"][0]["action"], "task.finished");
    lab.sh("sed s/fan/fun/ tape.jsonl >changed.jsonl").ok();
    lab.run("task verify changed.jsonl").exits(14, "entry 1 ");
}

#[test]
fn lost_model_call_is_repeated_and_task_can_be_cancelled() {
    let mut lab = lab_with_model(3);
    let id = task(&lab, "/slow 100000", "--no-wait -o name").ok();
    let driver = await_step(&lab, &id, "model_call");
    lab.kill(driver);
    lab.start_replica(driver);
    lab.retry(format!("task tape {id}"));
    wait_for("the second call", || entries(&lab, &id, "model_call").len() > 1);
    lab.ok(format!("task cancel {} --reason slow", &id[id.len() - 6..]));
    let tape = lab.run(format!("task tape {id} --follow"));
    tape.exits(7, "cancelled*slow");
    lab.run(format!("task cancel {id}")).exits(7, "E1901");
}

#[test]
fn limits_and_invalid_tool_calls_are_reported() {
    let lab = lab_with_model(1);
    task(&lab, "/slow 100000", "--deadline 1s").exits(7, "timed_out");
    task(&lab, "/call web-1_echo {}", "--max-turns 1").exits(1, "failed*after 1 turn");
    task(&lab, "/call shell {}", "").exits(0, "no such tool*web-1_echo");
    task(&lab, "/call web-1_echo {", "").exits(0, "refused*JSON");
    task(&lab, "hello", "--capability web-1:absent").exits(8, "E0602");
    task(&lab, "hello", "--tool absent").exits(2, "E1014*worker policy");
    lab.ok("budget set none --tokens 0 --per day");
    task(&lab, "hello", "").exits(1, "E1801");
    lab.ok("budget rm none");
}

#[test]
fn viewer_cannot_read_tape_and_access_policy_applies_to_each_call() {
    let mut lab = lab_with_model(1);
    lab.add_viewer("vera");
    task(&lab, "marmalade", "-o jsonl >tape.jsonl").ok();
    let last = lab.sh("tail -n 1 tape.jsonl").json();
    let id = last["task"].as_str().unwrap();
    lab.run("search marmalade").exits(0, "task.finished*marmalade");
    let as_viewer = |arguments: &str| lab.run(format!("{arguments} --context vera"));
    as_viewer("search task.finished -o json").exits(0, id);
    for word in ["marmalade", id] {
        assert!(!as_viewer(&format!("search {word}")).ok().contains("marmalade"));
    }
    assert_eq!(as_viewer("search marmalade -o name").ok(), "");
    as_viewer(&format!("task tape {id}")).exits(3, "E0206");

    lab.add_worker();
    lab.set_access_policy("permit");
    let prompt = "/call web-1_echo \"first\"\n/call csv-sum {}\n/call web-1_echo \"second\"";
    let id = task(&lab, prompt, "--tool csv-sum --no-wait -o name").ok();
    await_step(&lab, &id, "approval");
    lab.set_access_policy("forbid");
    decide(&lab, &id, "--deny --reason no");
    lab.ok(format!("task tape {id} --follow"));
    assert_eq!(entries(&lab, &id, "job").len(), 1);
    task(&lab, "hello", "").exits(3, "E0220");
}

//! Follow-ups, memory as tools of a task, and schedules that start tasks.

use palyra_tests::lab::Lab;
use serde_json::{Value, json};

const MACHINES: [&str; 3] = ["web-1", "web-2", "db-1"];

fn lab_with_model(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.await_feature_level();
    lab.ok("provider set trial --url test --model echo");
    lab
}

/// The first block of shell commands after a heading of a guide.
fn from_guide(name: &str, heading: &str) -> String {
    let guide = std::fs::read_to_string(format!("../docs/guides/{name}.md")).unwrap();
    let (_, rest) = guide
        .split_once(heading)
        .unwrap()
        .1
        .split_once("```sh\n")
        .unwrap();
    format!("set -e\n{}", rest.split_once("```").unwrap().0)
}

/// Waits for a task to succeed, and returns its tape.
fn tape(lab: &Lab, id: &str) -> Vec<Value> {
    let lines = lab.ok(format!("task tape {id} --follow --timeout 120s -o jsonl"));
    lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// The text of the first entry whose `field` has this value.
fn text<'a>(tape: &'a [Value], field: &str, value: &str) -> &'a str {
    let found = tape.iter().find(|entry| entry[field] == value);
    found.unwrap_or_else(|| panic!("no {value} in {tape:#?}"))["text"]
        .as_str()
        .unwrap()
}

/// Waits until the schedule's newest task is not `earlier`, and returns its id.
fn next_task(lab: &Lab, schedule: &str, earlier: &str) -> String {
    let newest = |now: &Value| Some(now["slots"].as_array()?.last()?["work_id"].as_str()?.to_owned());
    let is_new = |now: &Value| newest(now).is_some_and(|id| !id.is_empty() && id != earlier);
    newest(&lab.until(format!("schedule get {schedule}"), is_new)).unwrap()
}

/// Stops the agents that the guide starts in the background, also if the test fails.
struct Guided(Lab);

impl Drop for Guided {
    fn drop(&mut self) {
        for name in MACHINES {
            self.0.run(format!("node stop --data-dir routine-trial/{name}"));
        }
    }
}

#[test]
fn nightly_routine_recalls_its_findings_after_the_leader_is_killed() {
    let mut guided = Guided(Lab::new(3));
    let lab = &mut guided.0;
    lab.await_feature_level();
    lab.sh(from_guide("routines", "## Set up")).ok();
    lab.sh(from_guide("routines", "## Create the routine")).ok();
    let first = next_task(lab, "nightly", "");
    let night = tape(lab, &first);
    assert_eq!(text(&night, "tool", "recall"), "No item matches.");
    assert!(text(&night, "kind", "scheduled").contains("(Europe/Prague)"));
    assert_eq!(night.iter().filter(|entry| entry["kind"] == "job").count(), 3);

    let leader = lab.json("cluster status")["leader_id"].as_u64().unwrap();
    lab.kill(leader);
    MACHINES.iter().for_each(|name| lab.await_job_on(name));
    lab.ok("schedule run nightly");
    let second = next_task(lab, "nightly", &first);
    let next_night = tape(lab, &second);
    let recalled = text(&next_night, "tool", "recall");
    let item: Value = serde_json::from_str(recalled.lines().nth(1).unwrap()).unwrap();
    assert!(item["origin"].as_str().unwrap().contains(&first), "{item}");
    for entry in night
        .iter()
        .filter(|entry| entry["kind"] == "tool_result" && entry["work_id"] != "")
    {
        let finding = entry["text"].as_str().unwrap().trim();
        assert!(
            item["text"].as_str().unwrap().contains(finding),
            "{item} lacks {finding}"
        );
    }
    let items = lab.json("memory ls")["items"].clone();
    assert_eq!(
        (items.as_array().unwrap().len(), &items[0]["task_id"]),
        (1, &json!(second))
    );
    assert_eq!(lab.field(format!("task get {second}"), "schedule"), "nightly");

    lab.sh(from_guide("routines", "## Run it again"))
        .exits(0, "Recalled items");
    lab.sh(from_guide("routines", "## Clean up")).ok();
}

#[test]
fn follow_up_has_the_conversation_and_acts_as_its_caller() {
    let mut lab = lab_with_model(1);
    lab.add_node("web-1");
    lab.sh(from_guide("tasks", "## Continue a conversation"))
        .exits(0, "You said: The door code is 4711");
    let start = "task start --model echo --capability web-1:echo --max-turns 7 --no-wait -o name";
    let first = lab.ok(format!("{start} --instructions terse '/slow 100000'"));
    lab.run(format!("task start hi --after {first}"))
        .exits(7, "E2330");
    lab.ok(format!("task cancel {first}"));

    lab.ok("operator add bob --role operator --out bob.json");
    lab.ok("context add bob --credential bob.json");
    let short = first[..25].to_lowercase();
    let calls = "/call web-1_echo {}";
    let second = lab.ok(format!(
        "task start '{calls}' --after {short} --context bob --no-wait -o name"
    ));
    assert_eq!(text(&tape(&lab, &second), "kind", "instructions"), "terse");
    let got = lab.json(format!("task get {second}"));
    let settings = json!([got["owner"], got["after"], got["max_turns"]]);
    assert_eq!(settings, json!(["bob", first, 7]));
    let third = lab.run(format!("task start /history --after {second}"));
    third.exits(0, "You said: /slow 100000");
    third.exits(0, "/call web-1_echo");

    lab.add_viewer("vera");
    lab.run(format!("task start hi --after {second} --context vera"))
        .exits(3, "E0206");
    assert_eq!(lab.field(format!("task get {first}"), "title"), "/slow 100000");
    assert_eq!(lab.field(format!("task get {first} --context vera"), "title"), "");
    lab.run("task start hi").exits(2, "--model");
    lab.run("task start --model echo --memory project:lab")
        .exits(2, "--memory=project:lab");
    lab.run("task start hi --after ''").exits(2, "--after");
    lab.set_access_policy("forbid");
    lab.run(format!("task start hi --after {second}"))
        .exits(3, "E0220");
}

#[test]
fn tape_with_memory_is_only_for_those_who_may_read_the_scope() {
    let lab = lab_with_model(1);
    lab.ok("operator add bob --role admin --out bob.json");
    lab.ok("context add bob --credential bob.json");
    let start = |rest: &str| {
        let id = lab.ok(format!("task start --model echo --no-wait -o name {rest}"));
        tape(&lab, &id);
        id
    };
    let private = start(r#"'/call remember {"text": "quokka"}' --memory"#);
    let plain = start("wombat");
    lab.ok("project set team --member admin --member bob");
    let shared = start("numbat --memory=project:team");
    // This task has another scope, but repeats the conversation of the private one.
    let continued = start(&format!("/history --after {private} --memory=project:team"));
    for id in [&private, &continued] {
        lab.run(format!("task tape {id} --context bob")).exits(3, "E2331");
        lab.run(format!("task start /history --after {id} --memory --context bob"))
            .exits(3, "E2331");
        assert_eq!(lab.field(format!("task get {id} --context bob"), "title"), "");
    }
    lab.run(format!("task tape {shared} --context bob"))
        .exits(0, "numbat");
    let last = start("bilby");
    let found = |word: &str| lab.ok(format!("search {word} -o json"));
    palyra_tests::lab::wait_for("the search index", || found("bilby").contains(&last));
    assert!(found("wombat").contains(&plain));
    assert!(!found("quokka").contains(&private));
}

#[test]
fn model_uses_memory_within_its_scope() {
    let lab = lab_with_model(1);
    let call = |line: &str, flag: &str| lab.run(format!("task start --model echo '/call {line}' {flag}"));
    call(
        r#"remember {"text": "The boiler is noisy", "key": "boiler"}"#,
        "--memory",
    )
    .exits(0, "remembered as");
    call(r#"remember {"text": "x", "scope": "project:p"}"#, "--memory").exits(0, "no argument \"scope\"");
    call(r#"remember {"text": " "}"#, "--memory").exits(0, "refused*empty");
    call(r#"forget {"key": "boiler"}"#, "--memory-read-only").exits(0, "no such tool*recall");
    call("recall {}", "--memory=operator:nobody").exits(8, "nobody");

    lab.ok("memory model echo");
    lab.until("memory status", |now| now["embedded"] == 1);
    let requests = || lab.ok("journal ls --action model.called -o name").lines().count();
    let before = requests();
    call(r#"recall {"query": "boiler"}"#, "--memory-read-only")
        .exits(0, "a model in task*stored_at*is noisy");
    // Two turns, and the query's vector.
    palyra_tests::lab::wait_for("three model calls", || requests() == before + 3);
    call(r#"forget {"key": "boiler"}"#, "--memory").exits(0, "forgotten");
    assert_eq!(lab.ok("memory ls -o name"), "");
}

#[test]
fn routine_reads_back_and_reports_what_blocks_it() {
    let mut lab = lab_with_model(1);
    lab.add_node("web-1");
    lab.add_worker();
    lab.add_viewer("vera");
    lab.set_access_policy("permit");
    let create = |flags: &str| lab.run(format!("schedule create r --cron @yearly {flags}"));
    let task = "--task '/call csv-sum {}' --model echo --capability web-1:echo";
    create("--task hi").exits(2, "--model");
    create("--node web-1 --capability echo --memory").exits(2, "--task");
    create("--node web-1 --capability echo --tool csv-sum").exits(2, "--tool");
    create(&format!("{task} --waves 1")).exits(2, "--waves");
    create(&format!("{task} --capability web-1:absent")).exits(8, "E0602");
    let flags =
        "--tool csv-sum --memory-read-only --system secret --max-turns 3 --deadline 9m --step-timeout 7s";
    create(&format!("{task} {flags}")).exits(0, "each run of csv-sum needs its own approval");
    let it = lab.json("schedule get r")["task"].clone();
    let (job, memory) = (&it["tools"][0]["job"], &it["tools"][2]["memory"]);
    assert_eq!(
        json!([
            it["instructions"],
            it["max_turns"],
            it["timeout_ms"],
            job["device_id"],
            job["timeout_ms"]
        ]),
        json!(["secret", 3, 540_000, "web-1", 7_000])
    );
    assert_eq!(memory["read_only"], true);
    for read in ["get r", "ls"] {
        let shown = lab.ok(format!("schedule {read} -o json --context vera"));
        assert!(
            shown.contains("csv-sum") && !shown.contains("/call") && !shown.contains("secret"),
            "{shown}"
        );
    }

    lab.ok("schedule run r");
    lab.until("schedule get r", |now| now["state"] == "unapproved");
    lab.ok(format!("task cancel {}", next_task(&lab, "r", "")));
    for (cause, problem, cure) in [
        (
            "budget set none --tokens 0 --per day",
            "budget none",
            "budget rm none",
        ),
        (
            "node cordon web-1 --reason test",
            "cannot use*web-1 is cordoned",
            "node uncordon web-1",
        ),
        (
            "provider rm trial",
            "no provider offers the model echo",
            "provider set trial --url test --model echo",
        ),
    ] {
        lab.ok(cause);
        lab.run("schedule ls --state blocked").exits(0, problem);
        lab.ok(cure);
        assert_eq!(lab.field("schedule get r", "state"), "active");
    }
}

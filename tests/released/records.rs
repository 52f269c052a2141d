//! A release's stored records and its backup, and commands for each kind of record in a cluster of two builds.

use palyra_tests::hands::{Hands, lost, text};
use palyra_tests::released::{Build, Release, StoredCluster};
use serde_json::Value;

use crate::upgrade::await_same_state;

/// Removes the fields that change as soon as the cluster runs: a receiver retries, and a rollout goes on.
fn lasting_fields(noun: &str, mut item: Value) -> Value {
    let changing: &[&str] = match noun {
        "notify" => &[
            "state",
            "unsent",
            "oldest_unsent_at_ms",
            "failing_since_at_ms",
            "problem",
            "fix",
        ],
        "rollout" if item["ended_at_ms"] == 0 => &["waits_for", "targets", "revision"],
        "deployment" => &["nodes"],
        "team" => &["online"],
        _ => &[],
    };
    let fields = item.as_object_mut().unwrap();
    fields.retain(|name, _| !changing.contains(&name.as_str()));
    item
}

/// Checks that each list that the release saved in `lists/` is still there with the same values. `except` names lists
/// to leave out, besides those of nodes and devices, which change with time.
pub(crate) fn check_lists(stored: &StoredCluster, operator: &Hands, except: &[&str]) {
    let mut changes = Vec::new();
    for entry in stored.dir.join("lists").read_dir().unwrap() {
        let path = entry.unwrap().path();
        let noun = path.file_stem().unwrap().to_str().unwrap();
        if except.contains(&noun) || ["node", "device"].contains(&noun) {
            continue;
        }
        let saved = std::fs::read(&path).unwrap();
        let saved: Value = serde_json::from_slice(&saved).unwrap();
        let words: Vec<&str> = noun.split('-').chain(["ls"]).collect();
        let items = |list: &Value| -> Value {
            let items = list["items"].as_array().unwrap().iter();
            items.map(|item| lasting_fields(noun, item.clone())).collect()
        };
        let lost = lost(&items(&saved), &items(&operator.ask(&words)));
        changes.extend(lost.iter().map(|change| format!("{noun}{change}")));
    }
    assert_eq!(changes, [""; 0]);
}

/// The current programs restore the release's backup.
pub(crate) fn released_backup_restores(_: &Release, stored: &mut StoredCluster) {
    let mut operator = stored.hands(Build::Current);
    operator.home = stored.dir.join("restored-operator");
    let [backup, kek, dir] = ["cluster.backup", "r1/kek.key", "r4"].map(|name| text(&stored.dir.join(name)));
    let place = ["--data-dir", &dir, "--name=r4", "--base-port=7470"];
    operator.ask(&[&["backup", "restore", &backup, "--kek", &kek], &place[..]].concat());
    stored.start(4, Build::Current);
    operator.until(&["cluster", "status"], |status| status["leader_id"] != 0);
    // A restore adds an admin, who cannot read the first one's memory. It also suspends enrolment keys, pauses rollouts
    // and deployments, and holds schedules back until cluster wall time is known.
    let changed = [
        "deployment",
        "memory",
        "operator",
        "pairing-key",
        "rollout",
        "schedule",
        "token",
    ];
    check_lists(stored, &operator, &changed);
    for noun in ["deployment", "rollout"] {
        let names = |list: &Value| {
            Vec::from_iter(
                list["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|it| it["name"].clone()),
            )
        };
        if let Ok(saved) = std::fs::read(stored.dir.join(format!("lists/{noun}.json"))) {
            let saved = serde_json::from_slice(&saved).unwrap();
            assert_eq!(names(&operator.ask(&[noun, "ls"])), names(&saved), "{noun}");
        }
    }
    assert_eq!(operator.ask(&["schedule", "ls"])["items"][0]["name"], "nightly");
    assert_eq!(operator.ask(&["journal", "verify"])["intact"], true);
}

/// Until the feature level rises, a current replica writes exactly what the release writes, whichever build proposes.
pub(crate) fn mixed_builds_keep_same_state(_: &Release, stored: &mut StoredCluster) {
    std::fs::create_dir(stored.dir.join("backups")).unwrap();
    stored.start(1, Build::Released);
    stored.start(2, Build::Released);
    stored.start(3, Build::Current);
    let capabilities = text(&stored.dir.join("example/capabilities.toml"));
    let old = stored.hands(Build::Released);
    let node = old.agent("node", "node", &["--capabilities", &capabilities]);
    old.online("example");
    let rounds = [
        ("a", Build::Released, "127.0.0.1:7441"),
        ("b", Build::Released, "127.0.0.1:7461"),
        ("c", Build::Current, "127.0.0.1:7441"),
        ("d", Build::Current, "127.0.0.1:7461"),
    ];
    for (tag, build, endpoint) in rounds {
        let operator = stored.hands(build);
        run_commands(&operator, &commands(tag, &text(&stored.dir)), endpoint);
        await_same_state(&operator);
    }
    node.stop();
}

/// Runs each line at the replica `endpoint`. All must succeed.
pub(crate) fn run_commands(operator: &Hands, lines: &str, endpoint: &str) {
    for line in lines.lines() {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        words.extend(["--endpoint", endpoint]);
        let answer = operator.say(&words);
        let program = operator.program.display();
        assert_eq!(answer.code, 0, "{program} at {endpoint}: {line}\n{}", answer.err);
    }
}

/// Returns commands that add an operator, create one record of each kind as that operator, and remove the operator.
pub(crate) fn commands(tag: &str, dir: &str) -> String {
    let own = format!("--context op-{tag}");
    format!(
        "operator add op-{tag} --role admin --out {dir}/op-{tag}.json
         context add op-{tag} --credential {dir}/op-{tag}.json
         context use local
         {own} cluster join-token --name spare-{tag}
         {own} pairing ticket
         {own} token create first --role operator
         {own} token create second --role viewer
         {own} token revoke second
         {own} session create
         {own} node invoke example echo
         {own} node invoke example notes.append --no-wait
         {own} grant create --run new --tool csv-sum --summary a-test
         {own} schedule create job-{tag} --every 1h --node example --capability echo
         {own} schedule create run-{tag} --every 1h --tool csv-sum
         {own} schedule run job-{tag}
         {own} provider set extra-{tag} --url test --model echo-{tag}
         {own} model ask echo-{tag} hello
         {own} task start hello --model echo-{tag}
         {own} budget set day-{tag} --tokens 1M --per day
         {own} backup schedule --every 24h --to {dir}/backups
         operator remove op-{tag} --reason left"
    )
}

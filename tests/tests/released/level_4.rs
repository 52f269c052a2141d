//! The features of level 4: their stored records, their backup, and their commands in a cluster of two builds.

use palyra_tests::hands::{Hands, lost, text};
use palyra_tests::released::{Build, Release, Relics};
use serde_json::Value;

use crate::upgrade::await_same_state;

/// The lists that a release saved in `lists/`, besides those of nodes and devices, which change with time.
const LISTS: [&str; 8] = [
    "budget", "job", "operator", "provider", "schedule", "secret", "task", "token",
];

/// Checks that each saved list is still there with the same values. `except` names lists to leave out.
pub(crate) fn check_lists(relics: &Relics, operator: &Hands, except: &[&str]) {
    for noun in LISTS.into_iter().filter(|noun| !except.contains(noun)) {
        let saved = std::fs::read(relics.dir.join(format!("lists/{noun}.json"))).unwrap();
        let saved: Value = serde_json::from_slice(&saved).unwrap();
        let now = operator.ask(&[noun, "ls"]);
        assert_eq!(lost(&saved["items"], &now["items"]), [""; 0], "{noun} ls");
    }
}

/// Today's programs restore the release's backup.
pub(crate) fn restore(release: &Release, relics: &mut Relics) {
    if release.level < 4 {
        return;
    }
    let mut operator = relics.hands(Build::Today);
    operator.home = relics.dir.join("restored-operator");
    let [backup, kek, dir] = ["cluster.backup", "r1/kek.key", "r4"].map(|name| text(&relics.dir.join(name)));
    let place = ["--data-dir", &dir, "--name=r4", "--base-port=7470"];
    operator.ask(&[&["backup", "restore", &backup, "--kek", &kek], &place[..]].concat());
    relics.start(4, Build::Today);
    operator.until(&["cluster", "status"], |status| status["leader_id"] != 0);
    // A restore adds an admin, and holds schedules back until it knows the time.
    check_lists(relics, &operator, &["operator", "schedule", "token"]);
    assert_eq!(operator.ask(&["schedule", "ls"])["items"][0]["name"], "nightly");
    assert_eq!(operator.ask(&["journal", "verify"])["intact"], true);
}

/// Below the next feature level, today's replica writes exactly what the release writes, whichever build proposes.
pub(crate) fn mixed_builds_agree(release: &Release, relics: &mut Relics) {
    if release.level < 4 {
        return;
    }
    std::fs::create_dir(relics.dir.join("backups")).unwrap();
    relics.start(1, Build::Released);
    relics.start(2, Build::Released);
    relics.start(3, Build::Today);
    let capabilities = text(&relics.dir.join("example/capabilities.toml"));
    let old = relics.hands(Build::Released);
    let node = old.agent("node", "node", &["--capabilities", &capabilities]);
    old.online("example");
    let rounds = [
        ("a", Build::Released, "127.0.0.1:7441"),
        ("b", Build::Released, "127.0.0.1:7461"),
        ("c", Build::Today, "127.0.0.1:7441"),
        ("d", Build::Today, "127.0.0.1:7461"),
    ];
    for (tag, build, endpoint) in rounds {
        let operator = relics.hands(build);
        for line in commands(tag, &text(&relics.dir)).lines() {
            let mut words: Vec<&str> = line.split_whitespace().collect();
            words.extend(["--endpoint", endpoint]);
            let answer = operator.say(&words);
            assert_eq!(answer.code, 0, "{build:?} at {endpoint}: {line}\n{}", answer.err);
        }
        await_same_state(&operator);
    }
    node.stop();
}

/// An operator leaves work of each kind behind and is removed, with other writes in between.
fn commands(tag: &str, dir: &str) -> String {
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
         {own} model ask echo hello
         {own} task start hello --model echo
         {own} budget set day-{tag} --tokens 1M --per day
         {own} provider set extra-{tag} --url test --model echo-{tag}
         {own} backup schedule --every 24h --to {dir}/backups
         operator remove op-{tag} --reason left"
    )
}

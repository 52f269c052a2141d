//! Enrolment keys on real processes: the guide's commands, approval of a selection, failovers, rotations and restores.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::mpsc;
use std::time::Duration;

use palyra_node::pair::PairMethod;
use palyra_node::{PairConfig, Paired, pair};
use palyra_pki::enrolment::KeyFile;
use palyra_pki::ticket::Secret;
use palyra_tests::clock::Clock;
use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::node::PairLog;
use serde_json::Value;
use zeroize::Zeroizing;

fn lab(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab
}

fn enrol(dir: &str, file: &str) -> String {
    format!("node pair --data-dir {dir} --name till --ticket-file {file}")
}

fn column(list: &Value, field: &str) -> Vec<String> {
    let items = list["items"].as_array().unwrap().iter();
    items
        .map(|item| item[field].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn guide_enrols_a_machine_with_one_command() {
    let lab = lab(1);
    let guide = std::fs::read_to_string("../docs/guides/enrolment.md").unwrap();
    let commands = guide
        .split("```sh\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let again = "palyra node start --ticket-file shops.key";
    let run = lab.sh(format!(
        "export PALYRA_NODE_DIR=one; trap 'palyra node stop' EXIT\n{commands}{again}"
    ));
    run.exits(0, "already enrolled");
    assert!(run.has("shops*active*1/300") && run.has("site=brno"), "{run}");
    assert_eq!(lab.json("pairing key get SHOPS")["used"], 1);
    assert_eq!(lab.sh("stat -c %a shops.key").ok(), "600");

    // No command overwrites the key file, and a key that cannot be saved does not stay usable.
    lab.run("pairing key create other --uses 1 --file shops.key")
        .exits(11, "exists");
    lab.run("pairing ticket --file shops.key")
        .exits(11, "does not contain a ticket");
    lab.run("pairing key create shops --uses 1 --file new.key")
        .exits(11, "E2105");
    assert!(!lab.path().join("new.key").exists());
    assert!(
        lab.run("pairing key create full --uses 1 >/dev/full")
            .has("the key was revoked")
    );
    assert_eq!(
        column(&lab.json("pairing key ls"), "status"),
        ["active", "revoked"]
    );

    lab.sh(r"printf '\xef\xbb\xbf%s\r\n' $(cat shops.key) >windows.key")
        .ok();
    lab.ok(enrol("two", "windows.key"));
    wrong_proofs_are_limited_and_stay_out_of_the_log(&lab);
    lab.run("pairing key revoke shops --devices")
        .exits(2, "3 devices*--yes");
    lab.run("pairing key revoke shops --devices --yes")
        .exits(0, "3 revoked");
    assert_eq!(column(&lab.json("device ls"), "status"), ["revoked"; 3]);
    assert!(lab.run(enrol("four", "shops.key")).has("E2103"));
    lab.run("node run --data-dir two --ticket-file shops.key").exits(
        3,
        "node stop*node pair*--replace --ticket-file shops.key*node start",
    );
    keys_are_accepted_as_people_type_and_save_them(&lab);
}

fn keys_are_accepted_as_people_type_and_save_them(lab: &Lab) {
    let create = "pairing key create --uses 9 --approve";
    lab.ok(format!("{create} Padded -l 'site = oslo' >table.key"));
    assert_eq!(lab.json("pairing key get padded")["labels"]["site"], "oslo");
    lab.ok(enrol("five", "table.key"));
    for options in ["named -o name", "piped --file -"] {
        KeyFile::parse(&lab.ok(format!("{create} {options}"))).unwrap();
    }
    lab.sh(": >empty.key").ok();
    lab.run(enrol("six", "empty.key")).exits(2, "empty.key is empty");
    for (options, cause) in [
        ("-l 'site=oslo role=till'", "several labels"),
        ("-l site=oslo -l 'site =brno'", "given twice"),
        ("--ttl 90", "has no unit"),
    ] {
        lab.run(format!("{create} refused {options}")).exits(2, cause);
    }
}

fn wrong_proofs_are_limited_and_stay_out_of_the_log(lab: &Lab) {
    lab.ok("pairing key create guessed --uses 1 --file guessed.key");
    let real = KeyFile::parse(&lab.sh("cat guessed.key").ok()).unwrap();
    let wrong = KeyFile {
        secret: Secret::from_bytes(&[0; 16]).unwrap(),
        ..real.clone()
    };
    let other_server = KeyFile {
        server_pin: [0; 32],
        ..KeyFile::parse(&lab.sh("cat shops.key").ok()).unwrap()
    };
    for (name, file) in [("wrong.key", wrong), ("other-server.key", other_server)] {
        std::fs::write(lab.path().join(name), file.to_text().unwrap()).unwrap();
    }
    let rows = || lab.sh("palyra journal ls -o jsonl | grep -c 'pairing\\.'").ok();
    let before = rows();
    for _ in 0..10 {
        assert!(lab.run(enrol("guesser", "wrong.key")).has("E2114"));
    }
    let limited = lab.run(enrol("guesser", "wrong.key --timeout 1ms"));
    assert!(limited.has("too many wrong proofs"), "{limited}");
    assert_eq!(rows(), before);
    // The cluster admits this machine, which discards the response. Its next try is like one after a lost response.
    assert!(lab.run(enrol("three", "other-server.key")).has("N0206"));
    lab.ok(enrol("three", "shops.key"));
    assert_eq!(lab.json("pairing key get shops")["used"], 3);
}

#[test]
fn waiting_machines_are_approved_as_a_selection() {
    let mut lab = lab(1);
    lab.ok("pairing key create vans --uses 3 --label fleet=vans --file vans.key");
    for name in ["a", "b", "c"] {
        lab.spawn(name, format!("palyra {}", enrol(name, "vans.key")));
    }
    lab.until("pairing key get vans", |key| key["pending"] == 3);
    lab.run("cluster status").exits(0, "E2101*vans");
    assert!(lab.run("doctor").has("vans is used up"));
    let metrics = lab.sh(format!("curl -s 127.0.0.1:{}/metrics", lab.port(1, 5)));
    metrics.exits(0, "palyra_enrolment_keys{status=\"used_up\"} 1");
    let ids = column(&lab.json("pairing approve --key vans --dry-run"), "id");
    lab.run("pairing approve --key vans --dry-run")
        .exits(0, "till*vans*fleet=vans");
    wait_for("the check digits", || {
        ["a", "b", "c"]
            .iter()
            .all(|name| lab.output_of(name).contains("check digits"))
    });
    lab.ok(format!("pairing reject {} --reason unexpected", ids[0]));
    let preview = lab.run("pairing approve --all");
    preview.exits(2, "2 machines*--yes");
    assert!(preview.has("till*vans fleet=vans"), "{preview}");
    let names = column(
        &lab.json(format!("pairing approve {} --yes", ids.join(" "))),
        "device_name",
    );
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), 2, "{names:?}");
    let mut codes = ["a", "b", "c"].map(|name| {
        wait_for("the machine to exit", || lab.exit_code(name).is_some());
        (
            lab.exit_code(name) == Some(0),
            lab.output_of(name).contains("rejected this machine: unexpected"),
        )
    });
    codes.sort_unstable();
    assert_eq!(codes, [(false, true), (true, false), (true, false)]);
    assert_eq!(lab.json("pairing key get vans")["used"], 2);
    lab.spawn(
        "d",
        "palyra node install --data-dir d --ticket-file vans.key --timeout 1ms",
    );
    wait_for("the wait to end", || lab.exit_code("d").is_some());
    assert!(lab.output_of("d").contains("N0210"), "{}", lab.output_of("d"));
    assert_eq!(
        column(&lab.json("pairing approve --key vans --yes"), "status"),
        ["approved"]
    );
    lab.ok(enrol("d", "vans.key"));
}

/// Runs the agent's enrolment for all machines concurrently, in a new thread, and sends each outcome.
fn enrol_at_once(machines: Vec<PairConfig>, results: mpsc::Sender<Result<Paired, String>>) {
    std::thread::spawn(move || {
        let one = async |config| {
            let outcome = pair(config, &PairLog::default()).await;
            results.send(outcome.map_err(|error| error.to_string())).unwrap();
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime
            .unwrap()
            .block_on(futures::future::join_all(machines.into_iter().map(one)));
    });
}

/// Enrols `machines` at once with a key of `uses`, and kills the leader while they do. Then revokes them all, and
/// replaces the leader again.
fn crowd_enrols_through_a_failover(machines: usize, uses: usize) {
    let mut lab = lab(3);
    lab.ok(format!(
        "pairing key create crowd --uses {uses} --approve --file crowd.key"
    ));
    let text = lab.sh("cat crowd.key").ok();
    let (results, outcomes) = mpsc::channel();
    let start = |lab: &Lab, numbers: Range<usize>| {
        let config = |number| PairConfig {
            data_dir: lab.path().join(format!("m{number}")),
            name: Some("debian".to_owned()),
            method: PairMethod::Ticket(Zeroizing::new(text.clone())),
            wait: Duration::from_secs(600),
            replace: false,
        };
        enrol_at_once(numbers.map(config).collect(), results.clone());
    };
    let leader = |lab: &Lab| {
        lab.until("cluster status", |now| now["leader_id"].as_u64() > Some(0))["leader_id"].as_u64()
    };
    let first = leader(&lab).unwrap();
    start(&lab, 0..uses * 3 / 4);
    let mut all: Vec<_> = outcomes.iter().take(uses / 8).collect();
    lab.kill(first);
    // The last machines start after the kill, so that enrolment is certain to span it.
    start(&lab, uses * 3 / 4..machines);
    drop(results);
    all.extend(outcomes);
    let admitted: BTreeSet<String> = all
        .iter()
        .flatten()
        .map(|paired| paired.device_id.clone())
        .collect();
    let refused: Vec<&String> = all.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
    assert!(
        refused.iter().all(|error| error.contains("used up")),
        "{refused:?}"
    );
    assert_eq!((admitted.len(), refused.len()), (uses, machines - uses));
    let devices = lab.json("pairing key get crowd --devices");
    assert_eq!(BTreeSet::from_iter(column(&devices, "id")), admitted);
    assert_eq!(BTreeSet::from_iter(column(&devices, "name")).len(), uses);
    assert_eq!(column(&lab.json("device ls"), "id").len(), uses);

    lab.start_replica(first);
    lab.until("cluster status", |now| now["failures_tolerated"] == 1);
    let second = leader(&lab).unwrap();
    lab.spawn("revoke", "palyra pairing key revoke crowd --devices --yes");
    lab.until("pairing key get crowd", |key| key["status"] == "revoked");
    lab.kill(second);
    lab.until("pairing key get crowd", |key| key["devices"] == 0);
    assert_eq!(column(&lab.json("device ls"), "status"), vec!["revoked"; uses]);
}

#[test]
fn use_count_is_exact_when_the_leader_is_killed() {
    crowd_enrols_through_a_failover(20, 16);
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn exactly_900_of_1000_machines_enrol_when_the_leader_is_killed() {
    crowd_enrols_through_a_failover(1_000, 900);
}

#[test]
fn key_survives_root_rotation_rekey_and_restore() {
    let mut lab = lab(1);
    lab.ok("pairing key create stock --uses 9 --approve --file stock.key");
    lab.ok("ca rotate root begin");
    for phase in ["distribute", "issue"] {
        lab.retry(format!("ca rotate root advance --from {phase}"));
    }
    lab.until("ca status", |ca| ca["phase"] == "idle");
    lab.ok("vault rekey begin");
    lab.retry("vault rekey advance");
    lab.repeat("journal ls --action vault.resealed", |rows| {
        rows.has("vault.resealed")
    });
    lab.spawn(
        "a",
        "palyra node run --data-dir a --name a --ticket-file stock.key",
    );
    lab.await_job_on("a");

    lab.ok("backup save one.backup");
    lab.ok("vault kek export --out kek.key");
    lab.lose(&[1]);
    let place = format!("--data-dir new --name r1 --base-port {}", lab.port(1, 0));
    lab.ok(format!("backup restore one.backup --kek kek.key {place}"));
    lab.sh("rm -rf r1; mv new r1").ok();
    lab.start_replica(1);
    lab.repeat("cluster status", |status| status.has("E2104*extend stock"));
    assert!(lab.run(enrol("b", "stock.key")).has("E2104"));
    lab.ok("pairing key extend stock");
    lab.ok(enrol("b", "stock.key"));
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn ephemeral_node_is_removed_once_it_is_offline() {
    let mut lab = lab(1);
    lab.ok("pairing key create ci --uses 9 --approve --ephemeral 10s --file ci.key");
    lab.spawn(
        "stays",
        "palyra node run --data-dir stays --name stays --ticket-file ci.key",
    );
    lab.await_job_on("stays");
    lab.ok(enrol("leaves", "ci.key"));
    lab.until("pairing key get ci", |key| key["devices"] == 1);
    assert_eq!(
        column(&lab.json("pairing key get ci --devices"), "name"),
        ["stays"]
    );
    lab.await_job_on("stays");
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn ephemeral_node_gets_time_to_connect_after_an_outage_of_the_cluster() {
    let mut lab = lab(1);
    lab.ok("pairing key create ci --uses 9 --approve --ephemeral 10s --file ci.key");
    lab.ok(enrol("late", "ci.key"));
    lab.lose(&[1]);
    lab.sh(r#"printf '[timers]\nsuspect_for = "1h"\n' >>r1/palyrad.toml"#)
        .ok();
    lab.start_replica(1);
    // No event shows that the leader has left the device alone, so the test outlasts the key's limit.
    std::thread::sleep(std::time::Duration::from_secs(14));
    assert_eq!(lab.json("pairing key get ci")["devices"], 1);
}

#[test]
fn pairing_again_names_the_new_device_and_how_to_revoke_the_old_one() {
    let lab = lab(1);
    lab.ok("pairing key create shops --uses 2 --approve --file shops.key");
    lab.ok(enrol("till", "shops.key"));
    lab.run(format!("{} --replace", enrol("till", "shops.key")))
        .exits(0, "now the device till-*palyra device revoke");
}

#[test]
fn machine_with_a_wrong_clock_enrols_once_and_works_when_the_clock_is_right() {
    const YEAR: i64 = 365 * 86_400;
    let lab = lab(1);
    lab.ok("pairing key create shops --uses 2 --approve --file shops.key");
    for (name, seconds) in [("ahead", YEAR), ("behind", -YEAR)] {
        let mut clock = Clock::real(lab.path()).unwrap();
        clock.shift(seconds);
        let mut palyra = "env".to_owned();
        for (variable, path) in clock.environment() {
            palyra += &format!(" {variable}='{}'", path.display());
        }
        let start =
            format!("{palyra} palyra node start --data-dir {name} --name {name} --ticket-file shops.key");
        let started = lab.sh(start);
        clock.shift(-seconds);
        let job = format!("node invoke {name} echo --timeout 5s");
        if started.code == 0 {
            lab.repeat(job, |outcome| outcome.code == 0);
        }
        lab.ok(format!("node stop --data-dir {name}"));
        started.ok();
    }
    assert_eq!(lab.json("pairing key get shops")["used"], 2);
}

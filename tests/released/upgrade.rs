//! A rolling upgrade from a release to the current build, with the leader last, while CLIs of both builds submit jobs.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};

use palyra_state::limits::FEATURE_LEVEL;
use palyra_tests::cluster::Answer;
use palyra_tests::hands::{Hands, PATIENCE, text};
use palyra_tests::released::{Build, Release, StoredCluster};
use serde_json::{Value, json};

/// The number of jobs that must finish between two steps of the upgrade.
const BETWEEN: usize = 8;
/// The capability that appends each note to a file. Its jobs run at most once.
const ONCE: &str = "notes.append";

/// The outcome of an accepted job.
struct FinishedJob {
    note: String,
    /// False if the job's session was lost, in which case the job may or may not have run.
    ran: bool,
}

/// A job's outcome, or a description of its failure.
type JobResult = Result<FinishedJob, String>;

/// No accepted job is lost, and no `once` job runs twice.
pub(crate) fn rolling_upgrade_under_load_loses_no_jobs(release: &Release, stored: &mut StoredCluster) {
    stored.start_all(Build::Released);
    let (old, new) = (stored.hands(Build::Released), stored.hands(Build::Current));
    let capabilities = text(&stored.dir.join("example/capabilities.toml"));
    let node = old.agent("node", "node", &["--capabilities", &capabilities]);
    old.online("example");

    let over = AtomicBool::new(false);
    let (tell, hear) = mpsc::channel();
    let loads = [
        (&old, "old", "echo"),
        (&new, "new", "echo"),
        (&old, "old", ONCE),
        (&new, "new", ONCE),
    ];
    let mut ended = std::thread::scope(|scope| {
        let _end = StopLoad(&over);
        for (hands, who, capability) in loads {
            let (tell, over) = (tell.clone(), &over);
            scope.spawn(move || load(hands, who, capability, &tell, over));
        }
        upgrade(release, stored, &new, &hear)
    });
    ended.extend(hear.try_iter().map(Result::unwrap));
    let noted = std::fs::read_to_string(stored.dir.join("palyra-notes.txt")).unwrap();
    compare(&ended, &noted);
    assert_eq!(new.ask(&["journal", "verify"])["intact"], true);

    // The feature level rises automatically.
    new.until(&["cluster", "status"], |status| {
        status["feature_level"] == FEATURE_LEVEL
    });
    let recovered = recover_admin(stored, 1);
    assert_eq!(recovered.code, 0, "{}", recovered.err);

    new.until(&["cluster", "upgrade", "status"], |status| {
        status["step"] == "done"
    });
    if release.level < FEATURE_LEVEL {
        no_way_back(stored);
    } else {
        // Without a new feature level, the release still opens the data that the current build wrote.
        replace(stored, &new, 1, Build::Released, &mut || {});
        replace(stored, &new, 1, Build::Current, &mut || {});
    }

    // Upgrade the node.
    node.stop();
    let node = new.agent("node", "node", &["--capabilities", &capabilities]);
    let job = new.ask(&[
        "node",
        "invoke",
        "example",
        "echo",
        "--input",
        r#"{"still":"here"}"#,
    ]);
    assert_eq!(job["result"]["still"], "here");
    node.stop();
    a_new_replica_agrees(stored, &new);
}

/// The doctor tells releases apart by their version numbers.
pub(crate) fn doctor_warns_about_a_cluster_of_two_releases(_: &Release, stored: &mut StoredCluster) {
    stored.start(1, Build::Released);
    stored.start(2, Build::Released);
    stored.start(3, Build::Current);
    let operator = stored.hands(Build::Current);
    operator.until(&["cluster", "status"], |status| {
        each(status, "reachable") == ["true".to_owned()].into()
    });
    let report = operator.say(&["doctor"]).out;
    let mixed = concat!("r2 runs 0.1.0, r3 runs ", env!("CARGO_PKG_VERSION"));
    assert!(report.contains(mixed), "{report}");
}

/// A new replica replays the release's log entries with the current code, and must reach the same state hash.
fn a_new_replica_agrees(stored: &mut StoredCluster, operator: &Hands) {
    let minted = operator.ask(&["cluster", "join-token", "--name", "r4"]);
    let mut palyrad = stored.hands(Build::Current);
    palyrad.program = stored.program(Build::Current, "palyrad");
    let token = format!("--token={}", minted["token"].as_str().unwrap());
    let folder = format!("--data-dir={}", text(&stored.dir.join("r4")));
    palyrad
        .say(&["join", &token, &folder, "--name=r4", "--base-port=7470"])
        .ok();
    stored.start(4, Build::Current);
    let status = operator.until(&["cluster", "status"], |status| {
        status["voters"] == 4 && each(status, "applied_index").len() == 1
    });
    assert_eq!(each(&status, "state_hash").len(), 1, "{status:#}");
}

/// Checks that the file has each successful job's note exactly once, and no note without a job.
fn compare(ended: &[FinishedJob], noted: &str) {
    let mut missing: BTreeSet<&str> = BTreeSet::new();
    let mut perhaps: BTreeSet<&str> = BTreeSet::new();
    for job in ended.iter().filter(|job| job.note.contains(ONCE)) {
        let notes = if job.ran { &mut missing } else { &mut perhaps };
        notes.insert(&job.note);
    }
    assert!(
        missing.len() > perhaps.len(),
        "{} sessions were lost",
        perhaps.len()
    );
    for note in noted.lines() {
        assert!(
            missing.remove(note) || perhaps.remove(note),
            "{note:?} was written twice, or for nobody"
        );
    }
    assert!(missing.is_empty(), "never written: {missing:?}");
}

/// Stops the load threads when dropped, even if the test panics.
struct StopLoad<'a>(&'a AtomicBool);

impl Drop for StopLoad<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Invokes a capability in a loop, until `over` is set.
fn load(hands: &Hands, who: &str, capability: &str, tell: &Sender<JobResult>, over: &AtomicBool) {
    for number in 1.. {
        if over.load(Ordering::Relaxed) {
            return;
        }
        let note = format!("{who} {capability} {number}");
        let input = json!({ "note": note }).to_string();
        let answer = hands.say(&[
            "node", "invoke", "example", capability, "--input", &input, "-o", "json",
        ]);
        let job: Value = serde_json::from_str(&answer.out).unwrap_or_default();
        let told = match job["state"].as_str() {
            Some("succeeded") => Ok(FinishedJob { note, ran: true }),
            Some("session_lost") if capability == ONCE => Ok(FinishedJob { note, ran: false }),
            _ => Err(format!(
                "{note}: exit code {}:\n{}{}",
                answer.code, answer.out, answer.err
            )),
        };
        let failed = told.is_err();
        if tell.send(told).is_err() || failed {
            return;
        }
    }
}

/// Upgrades all replicas under load. Returns the jobs that finished meanwhile.
fn upgrade(
    release: &Release,
    stored: &mut StoredCluster,
    operator: &Hands,
    hear: &Receiver<JobResult>,
) -> Vec<FinishedJob> {
    let mut ended = Vec::new();
    let mut work = || {
        for _ in 0..BETWEEN {
            ended.push(hear.recv_timeout(PATIENCE).unwrap().unwrap());
        }
    };
    work();
    let mut old = BTreeSet::from([1, 2, 3]);
    while !old.is_empty() {
        let named = |status: &Value| {
            old.iter()
                .copied()
                .find(|id| status["replica"] == format!("r{id}"))
        };
        let status = operator.until(&["cluster", "upgrade", "status"], |status| {
            status["step"] == "upgrade" && named(status).is_some()
        });
        let next = named(&status).unwrap();
        replace(stored, operator, next, Build::Current, &mut work);
        if old.len() == 3 {
            // A rollback is possible until all replicas are upgraded.
            replace(stored, operator, next, Build::Released, &mut work);
            replace(stored, operator, next, Build::Current, &mut work);
            if release.level < FEATURE_LEVEL {
                newer_commands_wait(release, stored, next);
            }
        }
        old.remove(&next);
    }
    ended
}

/// The release rejects a data directory at the raised feature level, and the current build still starts on it.
fn no_way_back(stored: &mut StoredCluster) {
    stored.stop(1);
    let mut palyrad = stored.hands(Build::Released);
    palyrad.program = stored.program(Build::Released, "palyrad");
    let refused = palyrad.say(&["run", "--config", &text(&stored.dir.join("r1/palyrad.toml"))]);
    assert_eq!(refused.code, 5, "{}", refused.err);
    assert!(refused.err.contains("E9104"), "{}", refused.err);
    stored.start(1, Build::Current);
}

/// Runs `palyrad admin-recover` on a replica of the current build.
fn recover_admin(stored: &StoredCluster, id: u64) -> Answer {
    let mut palyrad = stored.hands(Build::Current);
    palyrad.program = stored.program(Build::Current, "palyrad");
    let folder = text(&stored.dir.join(format!("r{id}")));
    let out = text(&stored.dir.join("recovered.json"));
    palyrad.say(&["admin-recover", "--data-dir", &folder, "--out", &out])
}

/// A new command is rejected while replicas of the release are running, because they could not apply it.
fn newer_commands_wait(release: &Release, stored: &StoredCluster, today: u64) {
    let endpoint = format!("--endpoint=127.0.0.1:{}", 7431 + 10 * today);
    if release.level == 6 {
        let refused =
            stored
                .hands(Build::Current)
                .say(&["token", "create", "new", "--shared-ownership", &endpoint]);
        return assert!(
            refused.code == 7 && refused.err.contains("feature level 7"),
            "{}",
            refused.err
        );
    }
    if release.level == 5 {
        let start = [
            "rollout",
            "start",
            "echo",
            "-l",
            "fact.cpus>0",
            "--yes",
            &endpoint,
        ];
        let refused = stored.hands(Build::Current).say(&start);
        return assert!(
            refused.code == 2 && refused.err.contains("feature level 6"),
            "{}",
            refused.err
        );
    }
    let refused = if release.level < 4 {
        recover_admin(stored, today)
    } else {
        stored
            .hands(Build::Current)
            .say(&["token", "create", "new", "--no-approve", &endpoint])
    };
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(refused.err.contains("E0115"), "{}", refused.err);
    for id in 1..=3 {
        let is_named = refused.err.contains(&format!("r{id}"));
        assert_eq!(is_named, id != today, "{}", refused.err);
    }
}

/// Restarts a replica with another build. Calls `work` while the replica is down, and again after it is back.
fn replace(stored: &mut StoredCluster, operator: &Hands, id: u64, build: Build, work: &mut impl FnMut()) {
    stored.stop(id);
    work();
    stored.start(id, build);
    work();
    await_same_state(operator);
}

/// Waits until all replicas have applied the same entries, and asserts that their state hashes are equal.
pub(crate) fn await_same_state(operator: &Hands) {
    let status = operator.until(&["cluster", "status"], |status| {
        status["leader_id"] != 0 && each(status, "applied_index").len() == 1
    });
    assert_eq!(each(&status, "state_hash").len(), 1, "{status:#}");
}

/// Returns the distinct values of one status field across the replicas.
fn each(status: &Value, field: &str) -> BTreeSet<String> {
    let replicas = status["replicas"].as_array().into_iter().flatten();
    replicas.map(|replica| replica[field].to_string()).collect()
}

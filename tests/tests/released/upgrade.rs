//! The way from a release to today's build: replica by replica, the leader last, while a node works and operators of
//! both builds ask for more.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};

use palyra_state::limits::FEATURE_LEVEL;
use palyra_tests::cluster::Answer;
use palyra_tests::hands::{Hands, PATIENCE, text};
use palyra_tests::released::{Build, Release, Relics};
use serde_json::{Value, json};

/// Jobs that end between two steps of the upgrade.
const BETWEEN: usize = 8;
/// The capability that writes each note to a file, and may run once.
const ONCE: &str = "notes.append";

/// How a job ended that was accepted.
struct Ended {
    note: String,
    /// False when the session was lost that had it: then it may have run or not.
    ran: bool,
}

/// A job, or why it is none.
type Told = Result<Ended, String>;

/// Nothing that was asked for is lost, and what may run once has not run twice.
pub(crate) fn one_by_one(release: &Release, relics: &mut Relics) {
    relics.start_all(Build::Released);
    let (old, new) = (relics.hands(Build::Released), relics.hands(Build::Today));
    let capabilities = text(&relics.dir.join("example/capabilities.toml"));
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
        let _end = Over(&over);
        for (hands, who, capability) in loads {
            let (tell, over) = (tell.clone(), &over);
            scope.spawn(move || load(hands, who, capability, &tell, over));
        }
        upgrade(release, relics, &new, &hear)
    });
    ended.extend(hear.try_iter().map(Result::unwrap));
    let noted = std::fs::read_to_string(relics.dir.join("palyra-notes.txt")).unwrap();
    compare(&ended, &noted);
    assert_eq!(new.ask(&["journal", "verify"])["intact"], true);

    // The level has risen by itself.
    new.until(&["cluster", "status"], |status| {
        status["feature_level"] == FEATURE_LEVEL
    });
    let recovered = recover_admin(relics, 1);
    assert_eq!(recovered.code, 0, "{}", recovered.err);

    new.until(&["cluster", "upgrade", "status"], |status| {
        status["step"] == "done"
    });
    no_way_back(relics);

    // The node's turn.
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
    a_new_replica_agrees(relics, &new);
}

/// A new replica applies the release's entries by today's rules. With another hash it would count as diverged.
fn a_new_replica_agrees(relics: &mut Relics, operator: &Hands) {
    let minted = operator.ask(&["cluster", "join-token", "--name", "r4"]);
    let mut palyrad = relics.hands(Build::Today);
    palyrad.program = relics.program(Build::Today, "palyrad");
    let token = format!("--token={}", minted["token"].as_str().unwrap());
    let folder = format!("--data-dir={}", text(&relics.dir.join("r4")));
    palyrad
        .say(&["join", &token, &folder, "--name=r4", "--base-port=7470"])
        .ok();
    relics.start(4, Build::Today);
    let status = operator.until(&["cluster", "status"], |status| {
        status["voters"] == 4 && each(status, "applied_index").len() == 1
    });
    assert_eq!(each(&status, "state_hash").len(), 1, "{status:#}");
}

/// Each note that a job has surely written is in the file once, and none that nobody was told of.
fn compare(ended: &[Ended], noted: &str) {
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

/// Ends the load, also when the test breaks off.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Invokes a capability again and again.
fn load(hands: &Hands, who: &str, capability: &str, tell: &Sender<Told>, over: &AtomicBool) {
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
            Some("succeeded") => Ok(Ended { note, ran: true }),
            Some("session_lost") if capability == ONCE => Ok(Ended { note, ran: false }),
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

/// Replaces all replicas while jobs end. Answers which did.
fn upgrade(release: &Release, relics: &mut Relics, operator: &Hands, hear: &Receiver<Told>) -> Vec<Ended> {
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
        replace(relics, operator, next, Build::Today, &mut work);
        if old.len() == 3 {
            // The way back is open until all are of today.
            replace(relics, operator, next, Build::Released, &mut work);
            replace(relics, operator, next, Build::Today, &mut work);
            newer_commands_wait(release, relics, next);
        }
        old.remove(&next);
    }
    ended
}

/// The release refuses a folder at the raised level, and today's build goes on with it.
fn no_way_back(relics: &mut Relics) {
    relics.stop(1);
    let mut palyrad = relics.hands(Build::Released);
    palyrad.program = relics.program(Build::Released, "palyrad");
    let refused = palyrad.say(&["run", "--config", &text(&relics.dir.join("r1/palyrad.toml"))]);
    assert_eq!(refused.code, 5, "{}", refused.err);
    assert!(refused.err.contains("E9104"), "{}", refused.err);
    relics.start(1, Build::Today);
}

/// Asks the replica, which is of today, to let an admin in.
fn recover_admin(relics: &Relics, id: u64) -> Answer {
    let mut palyrad = relics.hands(Build::Today);
    palyrad.program = relics.program(Build::Today, "palyrad");
    let folder = text(&relics.dir.join(format!("r{id}")));
    let out = text(&relics.dir.join("recovered.json"));
    palyrad.say(&["admin-recover", "--data-dir", &folder, "--out", &out])
}

/// A command that the release does not know is refused as long as replicas of it serve, which would stop at it.
fn newer_commands_wait(release: &Release, relics: &Relics, today: u64) {
    let refused = if release.level < 4 {
        recover_admin(relics, today)
    } else {
        let endpoint = format!("--endpoint=127.0.0.1:{}", 7431 + 10 * today);
        relics
            .hands(Build::Today)
            .say(&["token", "create", "new", "--no-approve", &endpoint])
    };
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(refused.err.contains("E0115"), "{}", refused.err);
    for id in 1..=3 {
        let is_named = refused.err.contains(&format!("r{id}"));
        assert_eq!(is_named, id != today, "{}", refused.err);
    }
}

/// Stops a replica and starts it as another build, with `work` while it is away and once it is back.
fn replace(relics: &mut Relics, operator: &Hands, id: u64, build: Build, work: &mut impl FnMut()) {
    relics.stop(id);
    work();
    relics.start(id, build);
    work();
    await_same_state(operator);
}

/// Replicas that have applied the same entries have the same state, whatever their build.
pub(crate) fn await_same_state(operator: &Hands) {
    let status = operator.until(&["cluster", "status"], |status| {
        status["leader_id"] != 0 && each(status, "applied_index").len() == 1
    });
    assert_eq!(each(&status, "state_hash").len(), 1, "{status:#}");
}

/// The different values that the replicas have of something.
fn each(status: &Value, field: &str) -> BTreeSet<String> {
    let replicas = status["replicas"].as_array().into_iter().flatten();
    replicas.map(|replica| replica[field].to_string()).collect()
}

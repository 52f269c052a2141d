//! Replays the logs that released builds of apply have recorded, and compares the state hash after every entry.
//!
//! Replicas of neighbouring releases compare these hashes, and one that differs stops. So if this test fails, a change
//! to apply lacks a feature level. Never record a release's log again to make the test pass.
//!
//! `logs/RELEASE.txt.xz` holds several histories, each from an empty state. A line `history` starts one. Every other
//! line is an entry: its time, the start of the state hash after it, and its bytes in hexadecimal. An entry
//! without bytes is a restore from a backup, and one with [`HELD_RESTORE`] is a restore that holds the cluster.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::Command as Process;

use palyra_state::{Actor, Applied, Command, MemRead, Position, apply, cluster, decode, limits, state_hash};
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;

use crate::kit::{self, World, operator};
use crate::props::{history, play};

/// The releases with a recorded log, and their feature levels.
const RELEASES: [(&str, u32); 2] = [("0.4.0", 6), ("0.5.0", 7)];
/// How many hexadecimal digits of each hash are kept. A hash depends on all earlier ones, so a difference persists.
const HASH_DIGITS: usize = 8;
/// The bytes that stand for a held restore. No encoded entry starts with a zero.
const HELD_RESTORE: [u8; 1] = [0];

/// The time and the bytes of each entry of one history.
type Log = Vec<(u64, Vec<u8>)>;

/// A state that applies entries as a replica does.
#[derive(Default)]
struct Replica {
    state: MemRead,
    index: u64,
}

impl Replica {
    fn apply(&mut self, at: u64, bytes: &[u8]) -> (Command, Applied) {
        self.index += 1;
        let position = Position {
            term: 1,
            index: self.index,
        };
        let envelope = decode(bytes).unwrap();
        let applied = apply(&self.state, position, at, &envelope, bytes);
        self.state.absorb(&applied.writes);
        (envelope.command, applied)
    }

    fn restore(&mut self, at: u64, bytes: &[u8]) {
        let mut world = World {
            state: std::mem::take(&mut self.state),
            index: self.index,
            at,
            ..World::new()
        };
        if bytes == HELD_RESTORE {
            kit::backup::restore_held(&mut world);
        } else {
            kit::backup::restore(&mut world, true);
        }
        self.state = world.state;
        self.index = world.index;
    }

    /// A random history may rise above a release's level. A real cluster rises only when no replica has that release.
    fn is_above(&self, level: u32) -> bool {
        palyra_state::cluster::cluster(&self.state).is_some_and(|cluster| cluster.feature_level > level)
    }

    fn hash(&self) -> String {
        state_hash(&self.state).to_string()[..HASH_DIGITS].to_owned()
    }
}

fn is_restore(bytes: &[u8]) -> bool {
    bytes.is_empty() || bytes == HELD_RESTORE
}

fn to_hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        write!(text, "{byte:02x}").unwrap();
    }
    text
}

fn from_hex(text: &str) -> Vec<u8> {
    let starts = (0..text.len()).step_by(2);
    starts
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
        .collect()
}

#[test]
fn released_log_replays_to_the_same_state_hashes() {
    assert_eq!(
        RELEASES.last().unwrap().1,
        limits::RELEASED_FEATURE_LEVEL,
        "record the new release's log"
    );
    for (release, level) in RELEASES {
        let path = format!("tests/logs/{release}.txt.xz");
        let unpacked = Process::new("xz")
            .args(["-dc", &path])
            .output()
            .expect("xz is installed");
        let text = String::from_utf8(unpacked.stdout).unwrap();
        let mut replica = Replica::default();
        let mut accepted = BTreeSet::new();
        for (number, line) in (1..).zip(text.lines()) {
            let [at, hash, entry] = line.split(' ').collect::<Vec<_>>()[..] else {
                assert_eq!(line, "history");
                replica = Replica::default();
                continue;
            };
            if replica.is_above(level) {
                continue;
            }
            let at = at.parse().unwrap();
            let entry = from_hex(entry);
            if is_restore(&entry) {
                replica.restore(at, &entry);
                assert_eq!(replica.hash(), hash, "{path}:{number}: a restore");
                continue;
            }
            let (command, applied) = replica.apply(at, &entry);
            if replica.is_above(level) {
                continue;
            }
            assert_eq!(
                replica.hash(),
                hash,
                "{path}:{number}: release {release} writes other bytes for {command:?}; now: {:?} {:?}",
                applied.reply,
                applied.rows
            );
            if applied.reply.is_ok() {
                accepted.insert(format!("command.{}", command.name()));
            }
        }
        let mut missing = crate::golden::released_commands(level);
        missing.retain(|name| !accepted.contains(name));
        assert!(missing.is_empty(), "{path} never applies {missing:?}");
    }
}

/// The histories of the scripts, and random ones of each length that selects other domains or levels.
fn candidates() -> Vec<Log> {
    let mut logs = vec![restored().log, unusual_text().log, failover().log, held().log];
    let mut scripts: Vec<_> = std::fs::read_dir("tests/scripts")
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    scripts.sort();
    for path in scripts {
        let mut world = World::new();
        world.checked = false;
        crate::scripts::play(&mut world, &std::fs::read_to_string(path).unwrap());
        logs.push(world.log);
    }
    let mut runner = TestRunner::deterministic();
    for length in [240; 24]
        .into_iter()
        .chain([236; 8])
        .chain([122; 6])
        .chain([121; 4])
    {
        let steps = proptest::collection::vec(history::step(), length)
            .new_tree(&mut runner)
            .unwrap();
        logs.push(play(&steps.current()).log);
    }
    logs
}

/// A history with a restore, and the commands for backups.
fn restored() -> World {
    let mut world = history::fleet();
    world.raise_level(limits::FEATURE_LEVEL);
    world.log.push((world.at, Vec::new()));
    kit::backup::restore_and_go_on(&mut world);
    world
}

/// A history with a drill, a spare that takes a voter's place, and a change of a replica's kind.
fn failover() -> World {
    let mut world = crate::placement::with_spare();
    world.accept(operator("root"), kit::placement::drill(&[2]));
    for sequence in [1, 3] {
        world.accept(operator("root"), kit::placement::test_write(&world, sequence));
    }
    world.advance(2 * limits::MINUTE);
    world.accept(Actor::System, cluster::ReplaceVoter { voter: 1, spare: 2 });
    crate::placement::set_status(&mut world, 2, cluster::ReplicaStatus::Voter);
    crate::placement::set_status(&mut world, 1, cluster::ReplicaStatus::Learner);
    let standby = kit::placement::set_kind(1, cluster::ReplicaKind::Standby);
    world.accept(operator("root"), standby);
    world
}

/// A history with a correction of log time, an extended root, and a held restore.
fn held() -> World {
    let mut world = history::fleet();
    world.raise_level(limits::FEATURE_LEVEL);
    world.advance(2 * limits::DAY);
    world.pair("late");
    crate::time_jumps::reset(&mut world, limits::DAY);
    let extend = palyra_state::ca::ExtendRoot {
        number: 1,
        der: "extended root".into(),
    };
    world.accept(kit::replica(1), extend);
    world.log.push((world.at, HELD_RESTORE.to_vec()));
    kit::backup::restore_held(&mut world);
    world.accept(operator("restored"), palyra_state::backup::Open::default());
    world
}

/// A history in which apply stores characters that newer compilers may know, and a step that level 7 refuses.
fn unusual_text() -> World {
    const TEXT: &str = "a\u{1fae9} b\u{1faff} e\u{301} \u{2ffff}\u{ad}\u{a0} \"'\\";
    let mut fleet = crate::rollouts::fleet::Fleet::of(1);
    fleet.offer(palyra_state::bundles::INSTALL);
    kit::deployments::push(&mut fleet.world, "1");
    let mut fleet = fleet.guarded(0);
    let mut set = kit::deployments::set("shop", "1");
    set.spec.settings.insert("greeting".to_owned(), TEXT.to_owned());
    set.spec.overrides.push(palyra_state::deployments::Override {
        labels: [("site".to_owned(), "north".to_owned())].into(),
        device_id: None,
        settings: set.spec.settings.clone(),
    });
    fleet.world.accept(operator("root"), set.clone());
    fleet.lead();
    let mut world = fleet.world;
    let stored = |(_, value): (&[u8], &[u8])| String::from_utf8_lossy(value).contains("b\\u{1faff}");
    assert!(
        world.state.iter().any(stored),
        "the approval's summary has the settings"
    );
    set.spec.selector = format!("{TEXT} {TEXT}");
    world.run(operator("root"), set);

    world.checked = false;
    world.accept(operator("root"), kit::models::command("set_provider", 0));
    world.accept(operator("root"), kit::tasks::with_memory(&world));
    for verb in ["claim", "append"] {
        world.accept(Actor::System, kit::tasks::command(&world, verb));
    }
    world.run(Actor::System, kit::tasks::remember(&world));
    world
}

/// Applies a history. Returns its lines, and its cases: each command with its outcome, and each journal action.
fn record(log: &Log) -> (String, BTreeSet<String>) {
    let mut replica = Replica::default();
    let mut lines = "history\n".to_owned();
    let mut cases = BTreeSet::new();
    for (at, bytes) in log {
        if is_restore(bytes) {
            replica.restore(*at, bytes);
            writeln!(lines, "{at} {} {}", replica.hash(), to_hex(bytes)).unwrap();
            continue;
        }
        let (command, applied) = replica.apply(*at, bytes);
        writeln!(lines, "{at} {} {}", replica.hash(), to_hex(bytes)).unwrap();
        let level = cluster::cluster(&replica.state).map(|cluster| cluster.feature_level);
        let is_newest = level == Some(limits::FEATURE_LEVEL);
        let outcome = applied
            .reply
            .map_or_else(|reject| reject.code(), |_| "ok".to_owned());
        cases.insert(format!("{} {outcome} {is_newest}", command.name()));
        cases.extend(
            applied
                .rows
                .into_iter()
                .map(|row| format!("{} {is_newest}", row.action)),
        );
    }
    (lines, cases)
}

/// Writes the log of this build to the file that `PALYRA_RECORD_LOG` names: see `tests/released/README.md`.
#[test]
#[ignore = "run for a release, with PALYRA_RECORD_LOG"]
fn record_the_log_of_this_release() {
    let Some(path) = std::env::var_os("PALYRA_RECORD_LOG") else {
        return;
    };
    let mut text = String::new();
    let mut covered = BTreeSet::new();
    for log in candidates() {
        let (lines, cases) = record(&log);
        if !cases.is_subset(&covered) {
            covered.extend(cases);
            text += &lines;
        }
    }
    std::fs::write(path, text).unwrap();
}

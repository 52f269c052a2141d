//! Kills a real process with SIGKILL after each of its writes, and checks its data directory.
//!
//! The test runs its own binary as a child, the victim. The victim writes numbered batches, syncs occasionally, and
//! prints each step. The test kills it after the n-th step, opens the directory and compares. No test sleeps.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

mod script;

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use palyra_storage::{Engine, Options, RocksEngine};
use script::{batch, survived};

/// The environment variable that makes the binary act as the victim, and names its data directory.
const VICTIM: &str = "PALYRA_STORAGE_VICTIM";
const STEPS: u64 = 10_000;
const SYNC_EVERY: u64 = 3;

#[test]
fn victim() {
    let Some(dir) = std::env::var_os(VICTIM) else {
        return;
    };
    let engine = RocksEngine::open(Path::new(&dir), Options::default()).unwrap();
    // Write unbuffered and bypass the test harness's capture, so that the parent sees each step at once.
    let mut out = std::fs::File::options().append(true).open("/dev/stdout").unwrap();
    // Count from the start of this run: on a busy machine, earlier victims got far before they were killed.
    let before = survived(&engine);
    for number in before + 1..=before + STEPS {
        engine.write(batch(number)).unwrap();
        writeln!(out, "\nwritten {number}").unwrap();
        if number.is_multiple_of(SYNC_EVERY) {
            engine.sync().unwrap();
            writeln!(out, "synced {number}").unwrap();
        }
    }
}

/// Runs a victim on `dir` and kills it after `steps` lines of output. Returns the last batch that it reported.
fn kill_after(dir: &Path, steps: usize) -> u64 {
    let mut victim = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "victim", "--nocapture", "--test-threads=1"])
        .env(VICTIM, dir)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut acked = 0;
    let said = BufReader::new(victim.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    for line in said
        .filter(|line| line.starts_with("written ") || line.starts_with("synced "))
        .take(steps)
    {
        acked = line.rsplit(' ').next().unwrap().parse().unwrap();
    }
    // SIGKILL interrupts the victim at whatever step it has reached by now.
    victim.kill().unwrap();
    victim.wait().unwrap();
    assert!(acked > 0, "the victim said nothing");
    acked
}

#[test]
fn killed_process_loses_no_acknowledged_write() {
    for steps in 1..=40 {
        let dir = tempfile::tempdir().unwrap();
        let acked = kill_after(dir.path(), steps);
        let engine = RocksEngine::open(dir.path(), Options::default()).unwrap();
        let survived = survived(&engine);
        assert!(
            survived >= acked,
            "batch {acked} was acknowledged, {survived} survived a kill after step {steps}"
        );
    }
}

#[test]
fn data_directory_survives_repeated_kills() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = 0;
    for round in 0..25 {
        let acked = kill_after(dir.path(), 1 + round * 7 % 31);
        assert!(
            acked > last,
            "round {round} starts where round {} ended",
            round - 1
        );
        let engine = RocksEngine::open(dir.path(), Options::default()).unwrap();
        last = survived(&engine);
        assert!(
            last >= acked,
            "round {round}: batch {acked} was acknowledged, {last} survived"
        );
    }
}

//! Simulates power loss by truncating, tearing or corrupting the unsynced part of a copied data directory. The copy
//! must show every synced batch and a clean prefix of the rest. The in-memory engine runs the same script.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

mod script;

use std::fs;
use std::path::{Path, PathBuf};

use palyra_storage::{Disk, Engine, EngineError, MemEngine, Options, RocksEngine};
use script::{batch, survived};

fn open(dir: &Path) -> Result<RocksEngine, EngineError> {
    RocksEngine::open(dir, Options::default())
}

/// The write-ahead log that is being written.
fn log_of(dir: &Path) -> PathBuf {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .max()
        .unwrap()
}

fn length(file: &Path) -> u64 {
    fs::metadata(file).unwrap().len()
}

/// Copies a running engine's directory without flushing anything first.
fn copy(from: &Path) -> tempfile::TempDir {
    let to = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        fs::copy(&path, to.path().join(path.file_name().unwrap())).unwrap();
    }
    to
}

fn edit_log(dir: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
    let log = log_of(dir);
    let mut bytes = fs::read(&log).unwrap();
    edit(&mut bytes);
    fs::write(log, bytes).unwrap();
}

/// Generates deterministic pseudo-random bytes.
fn garbage(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    std::iter::repeat_with(next).take(len).collect()
}

#[test]
fn power_loss_keeps_synced_batches_and_a_prefix_of_unsynced_ones() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let (mut synced, mut synced_length) = (0, 0);
    for number in 1..=45 {
        engine.write(batch(number)).unwrap();
        if number % 4 == 0 {
            engine.sync().unwrap();
            (synced, synced_length) = (number, length(&log_of(dir.path())));
        }
        let written_length = length(&log_of(dir.path()));

        let lost = copy(dir.path());
        edit_log(lost.path(), |log| log.truncate(synced_length as usize));
        assert_eq!(
            survived(&open(lost.path()).unwrap()),
            synced,
            "all of the rest was lost after batch {number}"
        );

        // Tear the last record by removing its final byte.
        if written_length > synced_length {
            let torn = copy(dir.path());
            edit_log(torn.path(), |log| log.truncate(written_length as usize - 1));
            assert_eq!(
                survived(&open(torn.path()).unwrap()),
                number - 1,
                "batch {number} was torn"
            );
        }
    }
}

#[test]
fn memory_engine_keeps_the_expected_batches_after_a_kill_or_power_loss() {
    for count in 1..=45 {
        let unsynced = count % 4;
        for keep in 0..=unsynced {
            let disk = Disk::new("twin");
            let engine = MemEngine::open(&disk).unwrap();
            for number in 1..=count {
                engine.write(batch(number)).unwrap();
                if number % 4 == 0 {
                    engine.sync().unwrap();
                }
            }
            disk.kill();
            let engine = MemEngine::open(&disk).unwrap();
            assert_eq!(survived(&engine), count, "killed after batch {count}");
            // Data found at startup is durable; later unsynced writes are not.
            for number in count + 1..=count + unsynced {
                engine.write(batch(number)).unwrap();
            }
            disk.power_loss(keep as usize);
            let left = survived(&MemEngine::open(&disk).unwrap());
            assert_eq!(left, count + keep, "{keep} of {unsynced} batches were kept");
        }
    }
}

#[test]
fn trailing_zeros_are_treated_as_end_of_wal() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    for number in 1..=10 {
        engine.write(batch(number)).unwrap();
    }
    engine.sync().unwrap();
    for zeros in [1, 7, 4096, 100_000] {
        let copy = copy(dir.path());
        edit_log(copy.path(), |log| log.extend(vec![0; zeros]));
        assert_eq!(survived(&open(copy.path()).unwrap()), 10, "{zeros} zeros");
    }
}

#[test]
fn garbage_at_the_end_of_the_wal_is_either_rejected_or_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    for number in 1..=10 {
        engine.write(batch(number)).unwrap();
    }
    engine.sync().unwrap();
    let (mut refused, mut ignored) = (0, 0);
    for seed in 0..40 {
        let copy = copy(dir.path());
        edit_log(copy.path(), |log| {
            log.extend(garbage(seed, 1 + seed as usize * 5))
        });
        match open(copy.path()) {
            Ok(engine) => {
                assert_eq!(survived(&engine), 10, "seed {seed}");
                ignored += 1;
            }
            Err(EngineError::Corrupt { .. }) => refused += 1,
            Err(error) => panic!("seed {seed}: {error}"),
        }
    }
    assert!(
        refused > 0 && ignored > 0,
        "both happen: {refused} refused, {ignored} ignored"
    );
}

#[test]
fn corrupt_wal_is_rejected_with_the_file_name_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    for number in 1..=60 {
        engine.write(batch(number)).unwrap();
    }
    engine.sync().unwrap();
    let whole = length(&log_of(dir.path())) as usize;
    let refused = |what: &str, edit: &dyn Fn(&mut Vec<u8>)| {
        let copy = copy(dir.path());
        edit_log(copy.path(), |log| edit(log));
        match open(copy.path()) {
            Err(EngineError::Corrupt { cause, .. }) => assert!(cause.contains(".log"), "{what}: {cause}"),
            other => panic!("{what}: {other:?}"),
        }
    };
    for eighth in 0..7 {
        let at = whole * eighth / 8 + 3;
        refused(&format!("a changed byte at {at} of {whole}"), &|log| {
            log[at] ^= 0x10
        });
    }
    refused("a zeroed sector", &|log| log[whole / 2..whole / 2 + 512].fill(0));
    // Change the first fragment's type to that of a recycled log. RocksDB alone would see an empty log.
    refused("a recycled type", &|log| log[6] = 5);
    // Corrupt the first fragment's length. In a log shorter than a block, RocksDB alone would see a torn record.
    refused("a length beyond the log", &|log| log[5] = 0xff);
}

#[test]
fn data_recovered_when_the_database_opens_is_made_durable() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    for number in 1..=10 {
        engine.write(batch(number)).unwrap();
    }
    // Close without a sync. The next open must make the data that it finds durable.
    drop(engine);
    let engine = open(dir.path()).unwrap();
    assert_eq!(survived(&engine), 10);
    let copy = copy(dir.path());
    edit_log(copy.path(), Vec::clear);
    assert_eq!(survived(&open(copy.path()).unwrap()), 10);
}

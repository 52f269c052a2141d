//! Tests that change the files of an open database.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::fs;
use std::path::{Path, PathBuf};

use super::*;
use crate::{Batch, Engine, RocksEngine, Snapshot};

fn open(dir: &Path, options: Options) -> RocksEngine {
    let engine = RocksEngine::open(dir, options).unwrap();
    engine.watch_files().unwrap();
    engine
}

fn put(engine: &RocksEngine, family: Family, keys: std::ops::Range<u32>) {
    for key in keys {
        let mut batch = Batch::new();
        batch.put(family, key.to_be_bytes().to_vec(), vec![7; 1000]);
        engine.write(batch).unwrap();
    }
}

/// Opens a database with 200 records in one table file, and ten more in its write-ahead log.
fn filled(dir: &Path, family: Family) -> RocksEngine {
    put(&open(dir, Options::default()), family, 0..200);
    let engine = open(dir, Options::default());
    put(&engine, family, 200..210);
    engine.sync().unwrap();
    engine
}

fn file_named(dir: &Path, part: &str) -> PathBuf {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let matching = entries.filter(|entry| entry.file_name().to_str().unwrap().contains(part));
    matching.map(|entry| entry.path()).max().unwrap()
}

/// Rereads everything in steps of 50 records, calls `between` after each, and returns the number of steps.
fn whole_pass(engine: &RocksEngine, mut between: impl FnMut(u32)) -> Result<u32> {
    let mut cursor = RereadCursor::default();
    for step in 1..50 {
        cursor = engine.monitor().reread(&cursor, 50_000)?;
        if cursor == RereadCursor::default() {
            return Ok(step);
        }
        between(step);
    }
    panic!("the pass does not end");
}

#[track_caller]
fn assert_damaged(engine: &RocksEngine, case: &str) {
    let result = whole_pass(engine, drop);
    assert!(
        matches!(result, Err(EngineError::Corrupt { .. })),
        "{case}: {result:?}"
    );
}

#[test]
fn rereading_finds_changed_truncated_and_deleted_files() {
    for family in Family::ALL {
        let dir = tempfile::tempdir().unwrap();
        let engine = filled(dir.path(), family);
        for part in [".sst", ".log", "MANIFEST", "CURRENT"] {
            let path = file_named(dir.path(), part);
            let intact = fs::read(&path).unwrap();
            let middle = intact.len() / 2;
            let mut changed = intact.clone();
            changed[middle] ^= 1;
            fs::write(&path, changed).unwrap();
            assert_damaged(&engine, &format!("changed {part}"));
            fs::write(&path, &intact[..middle]).unwrap();
            assert_damaged(&engine, &format!("truncated {part}"));
            if part != ".log" {
                let aside = dir.path().join("aside");
                fs::rename(&path, &aside).unwrap();
                assert_damaged(&engine, &format!("deleted {part}"));
                fs::rename(&aside, &path).unwrap();
            }
            fs::write(&path, intact).unwrap();
            assert_eq!(whole_pass(&engine, drop), Ok(5), "repaired {part}");
        }
    }
}

#[test]
fn pass_ends_although_the_log_grows_faster_than_it_is_reread() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path(), Family::Log);
    let steps = whole_pass(&engine, |step| {
        put(&engine, Family::Log, step * 1000..step * 1000 + 100)
    });
    assert_eq!(steps, Ok(5));
}

#[test]
fn rereading_during_flushes_and_compactions_finds_no_damage_and_causes_none() {
    let dir = tempfile::tempdir().unwrap();
    let small = Options {
        log_buffer_bytes: 64 << 10,
        state_buffer_bytes: 64 << 10,
        ..Options::default()
    };
    let engine = open(dir.path(), small);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..100 {
                put(&engine, Family::Log, round * 30..(round + 1) * 30);
                put(&engine, Family::State, 0..30);
                engine.sync().unwrap();
            }
        });
        while !writer.is_finished() {
            engine
                .monitor()
                .reread(&RereadCursor::default(), usize::MAX)
                .unwrap();
        }
    });
    drop(engine);
    let engine = open(dir.path(), small);
    for key in 0..3000_u32 {
        assert!(
            engine.get(Family::Log, &key.to_be_bytes()).unwrap().is_some(),
            "{key}"
        );
    }
}

#[test]
fn sync_fails_once_the_database_is_deleted_moved_or_replaced() {
    for mishap in [
        "rm -r db",
        "rm db/*",
        "mv db old",
        "mv db old && cp -a old db",
        "sed -i '' db/MANIFEST-*",
    ] {
        let dir = tempfile::tempdir().unwrap();
        let engine = filled(&dir.path().join("db"), Family::Log);
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", mishap]).current_dir(&dir);
        assert!(shell.status().unwrap().success());
        assert_damaged(&engine, mishap);
        put(&engine, Family::Log, 300..301);
        assert!(
            matches!(engine.sync(), Err(EngineError::Corrupt { .. })),
            "{mishap}"
        );
        assert!(
            matches!(engine.sync(), Err(EngineError::Poisoned { .. })),
            "{mishap}"
        );
    }
}

#[test]
fn deleting_the_write_ahead_log_loses_no_synced_write() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path(), Family::Log);
    fs::remove_file(file_named(dir.path(), ".log")).unwrap();
    put(&engine, Family::State, 0..1);
    engine.sync().unwrap();
    drop(engine);
    let engine = open(dir.path(), Options::default());
    assert!(engine.get(Family::Log, &209_u32.to_be_bytes()).unwrap().is_some());
    assert!(engine.get(Family::State, &[0; 4]).unwrap().is_some());
}

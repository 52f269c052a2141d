//! Tests specific to RocksDB: directories, locks, formats, checkpoints and real disk errors.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

use std::fs;
use std::ops::ControlFlow;

use super::*;

fn open(dir: &Path) -> Result<RocksEngine> {
    RocksEngine::open(dir, Options::default())
}

fn put(engine: &RocksEngine, key: &[u8], value: &[u8]) {
    let mut batch = Batch::new();
    batch.put(Family::State, key.to_vec(), value.to_vec());
    engine.write(batch).unwrap();
}

#[test]
fn opening_a_locked_data_directory_fails_with_its_path_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let error = open(dir.path()).unwrap_err();
    assert_eq!(
        error,
        EngineError::Locked {
            folder: dir.path().to_owned()
        }
    );
    assert!(error.to_string().contains(dir.path().to_str().unwrap()));
    let snapshot = engine.snapshot().unwrap();
    drop(engine);
    assert!(
        matches!(open(dir.path()), Err(EngineError::Locked { .. })),
        "a snapshot keeps the folder open"
    );
    drop(snapshot);
    open(dir.path()).unwrap();
}

#[test]
fn directory_with_newer_or_unreadable_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());
    let file = dir.path().join("FORMAT");
    assert_eq!(
        fs::read_to_string(&file).unwrap(),
        "palyra data folder\nformat 1\n"
    );
    fs::write(&file, "palyra data folder\nformat 7\n").unwrap();
    let error = open(dir.path()).unwrap_err();
    assert_eq!(
        error,
        EngineError::Future {
            folder: dir.path().to_owned(),
            found: 7,
            known: FORMAT_VERSION
        }
    );
    assert!(
        error.to_string().contains("format 7") && error.to_string().contains("up to 1"),
        "{error}"
    );
    fs::write(&file, "").unwrap();
    assert!(
        matches!(open(dir.path()), Err(EngineError::Corrupt { .. })),
        "an unreadable format is not a guess"
    );
}

#[test]
fn data_directory_with_a_missing_format_or_current_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, b"k", b"v");
    drop(engine);
    // The first round has only a write-ahead log. The second also has the table file that replay created.
    for _ in 0..2 {
        for file in ["CURRENT", "FORMAT"] {
            let (file, aside) = (dir.path().join(file), dir.path().join("aside"));
            fs::rename(&file, &aside).unwrap();
            let error = open(dir.path()).unwrap_err();
            let name = file.file_name().unwrap().to_str().unwrap();
            assert!(
                matches!(&error, EngineError::Corrupt { cause, .. } if cause.contains(name)),
                "{error}"
            );
            fs::rename(&aside, &file).unwrap();
        }
        let engine = open(dir.path()).unwrap();
        assert_eq!(
            engine.get(Family::State, b"k").unwrap().as_deref(),
            Some(&b"v"[..])
        );
    }
}

#[test]
fn wal_stays_within_its_size_limit_when_a_column_family_is_idle() {
    const LIMIT: u64 = 1024 * 1024;
    let dir = tempfile::tempdir().unwrap();
    let bounded = Options {
        max_wal_bytes: LIMIT,
        ..small()
    };
    let engine = RocksEngine::open(dir.path(), bounded).unwrap();
    let settle = || {
        let mut wait = rocksdb::WaitForCompactOptions::default();
        wait.set_flush(false);
        engine.folder.db.wait_for_compact(&wait).unwrap();
    };
    let bytes = || -> u64 {
        let files = log_files(dir.path());
        files.iter().map(|file| fs::metadata(file).unwrap().len()).sum()
    };
    // Write a key only once, like a vote. Without a forced flush, the first log file could never be deleted.
    let mut vote = Batch::new();
    vote.put(Family::Meta, "vote", "mine")
        .put(Family::Log, "0", "first");
    engine.write(vote).unwrap();
    let first = log_files(dir.path()).swap_remove(0);
    let mut worst = 0;
    for round in 0..64_u64 {
        for number in 0..64_u64 {
            put(&engine, &number.to_be_bytes(), &vec![round as u8; 2048]);
        }
        settle();
        worst = worst.max(bytes());
    }
    assert!(!first.exists(), "{first:?} holds nothing that is needed");
    assert!(worst <= 2 * LIMIT, "{worst} bytes of log, the limit is {LIMIT}");
    assert_eq!(
        engine.get(Family::Meta, b"vote").unwrap().as_deref(),
        Some(&b"mine"[..])
    );
}

#[test]
fn database_checkpoint_does_not_contain_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir.path().join("live")).unwrap();
    put(&engine, b"k", b"before");
    let copy = dir.path().join("copy");
    engine.checkpoint(&copy).unwrap();
    put(&engine, b"k", b"after");
    assert!(engine.checkpoint(&copy).is_err(), "a checkpoint never overwrites");
    assert_eq!(
        engine.get(Family::State, b"k").unwrap().as_deref(),
        Some(&b"after"[..])
    );
    let copied = open(&copy).unwrap();
    assert_eq!(
        copied.get(Family::State, b"k").unwrap().as_deref(),
        Some(&b"before"[..])
    );
}

#[test]
fn rocksdb_engine_rejects_all_calls_after_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, b"k", b"v");
    let snapshot = engine.snapshot().unwrap();
    // RocksDB rejects this reversed range, which the engine treats like any other write failure.
    let failed = engine.run("write", |db| {
        let handle = db.cf_handle("state").unwrap();
        db.delete_range_cf(handle, b"b", b"a")
    });
    assert!(matches!(failed, Err(EngineError::Corrupt { .. })), "{failed:?}");
    let poisoned = |result: Result<()>| matches!(result, Err(EngineError::Poisoned { .. }));
    assert!(poisoned(engine.sync()));
    assert!(poisoned(engine.write(Batch::new())));
    assert!(poisoned(engine.get(Family::State, b"k").map(drop)));
    assert!(poisoned(engine.snapshot().map(drop)));
    assert!(poisoned(snapshot.get(Family::State, b"k").map(drop)));
    assert!(poisoned(engine.checkpoint(&dir.path().join("copy"))));
}

#[test]
fn rocksdb_errors_are_classified_by_kind_and_message() {
    let say = |kind, text: &str| classify_text(Path::new("/d"), "sync", kind, text.to_owned());
    let folder = PathBuf::from("/d");
    let full = "IO error: No space left on device: While appending to file: /d/000004.log";
    assert_eq!(
        say(ErrorKind::IOError, full),
        EngineError::Full {
            folder: folder.clone(),
            during: "sync"
        }
    );
    let locked = "IO error: While lock file: /d/LOCK: Resource temporarily unavailable";
    assert_eq!(say(ErrorKind::IOError, locked), EngineError::Locked { folder });
    let without = "IO error: While lock file: /d/LOCK: No locks available";
    let without = say(ErrorKind::IOError, without);
    assert!(matches!(without, EngineError::NoLocks { .. }), "{without}");
    let failed = say(
        ErrorKind::IOError,
        "IO error: While fsync: /d/000004.log: Input/output error",
    );
    assert!(
        matches!(failed, EngineError::Io { .. }) && failed.may_pass(),
        "{failed}"
    );
    let denied = "IO error: While open a file for random read: /d/000004.sst: Permission denied";
    assert!(!say(ErrorKind::IOError, denied).may_pass());
    let damaged = "Corruption: checksum mismatch";
    assert!(matches!(
        say(ErrorKind::Corruption, damaged),
        EngineError::Corrupt { .. }
    ));
}

#[test]
fn reclaiming_disk_space_deletes_only_the_files_of_the_purged_range() {
    let dir = tempfile::tempdir().unwrap();
    let small = Options {
        log_buffer_bytes: 64 * 1024,
        ..Options::default()
    };
    let engine = RocksEngine::open(dir.path(), small).unwrap();
    for index in 0..400_u64 {
        let mut batch = Batch::new();
        batch.put(Family::Log, index.to_be_bytes().to_vec(), vec![index as u8; 2048]);
        engine.write(batch).unwrap();
    }
    let log = engine.folder.handle(Family::Log).unwrap();
    engine
        .folder
        .db
        .compact_range_cf(log, None::<&[u8]>, None::<&[u8]>);
    let files = || {
        engine
            .folder
            .db
            .live_files()
            .unwrap()
            .iter()
            .filter(|file| file.column_family_name == "log")
            .count()
    };
    let before = files();
    let (from, to) = (0_u64.to_be_bytes(), 300_u64.to_be_bytes());
    let mut purge = Batch::new();
    purge.delete_range(Family::Log, from.to_vec(), to.to_vec());
    engine.write(purge).unwrap();
    engine.sync().unwrap();
    engine.reclaim(Family::Log, &from, &to).unwrap();
    assert!(files() < before, "{} of {before} files are left", files());
    let mut left = Vec::new();
    let collect = &mut |key: &[u8], _: &[u8]| {
        left.push(u64::from_be_bytes(key.try_into().unwrap()));
        ControlFlow::Continue(())
    };
    engine.scan(Family::Log, b"", b"\xff", collect).unwrap();
    assert_eq!(left, (300..400).collect::<Vec<_>>());
}

#[test]
fn exclusive_range_end_is_converted_to_a_slightly_smaller_key() {
    assert_eq!(just_below(&[1, 0, 0]), Some(vec![0, 255, 255]));
    assert_eq!(just_below(&[0, 5]), Some(vec![0, 4]));
    assert_eq!(just_below(&[0, 0]), None);
}

/// Options with small memtables, so that several write-ahead log files exist at once.
fn small() -> Options {
    Options {
        log_buffer_bytes: 64 * 1024,
        state_buffer_bytes: 64 * 1024,
        ..Options::default()
    }
}

fn write_from_threads(engine: &RocksEngine, threads: u64, each: u64) {
    std::thread::scope(|scope| {
        for thread in 0..threads {
            scope.spawn(move || {
                for number in 0..each {
                    let mut batch = Batch::new();
                    let key = [thread.to_be_bytes(), number.to_be_bytes()].concat();
                    batch.put(Family::State, key, vec![thread as u8; 300]);
                    batch.put(Family::Meta, vec![thread as u8], number.to_be_bytes().to_vec());
                    engine.write(batch).unwrap();
                    if number % 50 == 0 {
                        engine.sync().unwrap();
                    }
                }
            });
        }
    });
}

fn log_files(dir: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files
        .filter(|path| path.extension().is_some_and(|end| end == "log"))
        .collect();
    files.sort();
    files
}

#[test]
fn all_concurrent_writes_are_recovered_from_a_multi_file_wal() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), small()).unwrap();
    write_from_threads(&engine, 4, 500);
    drop(engine);
    assert!(log_files(dir.path()).len() > 1, "{:?}", log_files(dir.path()));
    let engine = RocksEngine::open(dir.path(), small()).unwrap();
    let mut count = 0;
    let visit = &mut |_: &[u8], value: &[u8]| {
        assert_eq!(value.len(), 300);
        count += 1;
        ControlFlow::Continue(())
    };
    engine.scan(Family::State, b"", &[0xff; 17], visit).unwrap();
    assert_eq!(count, 4 * 500);
}

#[test]
fn truncated_or_missing_older_wal_file_is_rejected() {
    for gone in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), small()).unwrap();
        write_from_threads(&engine, 1, 1000);
        drop(engine);
        let files = log_files(dir.path());
        assert!(files.len() > 2, "{files:?}");
        match gone {
            true => fs::remove_file(&files[1]).unwrap(),
            false => {
                let file = fs::File::options().write(true).open(&files[1]).unwrap();
                file.set_len(file.metadata().unwrap().len() - 10).unwrap();
            }
        }
        let error = RocksEngine::open(dir.path(), small()).unwrap_err();
        assert!(matches!(&error, EngineError::Corrupt { .. }), "{error}");
    }
}

#[test]
fn leftover_obsolete_wal_file_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), small()).unwrap();
    write_from_threads(&engine, 1, 300);
    let left_behind = log_files(dir.path()).swap_remove(0);
    let bytes = fs::read(&left_behind).unwrap();
    for _ in 0..2 {
        for family in Family::ALL {
            engine
                .folder
                .db
                .flush_cf(engine.folder.handle(family).unwrap())
                .unwrap();
        }
        write_from_threads(&engine, 1, 301);
    }
    drop(engine);
    assert!(!left_behind.exists());
    fs::write(&left_behind, bytes).unwrap();
    let alone = wal::check(dir.path(), || Ok(0));
    assert!(
        matches!(alone, Err(EngineError::Corrupt { .. })),
        "it looks like a hole: {alone:?}"
    );
    let engine = RocksEngine::open(dir.path(), small()).unwrap();
    let key = [0_u64.to_be_bytes(), 300_u64.to_be_bytes()].concat();
    assert!(engine.get(Family::State, &key).unwrap().is_some());
}

/// NFS grants an exclusive lock only on a file that is open for writing.
#[test]
fn lock_file_is_opened_for_writing() {
    let dir = tempfile::tempdir().unwrap();
    let _engine = open(dir.path()).unwrap();
    let format = fs::canonicalize(dir.path()).unwrap().join("FORMAT");
    let held = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let held = held
        .filter(|fd| fs::read_link(fd.path()).is_ok_and(|file| file == format))
        .map(|fd| fs::read_to_string(Path::new("/proc/self/fdinfo").join(fd.file_name())).unwrap());
    let modes: Vec<u32> = held
        .map(|info| {
            let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
            u32::from_str_radix(flags.unwrap().trim(), 8).unwrap() & 3
        })
        .collect();
    assert_eq!(modes, [2], "O_RDWR");
}

/// Bytes of the state's table files.
fn state_bytes(engine: &RocksEngine) -> usize {
    let files = engine.folder.db.live_files().unwrap();
    let own = files.iter().filter(|file| file.column_family_name == "state");
    own.map(|file| file.size).sum()
}

#[test]
fn compaction_compresses_state_that_was_stored_uncompressed() {
    let dir = tempfile::tempdir().unwrap();
    let fill = |engine: &RocksEngine| {
        for number in 0..512_u64 {
            put(engine, &number.to_be_bytes(), &[b'x'; 2048]);
        }
        let state = engine.folder.handle(Family::State).unwrap();
        engine.folder.db.flush_cf(state).unwrap();
        let all = None::<&[u8]>;
        engine.folder.db.compact_range_cf(state, all, all);
        state_bytes(engine)
    };
    let engine = open(dir.path()).unwrap();
    let state = engine.folder.handle(Family::State).unwrap();
    let as_it_was = [("bottommost_compression", "kDisableCompressionOption")];
    engine.folder.db.set_options_cf(state, &as_it_was).unwrap();
    let plain = fill(&engine);
    assert!(plain > 512 * 2048, "{plain}");
    drop(engine);

    let engine = open(dir.path()).unwrap();
    let read = engine.get(Family::State, &511_u64.to_be_bytes()).unwrap();
    assert_eq!(read.as_deref(), Some(&[b'x'; 2048][..]));
    let compressed = fill(&engine);
    assert!(compressed < plain / 4, "{compressed} of {plain} bytes");

    let mut files: Vec<_> = fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.to_string_lossy().contains("OPTIONS-"))
        .collect();
    files.sort();
    let written = fs::read_to_string(files.pop().unwrap()).unwrap();
    let own = written.split_once("[CFOptions \"state\"]").unwrap().1;
    let own = own.split("[CFOptions").next().unwrap();
    assert!(own.contains("bottommost_compression=kLZ4Compression"), "{own}");
}

#[test]
fn storage_monitor_detects_stalled_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let monitor = engine.monitor();
    put(&engine, b"k", b"v");
    assert_eq!(monitor.writes(), Calls { begun: 1, ended: 1 });
    assert!(!monitor.is_write_stopped() && monitor.background_errors() == 0);

    // Simulate a compaction without disk space: files accumulate at level 0 until RocksDB stops writes.
    let state = engine.folder.handle(Family::State).unwrap();
    let set = |options: &[(&str, &str)]| engine.folder.db.set_options_cf(state, options).unwrap();
    set(&[
        ("level0_file_num_compaction_trigger", "100"),
        ("level0_slowdown_writes_trigger", "100"),
        ("level0_stop_writes_trigger", "1"),
    ]);
    engine.folder.db.flush_cf(state).unwrap();
    assert!(monitor.is_write_stopped());
    std::thread::scope(|scope| {
        let write = scope.spawn(|| put(&engine, b"k", b"after"));
        while monitor.writes().begun < 2 {
            std::thread::yield_now();
        }
        assert_eq!(monitor.writes(), Calls { begun: 2, ended: 1 });
        set(&[("level0_stop_writes_trigger", "200")]);
        write.join().unwrap();
    });
    assert_eq!(monitor.writes(), Calls { begun: 2, ended: 2 });
}

#[test]
fn read_only_database_sees_unflushed_writes_without_changing_any_file() {
    let dir = tempfile::tempdir().unwrap();
    put(&open(dir.path()).unwrap(), b"key", b"value");
    let files = || {
        let entries = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        entries
            .map(|path| (fs::read(&path).unwrap(), path))
            .collect::<std::collections::BTreeSet<_>>()
    };
    let before = files();
    let engine = RocksEngine::open_read_only(dir.path(), Options::default()).unwrap();
    assert_eq!(engine.get(Family::State, b"key").unwrap().unwrap(), "value");
    assert!(matches!(open(dir.path()), Err(EngineError::Locked { .. })));
    drop(engine);
    assert!(files() == before);
}

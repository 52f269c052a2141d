//! Tests the ledger on a file system without a free block or inode.

use super::tests::{reopened, result};
use super::*;
use crate::base::small_disk::SmallDisk;

fn full_disk() -> Option<(SmallDisk, Ledger)> {
    let disk = SmallDisk::mount()?;
    let (ledger, _) = Ledger::open(disk.path()).unwrap();
    assert_eq!(
        std::fs::read_dir(disk.path()).unwrap().count(),
        1,
        "opening creates no reserve"
    );
    Reserve::of(disk.path()).fill().unwrap();
    disk.fill();
    Some((disk, ledger))
}

fn stored(disk: &SmallDisk) -> BTreeMap<String, Entry> {
    let mut held = BTreeMap::new();
    for line in parse(&std::fs::read(disk.path().join("ledger.log")).unwrap()).unwrap() {
        replay(&mut held, line);
    }
    held
}

fn large_result(id: &str, bytes: usize) -> StoredResult {
    StoredResult {
        payload: "x".repeat(bytes),
        ..result(id)
    }
}

#[test]
fn once_jobs_are_durable_while_another_writer_takes_all_freed_space() {
    let Some((disk, mut ledger)) = full_disk() else {
        return;
    };
    disk.keep_full(|| {
        for id in (0..100).map(|number| number.to_string()) {
            ledger.begin(&id, 1, Effect::Once, None).unwrap();
            assert!(stored(&disk)[&id].once);
            disk.fill();
            ledger.finish(result(&id)).unwrap();
            assert!(stored(&disk)[&id].result.is_some());
            let _ = ledger.forget(&id, 0);
            disk.fill();
        }
    });
}

#[test]
fn results_and_restarts_leave_spares_for_starting_a_once_job() {
    let Some((disk, mut ledger)) = full_disk() else {
        return;
    };
    for _ in 0..50 {
        let _ = ledger.finish(large_result("A", 10_000));
        let _ = ledger.forget("A", 0);
        drop(ledger);
        disk.fill();
        ledger = Ledger::open(disk.path()).unwrap().0;
        disk.fill();
    }
    ledger.finish(large_result("huge", 1 << 20)).unwrap_err();
    // This start does not fit into the file's last block.
    let id = "B".repeat(5000);
    ledger.begin(&id, 1, Effect::Once, None).unwrap();
    assert!(stored(&disk)[&id].once);
    assert!(ledger.results().iter().any(|result| result.id == "huge"));
}

#[test]
fn torn_ledger_opens_on_a_full_disk_and_never_loses_a_start() {
    for has_reserve in [true, false] {
        let Some((disk, mut ledger)) = full_disk() else {
            return;
        };
        ledger.begin("A", 1, Effect::Once, None).unwrap();
        ledger.file.write_all(b"torn").unwrap();
        drop(ledger);
        if !has_reserve {
            Reserve::of(disk.path()).remove();
        }
        disk.fill();
        let (mut ledger, _) = Ledger::open(disk.path()).unwrap();
        assert_eq!(ledger.results()[0].error_code, interrupted("A").error_code);
        disk.fill();
        assert_eq!(ledger.begin("B", 1, Effect::Once, None).is_ok(), has_reserve);
        disk.make_room();
        ledger.begin("C", 1, Effect::Once, None).unwrap();
        let ids = String::from_iter(reopened(disk.path()).into_iter().map(|(id, _)| id));
        assert_eq!(ids, if has_reserve { "ABC" } else { "AC" });
    }
}

#[test]
fn compaction_on_a_full_disk_leaves_the_ledger_writable() {
    for has_reserve in [true, false] {
        let Some((disk, mut ledger)) = full_disk() else {
            return;
        };
        disk.make_room();
        ledger.finish(large_result("A", 1 << 20)).unwrap();
        if !has_reserve {
            Reserve::of(disk.path()).remove();
        }
        disk.fill();
        assert_eq!(ledger.forget("A", 0).is_ok(), has_reserve);
        ledger.begin("B", 1, Effect::Once, None).unwrap();
        assert_eq!(Vec::from_iter(stored(&disk).into_keys()), ["B"]);
    }
}

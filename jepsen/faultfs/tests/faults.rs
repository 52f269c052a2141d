//! Tests each fault through system calls on a mounted file system.
#![allow(clippy::unwrap_used)]

mod mounted;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use mounted::Mounted;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use palyra_jepsen_faultfs::{Fault, Keep, Lost, Operation, PowerLoss};

/// A timeout longer than any test. It should never expire, because the awaited event happens first.
const LONG: Duration = Duration::from_secs(60);

fn power(mounted: &Mounted, keep: Keep, strict_dir: bool) -> Lost {
    mounted.handle.power_loss(&PowerLoss {
        keep,
        strict_dir,
        seed: 7,
    })
}

fn create(path: &Path) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true);
    options.open(path).unwrap()
}

fn file_of(mounted: &Mounted, name: &str) -> PathBuf {
    mounted.path().join(name)
}

fn sync_folder(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

fn code<T>(result: io::Result<T>) -> Option<Errno> {
    result.err()?.raw_os_error().map(Errno::from_raw)
}

#[test]
fn power_loss_discards_unsynced_data() {
    let Some(mounted) = Mounted::new() else { return };
    let mut file = create(&file_of(&mounted, "f"));
    file.write_all(b"synced").unwrap();
    file.sync_data().unwrap();
    file.write_all(b" and not").unwrap();
    create(&file_of(&mounted, "g")).write_all(b"g").unwrap();
    assert_eq!(fs::read(file_of(&mounted, "f")).unwrap(), b"synced and not");

    let lost = power(&mounted, Keep::Nothing, false);
    assert_eq!((lost.edits, lost.bytes, lost.names), (2, 9, 1));
    assert_eq!(fs::read(file_of(&mounted, "f")).unwrap(), b"synced");
    assert!(!file_of(&mounted, "g").exists());
    assert_eq!(code(file.write_all(b"x")), Some(Errno::EIO));
    assert_eq!(code(file.sync_all()), Some(Errno::EIO));
    assert!(mounted.handle.counters().stale >= 2);
    // The mount remains usable, as after a reboot.
    fs::write(file_of(&mounted, "g"), b"again").unwrap();
    assert_eq!(fs::read(file_of(&mounted, "g")).unwrap(), b"again");
}

#[test]
fn new_file_survives_a_strict_power_loss_only_after_a_directory_sync() {
    let Some(mounted) = Mounted::new() else { return };
    for strict in [false, true] {
        let [name, other] = [format!("f{strict}"), format!("g{strict}")].map(|name| file_of(&mounted, &name));
        create(&name).sync_all().unwrap();
        fs::rename(&name, &other).unwrap();
        create(&name).sync_all().unwrap();
        power(&mounted, Keep::Nothing, strict);
        assert_eq!((name.exists(), other.exists()), (!strict, !strict));
        fs::write(&name, b"").unwrap();
        sync_folder(mounted.path());
        power(&mounted, Keep::Nothing, true);
        assert!(name.exists());
    }
}

#[test]
fn retrying_a_failed_sync_does_not_save_the_data() {
    let Some(mounted) = Mounted::new() else { return };
    let mut file = create(&file_of(&mounted, "w.log"));
    let other = create(&file_of(&mounted, "other"));
    sync_folder(mounted.path());
    let fault = mounted.handle.inject(Fault::fsync_eio_once().only(".log"));
    file.write_all(b"lost").unwrap();
    other.sync_all().unwrap();
    assert_eq!(code(file.sync_data()), Some(Errno::EIO));
    file.sync_data().unwrap();
    assert_eq!(mounted.handle.hits(fault), 1);
    assert_eq!(fs::read(file_of(&mounted, "w.log")).unwrap(), b"lost");
    power(&mounted, Keep::Scatter, false);
    assert_eq!(fs::read(file_of(&mounted, "w.log")).unwrap(), b"");
}

#[test]
fn data_is_lost_after_a_fake_fsync_unless_a_real_one_follows() {
    let Some(mounted) = Mounted::new() else { return };
    for honest in [false, true] {
        let mut file = create(&file_of(&mounted, "f"));
        sync_folder(mounted.path());
        let fault = mounted.handle.inject(Fault::lost_fsync());
        file.write_all(b"believed").unwrap();
        file.sync_all().unwrap();
        assert!(mounted.handle.clear(fault));
        if honest {
            file.sync_all().unwrap();
        }
        power(&mounted, Keep::Nothing, false);
        assert_eq!(fs::read(file_of(&mounted, "f")).unwrap().is_empty(), !honest);
        assert_eq!(mounted.handle.hits(fault), 1);
    }
}

#[test]
fn injected_io_error_fails_the_selected_operation_until_cleared() {
    let Some(mounted) = Mounted::new() else { return };
    let path = file_of(&mounted, "f");
    let file = create(&path);
    let cases: [(Operation, &dyn Fn() -> Option<Errno>); 5] = [
        (Operation::Write, &|| code(file.write_at(b"x", 0))),
        (Operation::Write, &|| code(file.set_len(100))),
        (Operation::Read, &|| code(file.read_at(&mut [0], 0))),
        (Operation::Sync, &|| code(file.sync_all())),
        (Operation::Name, &|| {
            code(fs::rename(&path, path.with_extension("x")))
        }),
    ];
    for (operation, act) in cases {
        let fault = mounted.handle.inject(Fault::eio(&[operation]));
        assert_eq!(act(), Some(Errno::EIO), "{operation:?}");
        assert!(mounted.handle.clear(fault));
        assert_eq!(act(), None, "{operation:?}");
        assert_eq!(mounted.handle.hits(fault), 1);
    }
}

#[test]
fn stalling_writes_does_not_block_reads() {
    let Some(mounted) = Mounted::new() else { return };
    let file = create(&file_of(&mounted, "f"));
    file.write_all_at(b"before", 0).unwrap();
    let fault = mounted.handle.inject(Fault::stall(&[Operation::Write], LONG));
    thread::scope(|scope| {
        let writer = scope.spawn(|| file.write_all_at(b"after!", 0));
        assert!(mounted.handle.await_waiting(1, LONG));
        assert_eq!(fs::read(file_of(&mounted, "f")).unwrap(), b"before");
        assert!(!writer.is_finished());
        assert!(mounted.handle.clear(fault));
        writer.join().unwrap().unwrap();
    });
    assert_eq!(fs::read(file_of(&mounted, "f")).unwrap(), b"after!");
    assert_eq!((mounted.handle.waiting(), mounted.handle.hits(fault)), (0, 1));
}

#[test]
fn disk_stall_ends_after_its_timeout() {
    let Some(mounted) = Mounted::new() else { return };
    let file = create(&file_of(&mounted, "f"));
    let fault = mounted
        .handle
        .inject(Fault::stall(&[Operation::Sync], Duration::ZERO));
    file.sync_all().unwrap();
    assert!(!mounted.handle.clear(fault), "the watchdog has cleared it");
}

#[test]
fn slow_sync_blocks_only_its_own_file() {
    let Some(mounted) = Mounted::new() else { return };
    let [file, other] = ["f", "g"].map(|name| create(&file_of(&mounted, name)));
    file.write_all_at(b"early", 0).unwrap();
    let fault = mounted.handle.inject(Fault::slow_fsync(LONG).only("f"));
    thread::scope(|scope| {
        let syncer = scope.spawn(|| file.sync_all());
        assert!(mounted.handle.await_waiting(1, LONG));
        other.write_all_at(b"meanwhile", 0).unwrap();
        other.sync_all().unwrap();
        assert!(!syncer.is_finished());
        assert!(mounted.handle.clear(fault));
        syncer.join().unwrap().unwrap();
    });
    power(&mounted, Keep::Nothing, false);
    assert_eq!(fs::read(file_of(&mounted, "f")).unwrap(), b"early");
}

#[test]
fn stalled_disk_requests_fail_on_power_loss() {
    let Some(mounted) = Mounted::new() else { return };
    let file = create(&file_of(&mounted, "f"));
    mounted.handle.inject(Fault::stall(&[Operation::Write], LONG));
    thread::scope(|scope| {
        let writer = scope.spawn(|| file.write_all_at(b"x", 0));
        assert!(mounted.handle.await_waiting(1, LONG));
        power(&mounted, Keep::Nothing, false);
        assert_eq!(code(writer.join().unwrap()), Some(Errno::EIO));
    });
}

#[test]
fn full_disk_rejects_writes_but_serves_reads() {
    let Some(mounted) = Mounted::new() else { return };
    let file = create(&file_of(&mounted, "f"));
    file.write_all_at(&[1; 10_000], 0).unwrap();
    mounted.handle.fill(5000);
    file.write_all_at(&[1; 2000], 12_288).unwrap();
    assert_eq!(code(file.write_all_at(&[1; 10_000], 20_000)), Some(Errno::ENOSPC));
    file.write_all_at(&[2; 10], 0).unwrap();
    file.sync_all().unwrap();
    assert_eq!(file.read_at(&mut [0; 10], 0).unwrap(), 10);
    let about = nix::sys::statvfs::statvfs(mounted.path()).unwrap();
    assert!(about.blocks_free() * about.fragment_size() < 8192);
    assert_eq!(mounted.handle.counters().full, 1);
    mounted.handle.clear_all();
    file.write_all_at(&[1; 10_000], 20_000).unwrap();
}

#[test]
fn injected_bit_flip_corrupts_a_read_but_not_the_stored_file() {
    let Some(mounted) = Mounted::new() else { return };
    fs::write(file_of(&mounted, "f.sst"), [0; 5000]).unwrap();
    let fault = mounted.handle.inject(Fault::bit_flips().only(".sst").times(1));
    let mut bytes = [0; 5000];
    File::open(file_of(&mounted, "f.sst"))
        .unwrap()
        .read_exact(&mut bytes)
        .unwrap();
    assert_eq!(bytes.iter().map(|byte| byte.count_ones()).sum::<u32>(), 1);
    assert_eq!(mounted.handle.hits(fault), 1);
    assert_eq!(fs::read(file_of(&mounted, "f.sst")).unwrap(), [0; 5000]);
}

#[test]
fn locked_file_cannot_be_locked_through_another_handle() {
    let Some(mounted) = Mounted::new() else { return };
    let [one, two] = [(), ()].map(|()| create(&file_of(&mounted, "LOCK")));
    let held = Flock::lock(one, FlockArg::LockExclusiveNonblock).unwrap();
    let (two, errno) = Flock::lock(two, FlockArg::LockExclusiveNonblock).unwrap_err();
    assert_eq!(errno, Errno::EWOULDBLOCK);
    drop(held);
    Flock::lock(two, FlockArg::LockExclusiveNonblock).unwrap();
}

#[test]
fn file_system_supports_direct_io_and_running_programs() {
    let Some(mounted) = Mounted::new() else { return };
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
        .open(file_of(&mounted, "f"))
        .unwrap();
    file.write_all_at(b"there at once", 0).unwrap();
    fs::copy("/bin/true", file_of(&mounted, "true")).unwrap();
    fs::set_permissions(file_of(&mounted, "true"), fs::Permissions::from_mode(0o755)).unwrap();
    assert!(
        Command::new(file_of(&mounted, "true"))
            .status()
            .unwrap()
            .success()
    );
    power(&mounted, Keep::Nothing, false);
    assert_eq!(fs::read(file_of(&mounted, "f")).unwrap(), b"there at once");
}

#[test]
fn directory_listing_skips_no_entry_while_files_are_deleted() {
    let Some(mounted) = Mounted::new() else { return };
    for number in 0..3000 {
        fs::write(file_of(&mounted, &format!("a-rather-long-name-{number}")), b"").unwrap();
    }
    for entry in fs::read_dir(mounted.path()).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    assert_eq!(fs::read_dir(mounted.path()).unwrap().count(), 0);
}

#[test]
fn dropping_the_file_system_aborts_stalled_requests() {
    let Some(mounted) = Mounted::new() else { return };
    let path = mounted.path().to_owned();
    let file = create(&file_of(&mounted, "f"));
    let handle = mounted.handle.clone();
    handle.inject(Fault::stall(&[Operation::Sync], LONG));
    let syncer = thread::spawn(move || file.sync_all());
    assert!(handle.await_waiting(1, LONG));
    drop(mounted);
    assert!(syncer.join().unwrap().is_err());
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(path.to_str().unwrap()));
    // Using the handle after the unmount is harmless.
    handle.clear_all();
    assert!(handle.await_idle(LONG));
}

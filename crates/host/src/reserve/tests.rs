//! Writes through the reserve, also on a full disk.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use super::small_disk::SmallDisk;
use super::*;

fn full_disk() -> Option<(SmallDisk, Reserve, PathBuf)> {
    let disk = SmallDisk::mount()?;
    let reserve = Reserve::of(disk.path());
    reserve.fill().unwrap();
    let path = disk.path().join("state");
    fs::write(&path, "old").unwrap();
    disk.fill();
    Some((disk, reserve, path))
}

#[test]
fn each_spare_replaces_a_file_while_another_writer_takes_all_freed_space() {
    let Some((disk, reserve, path)) = full_disk() else {
        return;
    };
    disk.keep_full(|| {
        for number in 0..SPARES {
            let text = number.to_string().repeat(10_000);
            reserve
                .replace(&path, text.as_bytes(), 0o600, Folder::Data)
                .unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            disk.fill();
        }
    });
}

#[test]
fn used_up_reserve_keeps_the_old_file_and_is_refilled_when_there_is_room() {
    let Some((disk, reserve, path)) = full_disk() else {
        return;
    };
    for _ in 0..SPARES {
        reserve.replace(&path, b"kept", 0o600, Folder::Data).unwrap();
        disk.fill();
    }
    assert!(is_full(
        &reserve.replace(&path, b"new", 0o600, Folder::Data).unwrap_err()
    ));
    assert_eq!(fs::read(&path).unwrap(), b"kept");
    assert!(is_full(&reserve.fill().unwrap_err()));
    disk.make_room();
    reserve.fill().unwrap();
    assert_eq!(reserve.spares().len(), SPARES);
}

#[test]
fn large_file_takes_only_the_spares_that_it_needs() {
    let Some((_disk, reserve, path)) = full_disk() else {
        return;
    };
    reserve
        .replace(&path, &vec![1; 1 << 20], 0o600, Folder::Data)
        .unwrap_err();
    assert_eq!(reserve.spares().len(), SPARES);
    reserve
        .replace(&path, &vec![1; 3 * SPARE_BYTES], 0o600, Folder::Data)
        .unwrap();
    assert_eq!(reserve.spares().len(), SPARES - 3);
}

#[test]
fn file_on_another_full_disk_does_not_use_up_the_reserve() {
    let Some((_disk, reserve, _)) = full_disk() else {
        return;
    };
    let (_other, _, path) = full_disk().unwrap();
    assert!(is_full(
        &reserve.replace(&path, b"new", 0o600, Folder::Data).unwrap_err()
    ));
    assert!(reserve.spares().len() >= SPARES - 1);
}

#[test]
fn file_replaced_by_root_keeps_its_owner_and_mode() {
    let Some((_disk, reserve, path)) = full_disk() else {
        return;
    };
    chown(&path, Some(4242), Some(4242)).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    reserve.replace(&path, b"new", 0o644, Folder::Data).unwrap();
    let found = fs::metadata(&path).unwrap();
    assert_eq!((found.uid(), found.mode() & 0o777), (4242, 0o640));
}

#[test]
fn spare_with_a_hard_link_is_not_overwritten() {
    let Some((disk, reserve, path)) = full_disk() else {
        return;
    };
    disk.make_room();
    let backup = disk.path().join("backup");
    fs::hard_link(&reserve.spares()[0], &backup).unwrap();
    disk.fill();
    reserve.replace(&path, b"secret", 0o600, Folder::Data).unwrap();
    assert_eq!(fs::read(&backup).unwrap().len(), SPARE_BYTES);
}

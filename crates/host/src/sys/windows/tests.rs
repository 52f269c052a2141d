//! Tests ACLs, locks and events with the real calls.

use super::acl::{Access, Descriptor, apply, protect, stranger};
use super::process::Event;
use crate::files::{Folder, Mode, make_dir, open_append, replace};

const EVERYONE: &str = "S-1-1-0";

/// A directory whose files everyone may read, as below `C:\ProgramData`.
fn shared() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let sddl = "O:BAD:P(A;OICI;FA;;;BA)(A;OICI;FR;;;WD)";
    apply(dir.path(), &Descriptor::parse(sddl).unwrap()).unwrap();
    dir
}

#[test]
fn secrets_and_private_directories_do_not_inherit_access() {
    let dir = shared();
    let path = |name: &str| dir.path().join(name);
    replace(&path("plain"), b"", Mode::Initial(0o644), Folder::Data).unwrap();
    for key in ["old", "new"] {
        replace(&path("key"), key.as_bytes(), Mode::Secret, Folder::Data).unwrap();
    }
    make_dir(&path("a/b"), 0o700, Folder::Data).unwrap();
    assert_eq!(std::fs::read(path("key")).unwrap(), b"new");
    assert_eq!(stranger(&path("plain"), Access::Any).unwrap().unwrap(), EVERYONE);
    assert_eq!(stranger(&path("plain"), Access::Change).unwrap(), None);
    for name in ["key", "a", "a/b"] {
        assert_eq!(stranger(&path(name), Access::Any).unwrap(), None, "{name}");
    }
}

#[test]
fn protecting_a_directory_removes_other_users() {
    let dir = shared();
    assert!(stranger(dir.path(), Access::Any).unwrap().is_some());
    protect(dir.path()).unwrap();
    assert_eq!(stranger(dir.path(), Access::Any).unwrap(), None);
}

#[test]
fn denied_and_inherit_only_entries_grant_nothing() {
    let holders = |sddl| Descriptor::parse(sddl).unwrap().holders(u32::MAX).unwrap();
    assert_eq!(holders("O:SYD:(D;;FA;;;WD)(A;OIIO;FA;;;WD)"), ["S-1-5-18"]);
    assert_eq!(holders("O:SYD:(A;;FR;;;WD)"), ["S-1-5-18", EVERYONE]);
    assert_eq!(holders("O:SY"), [EVERYONE], "no ACL");
}

#[test]
fn lock_file_has_one_holder() {
    let dir = tempfile::tempdir().unwrap();
    let open = || open_append(&dir.path().join("lock"), Folder::Data).unwrap();
    let (created, opened) = (open(), open());
    created.try_lock().unwrap();
    assert!(matches!(
        opened.try_lock(),
        Err(std::fs::TryLockError::WouldBlock)
    ));
    drop(created);
    opened.lock().unwrap();
}

#[test]
fn event_with_a_taken_name_is_refused() {
    let name = format!("palyra-test-{}", std::process::id());
    let event = Event::new(&name).unwrap();
    assert!(Event::new(&name).is_err());
    Event::set(&name).unwrap();
    assert!(event.wait());
}

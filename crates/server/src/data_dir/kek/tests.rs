//! Tests of interrupted KEK rotations and of a failing `kek.command`.

use std::fs;
use std::time::Duration;

use super::*;

fn key(byte: u8) -> Kek {
    Kek::from_bytes(&[byte; 32]).unwrap()
}

fn sealed() -> Vec<u8> {
    key(1)
        .seal(
            Purpose::ReplicaKey,
            &[],
            b"issuing",
            &mut palyra_platform::fill_random,
        )
        .unwrap()
}

/// Opens the KEK store as a starting replica does, and asserts that all key files can be decrypted.
fn start(dir: &Path) -> KekStore {
    let store = KekStore::open(dir, &[], Vec::new()).unwrap();
    for path in files::key_paths(dir).unwrap() {
        store
            .ring()
            .open(Purpose::ReplicaKey, &[], &fs::read(path).unwrap())
            .unwrap();
    }
    store
}

#[test]
fn replica_can_start_after_an_interrupted_kek_rotation() {
    let sealed_files = ["tls/keys/a.sealed", "tls/keys/b.sealed", layout::AUTHORITY_KEY];
    for cut in sealed_files.into_iter().chain([layout::KEK]) {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        fs::create_dir_all(dir.join(layout::KEYS_DIR)).unwrap();
        files::replace(&dir.join(layout::KEK), key(1).to_text().as_bytes(), 0o600).unwrap();
        for name in sealed_files {
            fs::write(dir.join(name), sealed()).unwrap();
        }
        // A directory at the temporary file's path makes the switch fail at this file.
        let obstacle = dir.join(format!("{cut}.tmp"));
        fs::create_dir(&obstacle).unwrap();
        start(dir).store(&key(2)).unwrap();
        start(dir).switch(&key(2)).unwrap_err();
        fs::remove_dir(obstacle).unwrap();

        start(dir).store(&key(3)).unwrap();
        let store = start(dir);
        store.switch(&key(3)).unwrap();
        store
            .write_sealed(&dir.join("tls/keys/late.sealed"), &sealed())
            .unwrap();
        assert_eq!(start(dir).ring().to_text(), key(3).to_text(), "{cut}");
    }
}

#[test]
fn failure_of_a_kek_command_is_temporary_and_does_not_show_its_output() {
    for (script, patience, cause) in [
        ("echo canary; exit 3", command::TIMEOUT, "exit status: 3"),
        ("echo canary", command::TIMEOUT, "not a key"),
        ("false | cat", command::TIMEOUT, "empty"),
        ("yes canary", command::TIMEOUT, "too much"),
        ("sleep 600", Duration::ZERO, "did not exit"),
    ] {
        let words = ["sh", "-c", script].map(str::to_owned);
        let error = command::run(&words, Path::new("."), patience).unwrap_err();
        assert_eq!(error.code(), crate::base::exit::Code::KekCommand, "{script}");
        let error = error.to_string();
        assert!(error.contains(cause) && !error.contains("canary"), "{error}");
    }
}

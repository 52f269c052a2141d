//! Bundle format 1 and a machine's record of it. The files in `golden/` never change.

use std::fs;
use std::path::Path;

use palyra_bundle::{Bundle, Store, Trust};

#[test]
fn format_1_installs_and_its_state_file_opens() {
    let golden = Path::new("tests/golden");
    let trust = Trust::read(&golden.join("trusted-keys.toml")).unwrap();
    let bundle = Bundle::open(&golden.join("hello.bundle")).unwrap();
    let (verified, dir) = (trust.verify(bundle.head()).unwrap(), tempfile::tempdir().unwrap());
    let mut archive = bundle.archive("any").unwrap();
    Store::open(dir.path())
        .install(&verified, "any", &mut archive, &mut |_, _| Ok(()))
        .unwrap();

    let state = dir.path().join("hello/state.json");
    let expected = fs::read_to_string(golden.join("state.json")).unwrap();
    assert_eq!(fs::read_to_string(&state).unwrap(), expected.trim_end());
    let current = Store::open(dir.path()).current("hello").unwrap().unwrap();
    assert_eq!(current.check(&trust, "any").unwrap().id(), "hello@1.0.0");
}

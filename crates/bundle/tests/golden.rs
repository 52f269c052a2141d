//! Bundle formats 1 and 2, and a machine's record of a bundle. The files in `golden/` never change.

use std::fs;
use std::path::Path;

use palyra_bundle::{Bundle, Files, Manifest, Store, Trust};

#[test]
fn format_1_installs_and_its_state_file_opens() {
    let golden = Path::new("tests/golden");
    let trust = Trust::read(&golden.join("trusted-keys.toml")).unwrap();
    let bundle = Bundle::open(&golden.join("hello.bundle")).unwrap();
    let (verified, dir) = (trust.verify(bundle.head()).unwrap(), tempfile::tempdir().unwrap());
    let mut archive = bundle.archive("any").unwrap();
    Store::open(dir.path())
        .install(&verified, "any", Files::Archive(&mut archive), None)
        .unwrap();

    let state = dir.path().join("hello/state.json");
    let expected = fs::read_to_string(golden.join("state.json")).unwrap();
    assert_eq!(fs::read_to_string(&state).unwrap(), expected.trim_end());
    let current = Store::open(dir.path()).current("hello").unwrap().unwrap();
    assert_eq!(current.check(&trust, "any").unwrap().id(), "hello@1.0.0");
}

#[test]
fn manifests_of_both_formats_keep_their_bytes() {
    let old = Bundle::open(Path::new("tests/golden/hello.bundle")).unwrap();
    let new = fs::read("tests/golden/links.json").unwrap();
    for (bytes, oldest) in [(old.head().manifest_bytes(), None), (&new[..], Some("0.4.0"))] {
        let manifest = Manifest::parse(bytes).unwrap();
        assert_eq!((&manifest.encode()[..], manifest.oldest_agent()), (bytes, oldest));
    }
}

//! Runs the `palyra-agent` executable. This test also makes `cargo test` build it for the end-to-end tests.
#![allow(clippy::unwrap_used)]

use std::process::Command;

#[test]
fn version_option_prints_the_release_and_the_commit() {
    let output = Command::new(env!("CARGO_BIN_EXE_palyra-agent"))
        .arg("--version")
        .output()
        .unwrap();
    let release = env!("CARGO_PKG_VERSION");
    let commit = palyra_version::COMMIT;
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        format!("palyra-agent {release} ({commit})\n")
    );
}

//! Runs the simulator as a program.

use std::process::Command;

/// Runs `jepsen-sim` and returns its exit code and standard output.
pub(crate) fn sim(arguments: &str) -> (i32, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_jepsen-sim"))
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

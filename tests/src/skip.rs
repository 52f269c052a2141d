//! [`skip`] reports a test that cannot run on this machine.

use std::io::Write;

/// Reports that the running test, or a part of it, cannot run here. `tests/run` counts these lines, and CI fails on one
/// that `.ci/allowed-skips` does not list.
pub fn skip(reason: &str) {
    // The test harness names each thread after its test, and captures `println!`.
    let thread = std::thread::current();
    let _ = writeln!(
        std::io::stdout(),
        "skipped: {}: {reason}",
        thread.name().unwrap_or("a test")
    );
}

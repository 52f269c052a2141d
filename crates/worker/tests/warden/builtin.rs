//! Tests that a built-in tool starts from the running executable, wherever its file is.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, ExitCode};

use palyra_worker::builtin;
use palyra_worker::config::Builtin;

use crate::kit::Lease;

pub(crate) const TESTS: &[crate::Test] = tests![builtin_runs_from_a_deleted_program_in_a_private_directory];

fn builtin_runs_from_a_deleted_program_in_a_private_directory() {
    let own = std::env::current_exe().unwrap();
    let dir = tempfile::tempdir_in(own.parent().unwrap()).unwrap();
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o700)).unwrap();
    let copy = dir.path().join("palyra");
    std::fs::copy(own, &copy).unwrap();
    std::fs::set_permissions(&copy, PermissionsExt::from_mode(0o755)).unwrap();
    assert!(Command::new(copy).arg("replaced").status().unwrap().success());
}

/// Acts as a worker whose program is replaced on disk while it runs.
pub(crate) fn replaced() -> ExitCode {
    fetch_starts(&[]);
    if !Lease::new("true").run().sandbox.iter().any(|part| part == "proc") {
        println!("skipped: a built-in tool after an upgrade: this machine's sandbox has no /proc");
        return ExitCode::SUCCESS;
    }
    let own = std::env::current_exe().unwrap();
    std::fs::remove_file(&own).unwrap();
    std::fs::write(&own, "#!/bin/sh\necho another build\n").unwrap();
    fetch_starts(&[]);
    fetch_starts(&["mountns"]);
    ExitCode::SUCCESS
}

fn fetch_starts(without: &[&str]) {
    let mut lease = Lease::new("").without(without);
    lease.spec.argv = builtin::command(Builtin::Fetch);
    // The test lease's parameters are not those of `http.fetch`, so this message comes from the tool.
    let said = lease.said();
    assert!(
        said.contains("unknown field `answer`"),
        "{said} {}",
        lease.words()
    );
}

//! Tests mutants whose checks are Rust tests. The check `module.name` is the test `module::name`.
//!
//! A test that also fails without the mutant is an error, not a kill.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::judge::{Judged, Watch};
use super::table::Mutant;

/// Runs each of the mutant's tests twice: first with the mutant disabled, then with it enabled.
pub(super) fn run(mutant: &Mutant, program: Option<&Path>) -> Result<Judged> {
    let program = program.context("the test program was not built")?;
    let mut watch = Watch::new(*mutant);
    watch.tried(1);
    for check in mutant.checks {
        let test = check.replace('.', "::");
        let with = |bug: &str| -> Result<String> {
            let output = Command::new(program)
                .args(["--exact", &test])
                .env("PALYRA_PLANTED", bug)
                .env_remove("PALYRA_BIN")
                .output();
            let output = output.with_context(|| format!("{} does not start", program.display()))?;
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let sound = with("none")?;
        ensure!(
            sound.contains(" 1 passed;"),
            "{test} does not pass without any bug: {sound}"
        );
        ensure!(!sound.contains("skipped: "), "{test} cannot run here: {sound}");
        if with(mutant.name)?.contains(" 1 failed;") {
            let replay = format!("PALYRA_PLANTED={} {} {test}", mutant.name, program.display());
            watch.failed(0, &[check], &replay);
        }
    }
    Ok(watch.end())
}

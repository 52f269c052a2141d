//! Tests real wardens and sandboxes against misbehaving tools.
//!
//! The test executable also acts as the warden, so it has its own `main`. An argument selects the tests whose names
//! contain it. A test that needs a feature this machine lacks prints that it was skipped.
#![allow(clippy::unwrap_used)]

/// Lists test functions with their names.
macro_rules! tests {
    ($($test:ident),* $(,)?) => { &[$((stringify!($test), $test)),*] };
}

mod builtin;
mod escape;
mod kit;
mod lifetime;
mod limits;
mod machines;
mod seccomp;

use std::process::ExitCode;

type Test = (&'static str, fn());

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["worker", "warden"] => return palyra_worker::warden::main(false),
        ["worker", "warden", "--init"] => return palyra_worker::warden::main(true),
        ["worker", "warden", "--builtin", name] => return palyra_worker::builtin::main(name),
        ["replaced"] => return builtin::replaced(),
        ["supervise", spec] => return lifetime::supervise(spec),
        _ => {}
    }
    let filter = words.iter().find(|word| !word.starts_with('-'));
    let all: Vec<Test> = [
        escape::TESTS,
        limits::TESTS,
        lifetime::TESTS,
        machines::TESTS,
        seccomp::TESTS,
        builtin::TESTS,
    ]
    .concat();
    let chosen: Vec<Test> = all
        .into_iter()
        .filter(|(name, _)| filter.is_none_or(|part| name.contains(part)))
        .collect();
    if words.contains(&"--list") {
        chosen.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    // No test is marked as ignored.
    if words.contains(&"--ignored") {
        return ExitCode::SUCCESS;
    }
    let mut failed = Vec::new();
    for (name, test) in &chosen {
        let passed = std::panic::catch_unwind(test).is_ok();
        println!("test {name} ... {}", if passed { "ok" } else { "FAILED" });
        if !passed {
            failed.push(*name);
        }
    }
    println!(
        "\ntest result: {}. {} passed; {} failed",
        if failed.is_empty() { "ok" } else { "FAILED" },
        chosen.len() - failed.len(),
        failed.len()
    );
    if failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

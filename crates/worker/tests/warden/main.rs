//! Tests real wardens and sandboxes against misbehaving tools.
//!
//! The test executable also acts as the warden, so it has its own `main`. A test that needs a feature this machine
//! lacks prints that it was skipped.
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

use libtest_mimic::{Arguments, Trial};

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
    let all = [
        escape::TESTS,
        limits::TESTS,
        lifetime::TESTS,
        machines::TESTS,
        seccomp::TESTS,
        builtin::TESTS,
    ];
    let trials = all.concat().into_iter().map(|(name, test)| {
        Trial::test(name, move || {
            test();
            Ok(())
        })
    });
    let mut arguments = Arguments::from_args();
    // Some tests exhaust a limit of this user, or count the processes that remain.
    arguments.test_threads = Some(1);
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

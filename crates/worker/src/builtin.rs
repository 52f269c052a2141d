//! The tools that are part of the `palyra` program; see [`Builtin`].
//!
//! The sandbox's init process starts the running executable again, as `palyra worker warden --builtin NAME`. From there
//! on a built-in tool is like any other: it has the full sandbox, reads its parameters from standard input, and writes
//! its result to standard output.
//!
//! Invariant: the code that runs is the attested build, even if the program's file has been replaced on disk.

pub(crate) mod browser;
mod fetch;
pub mod url;

use std::process::ExitCode;

use crate::config::Builtin;
use crate::warden::spec::Arg;

pub use browser::program::has_chromium;

/// The command line that starts a built-in tool inside the sandbox.
#[must_use]
pub fn command(builtin: Builtin) -> Vec<Arg> {
    let words = ["worker", "warden", "--builtin", builtin.name()];
    let words = words.map(|word| Arg::Plain(word.to_owned()));
    [Arg::Palyra].into_iter().chain(words).collect()
}

/// The entry point of `palyra worker warden --builtin NAME`.
pub fn main(name: &str) -> ExitCode {
    // The tool's children have the same uid, and must not reach the worker's executable through `/proc/PID/exe`.
    let _ = nix::sys::prctl::set_dumpable(false);
    match Builtin::ALL.into_iter().find(|builtin| builtin.name() == name) {
        Some(Builtin::Fetch) => fetch::run(),
        Some(Builtin::Browser) => browser::run(),
        None => fail(&format!("there is no built-in tool {name:?}")),
    }
}

/// Ends a built-in tool with `message` as the run's error message.
pub(crate) fn fail(message: &str) -> ExitCode {
    println!("{}", serde_json::json!({ "palyra_error": message }));
    ExitCode::FAILURE
}

//! `jepsen`: injects faults into a cluster of real processes and checks its behaviour.

use std::process::ExitCode;

fn main() -> ExitCode {
    ExitCode::from(jepsen::cli::main())
}

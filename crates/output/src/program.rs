//! How a program runs its command and ends: the runtime, the error message and the exit code.

use std::path::Path;
use std::process::ExitCode;

use crate::Format;
use crate::failure::{Failure, Result};

/// Runs `command` and reports its failure. `data_dir` is the agent's directory, if the command line names one.
pub fn run(format: Format, data_dir: Option<&Path>, command: impl Future<Output = Result>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let done = runtime.map_err(Failure::from).and_then(|runtime| {
        let done = runtime.block_on(command);
        // Do not wait for leftover connections before exiting.
        runtime.shutdown_background();
        done
    });
    let Err(failure) = done else {
        return ExitCode::SUCCESS;
    };
    let code = failure.exit_code();
    crate::report(failure.with_data_dir(data_dir), format);
    ExitCode::from(code)
}

/// Prints a usage error or the help, and exits. Errors quote user input, so they are shortened and sanitised.
pub fn exit_with(error: &clap::Error) -> ! {
    let text = error.to_string();
    let safe = crate::table::harmless(&palyra_host::text::shorten(&text));
    if text.starts_with("error:") && safe != text {
        crate::note(safe.trim_end());
        std::process::exit(error.exit_code());
    }
    error.exit()
}

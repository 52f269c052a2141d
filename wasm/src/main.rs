//! `palyra-wasm` compiles a WASI 0.2 command to native code once, and runs that code as a worker's tool.
//!
//! The worker depends on this program's output (`crates/worker/src/wasm.rs`): the `wit-abi` line of `version`, the
//! prefix of messages, the `; run: ` before the command in an error of `check`, and the exit code for lack of memory.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod compile;
mod host;
mod http;
mod run;

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use wasmtime::{Result, format_err};

/// The WASI version that wasmtime implements.
const WIT_ABI: &str = "0.2.12";

const USAGE: &str = "Compiles and runs the Wasm tools of a Palyra worker.

Usage:
  palyra-wasm compile FILE [-o OUTPUT]   Compile a .wasm or .wat component. Default output: FILE with .cwasm
  palyra-wasm run FILE [ARGUMENT...]     Run a compiled component. It is native code: run only what you compiled
  palyra-wasm check FILE                 Check that a file was compiled for this runner
  palyra-wasm version                    Print the versions of this program, the WIT ABI and wasmtime

`run` passes on the environment, and reads these variables, which a worker sets:
  PALYRA_WORK           The directory that becomes /work. Without it, the component gets no files
  PALYRA_WORKSPACE      The directory that becomes /workspace
  TMPDIR                The directory that becomes /tmp
  PALYRA_MEMORY_BYTES   The memory limit of runner and component together. Default: 512 MiB
  PALYRA_EGRESS_PROXY   The address of the lease's egress proxy

Exit codes: the component's own; 1 error, 2 usage, 134 trap, 137 memory limit.";

/// Prints a message of the runner, as opposed to the component's own output.
fn say(message: &str) {
    let _ = writeln!(std::io::stderr(), "palyra-wasm: {message}");
}

fn print(text: &str) -> Result<u8> {
    writeln!(std::io::stdout(), "{text}")?;
    Ok(0)
}

fn dispatch(words: &[&str]) -> Result<u8> {
    match words {
        ["help" | "-h" | "--help", ..] | [_, "-h" | "--help", ..] => print(USAGE),
        ["version" | "-V" | "--version"] => print(&format!(
            "palyra-wasm {}\nwit-abi {WIT_ABI}\nwasmtime {}",
            env!("CARGO_PKG_VERSION"),
            wasmtime_environ::VERSION
        )),
        ["compile", file] => {
            compile::compile(file.as_ref(), &Path::new(file).with_extension("cwasm")).map(|()| 0)
        }
        ["compile", file, "-o" | "--output", output] | ["compile", "-o" | "--output", output, file] => {
            compile::compile(file.as_ref(), output.as_ref()).map(|()| 0)
        }
        ["check", file] => compile::check(file.as_ref()).map(|()| 0),
        ["run", file, arguments @ ..] => run::run(file.as_ref(), arguments),
        _ => {
            say(&format!("unknown or missing arguments\n\n{USAGE}"));
            Ok(2)
        }
    }
}

fn main() -> ExitCode {
    let words = std::env::args_os().skip(1).map(|word| {
        word.into_string()
            .map_err(|word| format_err!("the argument {word:?} is not UTF-8"))
    });
    let code = words
        .collect::<Result<Vec<String>>>()
        .and_then(|words| dispatch(&words.iter().map(String::as_str).collect::<Vec<_>>()));
    ExitCode::from(code.unwrap_or_else(|error| {
        say(&format!("{error:#}"));
        1
    }))
}

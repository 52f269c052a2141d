//! `palyra`: the command line for operators and for the owners of nodes.
//!
//! This crate parses arguments, prints results and chooses exit codes. Retries are in `palyra-client`, and the agent is
//! in `palyra-node`. Results go to standard output, and everything else to standard error.
//!
//! Each layer imports only those before it: [`shared`], [`nouns`], [`extras`], [`app`].
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod app;
mod extras;
mod nouns;
mod shared;

fn main() -> std::process::ExitCode {
    palyra_node::reaper::run_if_asked().unwrap_or_else(app::main)
}

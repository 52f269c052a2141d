//! `palyra-agent`: the agent of a node, without the operators' commands.

fn main() -> std::process::ExitCode {
    palyra_node::reaper::run_if_asked().unwrap_or_else(palyra_agent::program::main)
}

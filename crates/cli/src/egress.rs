//! `palyra egress`: what the tools on workers may reach.
//!
//! What never lives here: the verdict, which is `palyra_state::allowlist`.

mod file;
mod test;

use clap::Subcommand;

use crate::failure::Result;
use crate::session::Global;

/// The verbs of egress.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Says offline whether a policy file allows URLs, and by which rule; the exit code is 6 if not
    #[command(
        after_help = "Example:\n  palyra egress test https://api.example.com --policy egress.toml\n  \
                            palyra egress test https://git.corp.example --policy egress.toml --answers 10.1.2.3"
    )]
    Test(test::Test),
}

/// Runs one verb.
pub(crate) fn run(global: &Global, verb: Verb) -> Result {
    match verb {
        Verb::Test(args) => test::run(global, &args),
    }
}

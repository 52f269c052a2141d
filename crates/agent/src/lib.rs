//! The commands for the agent on this machine. They are the whole of `palyra-agent`, and a part of `palyra node`.
//!
//! Write every hint and example with `palyra node`: [`palyra_output::hint::localised`] rewrites it for `palyra-agent`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod agent;
mod bundles;
mod check;
mod check_network;
pub mod labels;
mod log;
mod mediation;
mod options;
pub mod program;
mod proof;
pub mod reload;
pub mod ticket_text;

use std::time::Duration;

use clap::Subcommand;
use palyra_client::way::{self, NamedProxy};
use palyra_output::Out;
use palyra_output::failure::Result;

pub use proof::grouped;

/// The global options that these commands use. Each program declares them itself.
#[derive(Debug, Clone)]
pub struct Global {
    /// The printer for `--output`.
    pub out: Out,
    /// The value of `--timeout`.
    pub timeout: Option<Duration>,
    /// The value of `--endpoint`.
    pub endpoint: Option<String>,
}

impl Global {
    fn out(&self) -> Out {
        self.out
    }
}

// Not a doc comment, which clap would take as the description of `palyra node`.
#[expect(missing_docs, reason = "see above")]
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Pair this machine with a cluster as a node, using a PIN, a ticket or an enrolment key
    #[command(
        after_help = "Example:\n  palyra node pair --pin 48219034 --enrol r1.example:7442,r2.example:7442\n  \
                            palyra node pair --ticket-file ticket.txt"
    )]
    Pair(agent::Pair),
    /// Run this machine's agent in the foreground. Pairs first if a PIN or ticket is given
    #[command(
        after_help = "Example:\n  palyra node run --capabilities capabilities.toml\n  \
                            palyra node run --pin 48219034 --enrol r1.example:7442"
    )]
    Run(agent::Run),
    /// Start this machine's agent in the background. It reuses its previous options unless you override them
    #[command(
        after_help = "Example:\n  palyra node start --capabilities capabilities.toml\n  \
                            palyra node start --ticket-file shops.key\n\n\
                            With a PIN, ticket or enrolment key, the machine pairs first if it is not paired yet."
    )]
    Start(agent::Start),
    /// Stop this machine's agent
    #[command(after_help = "Example:\n  palyra node stop")]
    Stop(agent::Stop),
    /// Restart this machine's agent. It reuses its previous options unless you override them
    #[command(
        after_help = "Example:\n  palyra node restart\n  palyra node restart -l role=db\n  \
                            palyra node restart --forget labels\n\n\
                            The running agent is left alone if the files or options are invalid.\n\
                            Inside a job, the agent restarts when that job has finished."
    )]
    Restart(agent::Start),
    /// Show the status of this machine's agent
    #[command(after_help = "Example:\n  palyra node status -o json")]
    Status(agent::DataDir),
    /// List the bundles that are installed on this machine
    #[command(
        after_help = "Example:\n  palyra node bundles\n\nThe exit code is 14 if the agent refuses to offer a bundle."
    )]
    Bundles(agent::DataDir),
    /// Check capability files for errors, and list the tools of their MCP servers. Runs no job
    #[command(after_help = check::help())]
    Check(check::Check),
    /// Show which ways lead from this machine to the cluster: QUIC, TCP, a proxy or a WebSocket
    #[command(
        after_help = "Example:\n  palyra node check-network --enrol r1.example:443\n  \
                            palyra node check-network --ticket-file shops.key\n  \
                            palyra node check-network\n\n\
                            It uses up no PIN, ticket or key. The exit code is 14 if no way works."
    )]
    CheckNetwork(check_network::CheckNetwork),
    /// Install this machine's agent as a service that starts at boot
    #[command(
        after_help = "Example:\n  palyra node install --system --capabilities /etc/palyra/capabilities.toml"
    )]
    Install(agent::Install),
    /// Let the cluster manage services, logs, updates and reboots here. The agent becomes unprivileged
    #[cfg(target_os = "linux")]
    #[command(
        after_help = "Example:\n  palyra node manage --units till,cups\n  palyra node manage\n  \
        palyra node manage --owner \"$(cat owner-key.pub)\" --audience shops\n\n\
        Run it as root, on a paired machine with systemd. The node keeps its identity.\n\
        Without --units, it installs only the root runner, for your own capabilities with `user`."
    )]
    Manage(agent::manage::Manage),
    /// Internal: the root runner, which systemd starts for each request
    #[cfg(target_os = "linux")]
    #[command(hide = true, after_help = "Example:\n  palyra node runner")]
    Runner,
    /// Remove the service that `install` created. The node's identity and data are kept
    #[command(after_help = "Example:\n  palyra node uninstall")]
    Uninstall(agent::DataDir),
    /// Allow or deny the jobs that wait for consent on this machine
    #[command(subcommand)]
    Mediation(mediation::Verb),
}

/// The help of the global option `--proxy`.
pub const PROXY_HELP: &str =
    "The HTTP proxy, as http://[USER:PASSWORD@]HOST:PORT, or `none`. Default: HTTPS_PROXY";

/// Makes every connection of this process use the value of `--proxy`. It is checked here and not by clap, whose errors
/// would quote the password.
pub fn use_proxy(url: Option<&str>) -> Result {
    let named = url.map(|url| NamedProxy::parse("--proxy", url)).transpose()?;
    way::settings(|settings| settings.option = named);
    Ok(())
}

/// Runs a command.
pub async fn run(global: &Global, verb: Verb) -> Result {
    let out = global.out();
    match verb {
        Verb::Pair(pair) => agent::pair(global, pair).await,
        Verb::Run(run) => agent::run(global, run, None, None).await,
        Verb::Start(start) => agent::start(global, start).await,
        Verb::Stop(stop) => agent::stop(global, stop).await,
        Verb::Restart(start) => agent::restart(global, start).await,
        Verb::Status(folder) => agent::status(out, folder.existing()).await,
        Verb::Bundles(folder) => bundles::run(out, &folder.existing()).await,
        Verb::Check(check) => check::run(out, &check).await,
        Verb::CheckNetwork(check) => check_network::run(out, check).await,
        Verb::Install(install) => agent::install(global, install).await,
        #[cfg(target_os = "linux")]
        Verb::Manage(manage) => agent::manage::run(global, manage).await,
        #[cfg(target_os = "linux")]
        Verb::Runner => {
            log::log_to_stderr();
            Ok(palyra_runner::serve::run().await?)
        }
        Verb::Uninstall(folder) => agent::uninstall(out, &folder),
        Verb::Mediation(verb) => mediation::run(out, verb).await,
    }
}

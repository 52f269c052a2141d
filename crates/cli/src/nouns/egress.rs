//! `palyra egress`: controls which hosts the tools on workers may connect to.
//!
//! The egress decision itself is made in `palyra_types::allowlist`.

mod add;
pub(crate) mod file;
mod log;
mod policy;
mod proxies;
pub(crate) mod test;

use clap::Subcommand;

use crate::nouns::setup;
use crate::shared::failure::Result;
use crate::shared::global::Global;

/// The subcommands of `palyra egress`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Check URLs against the current egress policy or a policy file. Exits with code 6 if one is refused
    #[command(after_help = "Example:\n  palyra egress test https://api.example.com\n  \
                            palyra egress test https://git.corp.example --policy egress.toml --answers 10.1.2.3")]
    Test(test::Test),
    /// Run this machine as an egress proxy. It pairs with the cluster like any node
    #[command(after_help = "Example:\n  palyra egress run --ticket-file ticket --advertise proxy-1.example")]
    Run(Box<proxies::Run>),
    /// Make this machine an egress proxy, and run it in the foreground. `palyra egress add` prints the whole command
    #[command(after_help = "Example:\n  palyra egress join --ticket-file ticket --advertise proxy-1.example")]
    Join(Box<add::Join>),
    /// Print a description of this program, for `palyra egress upgrade NAME --from FILE`
    #[command(after_help = "Example:\n  palyra egress measure > proxy-1.txt")]
    Measure,
    #[command(flatten)]
    Cluster(ClusterVerb),
}

/// The subcommands that need a connection to the cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterVerb {
    /// Add a proxy: print the command to run on the machine, show what will be trusted, and ask once
    #[command(after_help = "Example:\n  palyra egress add proxy-1 --allow https://api.example.com")]
    Add(add::Add),
    /// Trust the new program on a proxy's disk, wait for its restart, and stop trusting the old one
    #[command(after_help = "Example:\n  palyra egress upgrade proxy-1")]
    Upgrade(setup::Upgrade),
    /// Show or replace the egress policy that all proxies enforce
    #[command(subcommand)]
    Policy(policy::Verb),
    /// Add a URL's scheme, host and port to the policy, after showing the change
    #[command(after_help = "Example:\n  palyra egress allow https://api.example.com\n  \
        palyra egress allow https://10.1.2.3:8443 --private\n  \
        palyra egress allow https://git.corp.example --private=10.1.0.0/16")]
    Allow {
        /// The URL, such as https://api.example.com
        url: String,
        /// Also allow private addresses. Alone, it allows the IP address in the URL. For a host name, use
        /// --private=RANGE
        #[arg(long, value_name = "RANGE", num_args = 0..=1, require_equals = true, default_missing_value = "")]
        private: Option<String>,
        #[command(flatten)]
        change: policy::Change,
    },
    /// List refused requests, newest first, with the commands that would allow them
    #[command(
        visible_alias = "logs",
        after_help = "Example:\n  palyra egress log --worker web-1"
    )]
    Log(log::Log),
    /// List the egress proxies
    #[command(visible_alias = "list", after_help = "Example:\n  palyra egress ls")]
    Ls,
    /// Show one egress proxy
    #[command(
        visible_alias = "describe",
        after_help = "Example:\n  palyra egress get proxy-1"
    )]
    Get {
        /// The proxy's name
        name: String,
    },
    /// Trust a device as an egress proxy. It then receives the secrets of running tools
    #[command(after_help = "Example:\n  palyra egress trust proxy-1 --build SHA256")]
    Trust(proxies::Trust),
    /// Stop trusting an egress proxy
    #[command(visible_alias = "rm", after_help = "Example:\n  palyra egress remove proxy-1")]
    Remove {
        /// The proxy's name
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Runs a subcommand of `palyra egress`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let verb = match verb {
        Verb::Test(args) => return test::run(global, &args).await,
        Verb::Run(args) => return proxies::run(global, *args).await,
        Verb::Join(args) => return Box::pin(add::join(global, *args)).await,
        Verb::Measure => return add::measure(global),
        Verb::Cluster(verb) => verb,
    };
    let session = global.open()?;
    let client = &session.client;
    match verb {
        ClusterVerb::Add(args) => Box::pin(add::add(global, client, args)).await?,
        ClusterVerb::Upgrade(args) => Box::pin(add::upgrade(global, client, args)).await?,
        ClusterVerb::Policy(verb) => policy::run(global, client, verb).await?,
        ClusterVerb::Allow { url, private, change } => {
            policy::allow(global, client, &url, private, change).await?
        }
        ClusterVerb::Log(args) => log::run(global, client, args).await?,
        ClusterVerb::Ls => proxies::list(global, client, None).await?,
        ClusterVerb::Get { name } => proxies::list(global, client, Some(name)).await?,
        ClusterVerb::Trust(args) => proxies::trust(global, client, args).await?,
        ClusterVerb::Remove { name, yes } => proxies::remove(global, client, name, yes).await?,
    }
    session.close().await;
    Ok(())
}

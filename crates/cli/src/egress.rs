//! `palyra egress`: what the tools on workers may reach.
//!
//! What never lives here: the verdict, which is `palyra_state::allowlist`.

mod file;
mod log;
mod policy;
mod proxies;
mod test;

use clap::Subcommand;

use crate::failure::Result;
use crate::session::Global;

/// The verbs of egress.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Checks URLs against the policy in force or a policy file, and names the rule; the exit code is 6 for a refusal
    #[command(after_help = "Example:\n  palyra egress test https://api.example.com\n  \
                            palyra egress test https://git.corp.example --policy egress.toml --answers 10.1.2.3")]
    Test(test::Test),
    /// Runs this machine as an egress proxy; it is paired like any node
    #[command(after_help = "Example:\n  palyra egress run --ticket-file ticket --advertise proxy-1.example")]
    Run(Box<proxies::Run>),
    #[command(flatten)]
    Cluster(ClusterVerb),
}

/// The verbs that ask the cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterVerb {
    /// The policy that all proxies enforce
    #[command(subcommand)]
    Policy(policy::Verb),
    /// Adds a URL's scheme, host and port to the policy, after showing the change
    #[command(after_help = "Example:\n  palyra egress allow https://api.example.com\n  \
        palyra egress allow https://10.1.2.3:8443 --private\n  \
        palyra egress allow https://git.corp.example --private=10.1.0.0/16")]
    Allow {
        /// The URL, such as https://api.example.com
        url: String,
        /// Also allow a private address: the URL's own, or the range that its name resolves to
        #[arg(long, value_name = "RANGE", num_args = 0..=1, require_equals = true, default_missing_value = "")]
        private: Option<String>,
        #[command(flatten)]
        change: policy::Change,
    },
    /// Lists refused requests, newest first, with drafts of the rules that would allow them
    #[command(
        visible_alias = "logs",
        after_help = "Example:\n  palyra egress log --worker web-1"
    )]
    Log(log::Log),
    /// Lists the proxies
    #[command(visible_alias = "list", after_help = "Example:\n  palyra egress ls")]
    Ls,
    /// Shows one proxy
    #[command(
        visible_alias = "describe",
        after_help = "Example:\n  palyra egress get proxy-1"
    )]
    Get {
        /// The proxy's name
        name: String,
    },
    /// Trusts a device as a proxy, which gives it the secrets of running tools
    #[command(after_help = "Example:\n  palyra egress trust proxy-1 --build SHA256")]
    Trust(proxies::Trust),
    /// Ends the trust in a proxy
    #[command(visible_alias = "rm", after_help = "Example:\n  palyra egress remove proxy-1")]
    Remove {
        /// The proxy's name
        name: String,
        /// Do not ask
        #[arg(long)]
        yes: bool,
    },
}

/// Runs one verb.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let verb = match verb {
        Verb::Test(args) => return test::run(global, &args).await,
        Verb::Run(args) => return proxies::run(global, *args).await,
        Verb::Cluster(verb) => verb,
    };
    let session = global.open()?;
    let client = &session.client;
    match verb {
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

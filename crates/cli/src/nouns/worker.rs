//! `palyra worker`: manages workers, the nodes that run tools in a sandbox.
//!
//! An action that terminates leases lists them first and asks for confirmation.

mod actions;
mod add;
mod join;
mod policy;
mod proof;
pub(crate) mod run;
mod trust;
mod view;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::worker::v1::{GetWorkerRequest, ListWorkersRequest, WorkerInfo};

use crate::nouns::setup;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::{Out, Source, note};
use crate::shared::search::{ListFields, Listing, Search};
use crate::shared::values::one_of;
use view::WorkerView;

/// The values of `--lifecycle`.
const LIFECYCLES: &[&str] = &[
    "registered",
    "available",
    "busy",
    "degraded",
    "draining",
    "quarantined",
    "orphaned",
    "offline",
    "failed",
    "cordoned",
];

/// The subcommands of `palyra worker`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Add a worker: print the command to run on the machine, show what will be trusted, and ask once
    #[command(after_help = "Example:\n  palyra worker add web-1\n  \
        palyra worker add web-1 --ticket-file web-1.ticket --yes")]
    Add(setup::Add),
    /// Make this machine a worker, and run it in the foreground. `palyra worker add` prints the whole command
    #[command(after_help = "Example:\n  palyra worker join --ticket-file web-1.ticket --config worker.toml")]
    Join(Box<join::Join>),
    /// Allow a worker's new program, tools or operating system, and guide its restart without a quarantine
    #[command(after_help = "Example:\n  palyra worker upgrade web-1\n\n\
        Install the new software on the machine first. This also lifts a quarantine for digest_drift.")]
    Upgrade(setup::Upgrade),
    /// Print a description of this machine's worker software, for `palyra worker upgrade NAME --from FILE`
    #[command(after_help = "Example:\n  palyra worker measure --config worker.toml > web-1.txt")]
    Measure(join::Measure),
    /// Remove the digests that no worker uses from the worker policy
    #[command(after_help = "Example:\n  palyra worker prune")]
    Prune {
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// List workers
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra worker ls --lifecycle available\n  palyra worker ls -w"
    )]
    Ls(List),
    /// Show a worker's attestation and leases and, if it receives no work, the reason
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra worker describe web-1"
    )]
    Describe {
        /// The worker's name, id, or id prefix
        worker: String,
    },
    /// Show the total numbers of workers, slots, leases and runs
    #[command(after_help = "Example:\n  palyra worker fleet -o json")]
    Fleet,
    /// Run this machine's agent as a worker, in the foreground. Pairs first if a PIN or ticket is given
    #[command(after_help = "Example:\n  palyra worker run --config worker.toml\n  \
         palyra worker run --config worker.toml --digests\n\n\
         Without --config, the [worker] table in node.toml is used. With that table,\n\
         `palyra node start` also runs the worker in the background.")]
    Run(Box<run::Run>),
    /// Internal: the watchdog process that enforces one lease's deadline. `palyra worker run` starts it
    #[command(hide = true, after_help = "Example:\n  palyra worker warden")]
    Warden(run::Warden),
    /// Show a worker's attestation (signed statement of its software), and verify the signature locally
    #[command(after_help = "Example:\n  palyra worker attest web-1\n\n\
             Exit code 14: the signature is bad, or the replica reports values that differ from the signed ones.")]
    Attest(proof::Attest),
    /// Show or replace the worker policy, which decides which workers are admitted
    #[command(subcommand)]
    Policy(policy::Verb),
    /// Ask a worker to prove its software again (attestation). If it passes, its quarantine is lifted
    #[command(
        after_help = "Example:\n  palyra worker reverify web-1 --reason \"tools put back\" --wait\n\n\
             Exit code 14: its attestation was rejected; 12: it has not attested yet."
    )]
    Reverify(actions::Reverify),
    /// Terminate a worker's leases and give it no work until it passes `palyra worker reverify`
    #[command(after_help = "Example:\n  palyra worker quarantine web-1 --reason \"odd traffic\" --yes")]
    Quarantine(actions::Quarantine),
    /// Undo `palyra worker drain`, so that the worker receives work again
    #[command(after_help = "Example:\n  palyra worker release web-1")]
    Release(actions::Targets),
    /// Stop giving a worker new runs. Its current runs may continue until a deadline
    #[command(
        after_help = "Example:\n  palyra worker drain web-1 --deadline 10m --wait\n  \
             palyra worker drain --selector zone=b --dry-run\n  \
             palyra worker drain web-1 --force --reason \"on fire\" --yes\n\n\
             Exit code 12: the wait timed out while the worker still had leases."
    )]
    Drain(actions::Drain),
    /// Retry a worker's failed cleanup, or declare the worker clean with --force
    #[command(after_help = "Example:\n  palyra worker cleanup web-1 --wait\n  \
                            palyra worker cleanup web-1 --force --reason \"reinstalled\" --yes")]
    Cleanup(actions::Cleanup),
    /// Expire overdue leases now, and remove the records of workers that have been offline for a long time
    #[command(after_help = "Example:\n  palyra worker reap --older-than 7d")]
    Reap(actions::Reap),
    /// Generate keys for egress proxies, and sign statements (bindings) that assign workers to a proxy
    #[command(subcommand)]
    Egress(proof::Egress),
}

/// The options of `palyra worker ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show only workers in these states. '!STATE' excludes a state
    #[arg(
        long,
        visible_alias = "state",
        alias = "status",
        value_name = "STATE",
        value_delimiter = ','
    )]
    #[arg(value_parser = one_of(LIFECYCLES))]
    lifecycle: Vec<String>,
    #[command(flatten)]
    search: Search,
}

/// Runs a subcommand of `palyra worker`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let verb = match verb {
        Verb::Run(run) => return run::run(global, *run).await,
        Verb::Join(ask) => return Box::pin(join::join(global, *ask)).await,
        Verb::Measure(ask) => return join::measure(global, ask),
        Verb::Policy(policy::Verb::Show { template: true }) => return policy::template(global),
        Verb::Egress(proof::Egress::Keygen { name, out }) => return proof::keygen(global, &name, &out),
        Verb::Egress(proof::Egress::Bind(bind)) => return proof::bind(global, bind).await,
        verb => verb,
    };
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Add(ask) => Box::pin(add::add(global, client, ask)).await?,
        Verb::Upgrade(ask) => Box::pin(add::upgrade(global, client, ask)).await?,
        Verb::Prune { yes } => add::prune(global, client, yes).await?,
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { worker } => {
            let (info, source) = find(client, worker).await?;
            let view = WorkerView::from(info);
            out.one(&view, source, &view.facts())?;
        }
        Verb::Fleet => {
            let answer = client.fleet_totals().await?;
            out.message(&answer, answer.read.into(), &view::totals(&answer))?;
        }
        Verb::Attest(ask) => proof::attest(global, client, ask).await?,
        Verb::Policy(verb) => policy::run(global, client, verb).await?,
        Verb::Reverify(ask) => actions::reverify(global, client, ask).await?,
        Verb::Quarantine(ask) => actions::quarantine(global, client, ask).await?,
        Verb::Release(ask) => actions::release(global, client, ask).await?,
        Verb::Drain(ask) => actions::drain(global, client, ask).await?,
        Verb::Cleanup(ask) => actions::cleanup(global, client, ask).await?,
        Verb::Reap(ask) => actions::reap(global, client, ask).await?,
        // These subcommands were already handled above or in `app::main`.
        Verb::Egress(_) | Verb::Run(_) | Verb::Join(_) | Verb::Measure(_) | Verb::Warden(_) => {}
    }
    session.close().await;
    Ok(())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let fetch = async |client: &Client, asked: ListFields| {
        let request = ListWorkersRequest {
            lifecycle: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let answer = client.list_workers(request).await?;
        let items = answer.workers.into_iter().map(WorkerView::from).collect();
        Ok((items, answer.page, answer.read.into()))
    };
    let listed = list
        .search
        .run(client, out, &list.lifecycle, Listing::First, fetch)
        .await?;
    if listed.is_some_and(|items| items.is_empty()) && out.format.is_table() {
        note(if list.lifecycle.is_empty() && !list.search.is_filtered() {
            "there are no workers yet; to add one: palyra worker add NAME"
        } else {
            "no worker matches the filters: palyra worker ls"
        });
    }
    Ok(())
}

/// Fetches a worker by its name, id or id prefix.
async fn find(client: &Client, worker: String) -> Result<(WorkerInfo, Source)> {
    let request = GetWorkerRequest {
        id: worker,
        read: None,
    };
    let answer = client.get_worker(request).await?;
    Ok((answer.worker.unwrap_or_default(), answer.read.into()))
}

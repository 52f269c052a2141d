//! `palyra rollout`: runs one capability on many nodes, and follows, pauses and retries such a rollout.

pub(crate) mod fields;
mod follow;
mod groups;
mod progress;
mod results;
pub(crate) mod start;
pub(crate) mod view;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::rollout::v1::{
    GetRolloutRequest, GetRolloutResponse, ListRolloutsRequest, RolloutChange, RolloutRequest,
};

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::pages::Limit;
use crate::shared::values::one_of;
use fields::TableArgs;
use follow::Patience;

const STATES: &[&str] = &[
    "open",
    "selecting",
    "awaiting_approval",
    "running",
    "paused",
    "stopping",
    "succeeded",
    "failed",
    "cancelled",
];

/// The subcommands of `palyra rollout`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Run a capability on many nodes, and print the results in groups
    #[command(after_help = "Example:\n  palyra rollout start system.health --all\n  \
        palyra rollout start app.update -l role=till --waves 1,10%,100% --soak 5m --check app.health\n  \
        palyra rollout start app.update --node web-1 web-2 --input @release.json --yes\n\n\
        --timeout sets how long each job may run. Default: 30s, or more if the capability has a longer timeout.\n\
        Ctrl-C stops waiting but does not cancel the rollout.\n\
        Exit codes: 0 every node succeeded, 2 invalid or no node matches, 7 paused or cancelled, \
        12 finished but not every node succeeded, 13 still running")]
    Start(Box<start::Start>),
    /// List rollouts, newest first
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra rollout ls --state open"
    )]
    Ls {
        /// Show only rollouts in these states. `open` means every unfinished state
        #[arg(long, visible_alias = "status", value_delimiter = ',', value_parser = one_of(STATES))]
        state: Vec<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show a rollout's settings and progress
    #[command(
        visible_aliases = ["describe", "show"],
        after_help = "Example:\n  palyra rollout get update-42\n  palyra rollout get update-42 --wait --timeout 10m"
    )]
    Get {
        /// The rollout's name or id
        rollout: String,
        /// Wait until the rollout finishes or pauses, or until --timeout. Prints and exits like `rollout start`
        #[arg(long)]
        wait: bool,
    },
    /// Show a rollout's results, in groups of equal results or with one row for each node
    #[command(after_help = "Example:\n  palyra rollout results update-42\n  \
        palyra rollout results update-42 --state failed,unknown\n  \
        palyra rollout results update-42 --out files\n  \
        palyra rollout results update-42 -o csv > results.csv")]
    Results(results::Results),
    /// Pause a rollout. Jobs that have started continue
    #[command(after_help = "Example:\n  palyra rollout pause update-42 --reason 'tills are slow'")]
    Pause(Named),
    /// Resume a paused rollout and wait for it. This accepts its failures and missing nodes, and goes on
    #[command(after_help = "Example:\n  palyra rollout resume update-42\n\n\
        Failed nodes stay failed, and no longer count towards --max-failures. After a failed wave, the next and \
        usually larger wave starts; `palyra rollout get NAME` shows its size.\n\
        To run on the failed nodes first, use `palyra rollout retry NAME`.")]
    Resume(Continued),
    /// Cancel a rollout: skip its pending nodes, and cancel its running jobs
    #[command(after_help = "Example:\n  palyra rollout cancel update-42")]
    Cancel(Named),
    /// Run again on failed, unknown and skipped nodes, and wait. A `once` capability never runs twice on a node
    #[command(after_help = "Example:\n  palyra rollout retry update-42")]
    Retry(Continued),
}

/// A rollout, and the reason for the action.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The rollout's name or id
    rollout: String,
    /// The reason, recorded in the journal
    #[arg(long)]
    reason: Option<String>,
}

impl Named {
    fn request(&self, global: &Global) -> RolloutRequest {
        RolloutRequest {
            request_id: global.request_id(),
            rollout: self.rollout.clone(),
            reason: self.reason.clone().unwrap_or_default(),
        }
    }

    fn print(&self, global: &Global, change: &RolloutChange) -> Result {
        view::print_change(global.out(), change, &self.rollout)
    }
}

/// The options of the verbs that let a rollout continue.
#[derive(Debug, Args)]
pub(crate) struct Continued {
    #[command(flatten)]
    named: Named,
    /// Exit as soon as the rollout continues, without waiting for its results
    #[arg(long)]
    no_wait: bool,
}

impl Continued {
    async fn finish(&self, global: &Global, client: &Client, change: RolloutChange) -> Result {
        if self.no_wait {
            return self.named.print(global, &change);
        }
        let patience = Patience::until_timeout(global);
        follow::after_change(
            global.out(),
            client,
            change,
            &self.named.rollout,
            patience,
            &TableArgs::default(),
        )
        .await
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let done = dispatch(global, &session.client, verb).await;
    session.close().await;
    done.map_err(explain_old_replica)
}

/// A replica of an earlier release reports only that it does not know the call.
fn explain_old_replica(failure: Failure) -> Failure {
    let explained = Failure::local(
        Class::Unsupported,
        "the replica runs an earlier release, and rollouts need the feature level 5",
        "upgrade every replica; `palyra cluster status` shows their versions",
    );
    if failure.exit_code() == explained.exit_code() {
        explained
    } else {
        failure
    }
}

async fn dispatch(global: &Global, client: &Client, verb: Verb) -> Result {
    match verb {
        Verb::Start(options) => options.run(global, client).await,
        Verb::Ls { state, limit } => list(global, client, &state, limit).await,
        Verb::Get { rollout, wait } => {
            let answer = get(client, &rollout).await?;
            if !wait {
                return view::describe(global.out(), &answer, &rollout);
            }
            let (it, patience) = (
                answer.rollout.unwrap_or_default(),
                Patience::until_timeout(global),
            );
            follow::to_end(
                global.out(),
                client,
                it,
                &rollout,
                patience,
                &TableArgs::default(),
            )
            .await
        }
        Verb::Results(options) => options.run(global.out(), client).await,
        Verb::Pause(named) => named.print(global, &client.pause_rollout(named.request(global)).await?),
        Verb::Cancel(named) => named.print(global, &client.cancel_rollout(named.request(global)).await?),
        Verb::Resume(options) => {
            // A pause by a person hides the failures that followed it.
            let before = get(client, &options.named.rollout)
                .await?
                .rollout
                .unwrap_or_default();
            let change = client.resume_rollout(options.named.request(global)).await?;
            if before.state == "paused" {
                note(&format!("resuming will {}", view::resume_effect(&before)));
            }
            options.finish(global, client, change).await
        }
        Verb::Retry(options) => {
            let change = retry(global, client, &options.named).await?;
            options.finish(global, client, change).await
        }
    }
}

async fn get(client: &Client, rollout: &str) -> Result<GetRolloutResponse> {
    let request = GetRolloutRequest {
        rollout: rollout.to_owned(),
        ..Default::default()
    };
    Ok(client.get_rollout(request).await?)
}

async fn retry(global: &Global, client: &Client, named: &Named) -> Result<RolloutChange> {
    // Count first, because the response to the retry may already include its new results.
    let before = get(client, &named.rollout).await?.rollout.unwrap_or_default();
    let change = client.retry_rollout(named.request(global)).await?;
    let counts = before.targets.unwrap_or_default();
    note(&format!("retrying {}", view::nodes(counts.retriable)));
    let left_out = (counts.failed + counts.unknown + counts.skipped).saturating_sub(counts.retriable);
    if left_out > 0 {
        note(&format!(
            "left out {}: {} is a `once` capability that may have run there, a newer change has reached the node, \
             or the device was revoked or replaced",
            view::nodes(left_out),
            before.spec.unwrap_or_default().capability
        ));
    }
    Ok(change)
}

async fn list(global: &Global, client: &Client, states: &[String], limit: Limit) -> Result {
    let fetch = async |page| {
        let request = ListRolloutsRequest {
            read: None,
            page: Some(page),
            states: states.to_vec(),
        };
        let answer = client.list_rollouts(request).await?;
        Ok((answer.rollouts, answer.page, answer.read.into()))
    };
    let (items, source) = limit.take("newest", fetch).await?;
    global.out().messages(&items, view::COLUMNS, source)
}

//! `palyra lease`: lists and revokes leases. A lease assigns a run to a worker's slot until a deadline.

pub(crate) mod view;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::run::v1::{GetLeaseRequest, ListLeasesRequest, RevokeLeaseRequest};

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::{Out, Source, confirm};
use crate::shared::search::{ListFields, Listing, Search};
use crate::shared::values::{one_of, required_reason};
use view::LeaseView;

/// The subcommands of `palyra lease`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List leases. By default, leases that have ended are hidden
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra lease ls --worker web-1\n  palyra lease ls --state all -w"
    )]
    Ls(List),
    /// Show the details of one lease
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra lease describe 01J9ZM")]
    Describe {
        /// The lease's id, or a prefix of it
        id: String,
    },
    /// Revoke a lease. Its results are rejected, and its slot is reused once the worker has cleaned up
    #[command(after_help = "Example:\n  palyra lease revoke 01J9ZM --reason \"hangs\" --yes")]
    Revoke {
        /// The lease's id, or a prefix of it
        id: String,
        /// The reason, recorded in the journal
        #[arg(long)]
        reason: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// The options of `palyra lease ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show only the leases of this worker
    #[arg(
        long,
        visible_alias = "node",
        value_name = "WORKER",
        default_value = "",
        hide_default_value = true
    )]
    worker: String,
    /// Show only leases in these states. '!STATE' excludes a state. Default: live
    #[arg(long, alias = "status", value_name = "STATE", value_delimiter = ',')]
    #[arg(value_parser = one_of(&["granted", "active", "ending", "ended", "live", "all"]))]
    state: Vec<String>,
    #[command(flatten)]
    search: Search,
}

/// Runs a subcommand of `palyra lease`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { id } => get(client, out, id).await?,
        Verb::Revoke { id, reason, yes } => revoke(global, client, id, reason, yes).await?,
    }
    session.close().await;
    Ok(())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let fetch = async |client: &Client, asked: ListFields| {
        let request = ListLeasesRequest {
            worker_id: list.worker.clone(),
            state: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let answer = client.list_leases(request).await?;
        let items = answer.leases.into_iter().map(LeaseView::from).collect();
        Ok((items, answer.page, answer.read.into()))
    };
    list.search
        .run(client, out, &list.state, Listing::Newest, fetch)
        .await?;
    Ok(())
}

async fn find(client: &Client, id: String) -> Result<(LeaseView, Source)> {
    let answer = client.get_lease(GetLeaseRequest { id, read: None }).await?;
    Ok((
        LeaseView::from(answer.lease.unwrap_or_default()),
        answer.read.into(),
    ))
}

async fn get(client: &Client, out: Out, id: String) -> Result {
    let (view, source) = find(client, id).await?;
    out.one(&view, source, &view.facts())
}

async fn revoke(global: &Global, client: &Client, id: String, reason: String, yes: bool) -> Result {
    required_reason(&reason)?;
    let (lease, _) = find(client, id).await?;
    if !yes && lease.state != "ended" {
        let what = format!(
            "lease {} of {} will be revoked: run {} ({}) is stopped there",
            lease.id,
            lease.worker(),
            lease.run_id,
            lease.tool
        );
        confirm(
            &what,
            &format!("palyra lease revoke {} --reason ... --yes", lease.id),
        )?;
    }
    let request = RevokeLeaseRequest {
        request_id: global.request_id(),
        id: lease.id,
        reason,
    };
    let answer = client.revoke_lease(request).await?;
    let view = LeaseView::from(answer.lease.unwrap_or_default());
    global.out().one(&view, answer.write.into(), &view.facts())
}

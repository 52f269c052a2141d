//! `palyra node`: the operators' commands for the fleet, and those of `palyra_agent` for this machine's agent.

mod ansible;
mod columns;
mod connect;
mod copy;
mod failures;
mod health;
pub(crate) mod invoke;
mod label;
mod proxy;
mod reload;
mod rename;
mod replace;
mod upgrade;
pub(crate) mod view;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::node::v1::{GetNodeRequest, ListNodesRequest, NodeInfo};

use super::device::revoke;
use crate::shared::bulk::{self, SELECTED, Selection};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::labels;
use crate::shared::output::{Format, Out, note};
use crate::shared::pages::Part;
use crate::shared::search::{ListFields, Listing, Search};
use crate::shared::values::one_of;
use view::NodeView;

/// The subcommands of `palyra node`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List nodes
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra node ls --status online -l site=brno\n  \
                      palyra node ls --search web --status suspect,offline --sort name\n  palyra node ls -w\n  \
                      palyra node ls --columns site,serial,mac,disk_size -o csv\n  \
                      palyra node ls -o ansible > fleet.yml"
    )]
    Ls(List),
    /// Show one node with its labels, facts and capabilities
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra node describe web-1")]
    Describe {
        /// The node's name, id, or id prefix
        node: String,
    },
    /// Run a capability on a node, or on a selection of nodes, and print the result
    #[command(
        after_help = "Example:\n  palyra node invoke web-1 echo --input '{\"hello\":1}'\n  \
             palyra node invoke web-1 logs.summary --input @query.json --timeout 2m\n  \
             palyra node invoke -l site=brno system.health\n  \
             palyra node invoke web-1 image.resize --file photo=cat.jpg --out results\n  \
             make-query | palyra node invoke web-1 logs.summary --input -\n\n\
             --timeout sets the job's deadline. Default: 30s, or more if the capability has files or a longer \
             timeout.\n\
             Ctrl-C stops waiting but does not cancel the job. To cancel it: palyra job cancel ID.\n\
             With -l or --all, this is the short form of `rollout start`, and has its exit codes.\n\
             Exit codes: 0 succeeded, 1 failed, 6 rejected, 7 cancelled or never sent to the node, 13 timed out, \
             session lost or still running"
    )]
    Invoke(Box<invoke::Invoke>),
    /// Forward a local port to a port that the machine's owner has listed
    #[command(
        after_help = "Example:\n  palyra node connect till-1 web --listen 127.0.0.1:8080\n  \
        palyra node connect till-1 printer --stdio"
    )]
    Connect(connect::Connect),
    /// Run a SOCKS5 proxy to one port of many nodes, with service discovery for Prometheus
    #[command(after_help = "Example:\n  palyra node proxy metrics --listen 127.0.0.1:9900 -l site=brno")]
    Proxy(proxy::Options),
    /// Show the health checks that are not ok, the worst first
    #[command(
        after_help = "Example:\n  palyra node health\n  palyra node health till-1\n  \
        palyra node health till-1 --history\n  palyra node health --all --check disk -l site=brno\n\n\
        The state of a node that is not online is its last report, and is marked as stale."
    )]
    Health(health::List),
    /// Stop the notifications and warnings of a health check for a time
    #[command(
        after_help = "Example:\n  palyra node silence disk -l site=brno --for 2h --reason \"new disks\""
    )]
    Silence(health::Silence),
    /// End a silence. Without --node or -l, this ends all silences of the check
    #[command(after_help = "Example:\n  palyra node unsilence disk -l site=brno")]
    Unsilence(health::Scope),
    /// List the silences of health checks
    #[command(after_help = "Example:\n  palyra node silences")]
    Silences,
    /// Copy a file to or from a directory that the machine's owner has listed
    #[command(
        visible_alias = "copy",
        after_help = "Example:\n  palyra node cp prices.csv web-1:/srv/exchange/\n  \
             palyra node cp web-1:/var/log/app/error.log error.log\n  \
             palyra node cp -l role=web :/var/log/app/error.log logs\n\n\
             The owner lists directories in a capability file, with file.put to write and file.get to read:\n  \
             [[capability]]\n  builtin = \"file.put\"\n  directories = [\"/srv/exchange\"]\n\n\
             An existing file is replaced. The exit codes are those of `node invoke`."
    )]
    Cp(copy::Cp),
    /// Rename a node. If two nodes have the same name, identify the node by its id
    #[command(
        after_help = "Example:\n  palyra node rename web-1 web-2\n  palyra node rename \
            01J9ZKWM3V3BQ0YH5B7RF4X2CN web-1-old"
    )]
    Rename(rename::Rename),
    /// Revoke a machine, and give its name, labels, team, settings, secrets and schedules to a new one
    #[command(after_help = "Example:\n  palyra node replace till-4 pf3k7y2m --dry-run\n  \
            palyra node replace till-4 pf3k7y2m --reason \"water damage\"\n\n\
            Exit code 12: the machine is replaced, but a replica has not confirmed the revocation yet.")]
    Replace(replace::Replace),
    /// Remove a node whose device is revoked. The same as `palyra device remove`
    #[command(after_help = "Example:\n  palyra node rm web-2 --revoke --reason \"scrapped\"")]
    Rm(revoke::Remove),
    /// Set or remove labels of nodes. A node cannot override these labels
    #[command(
        after_help = "Example:\n  palyra node label web-1 site=oslo role=web\n  palyra node label web-1 role-\n  \
             palyra node label -l fact.arch=aarch64 image=arm --dry-run\n\n\
             Exit code 12: the change failed for some of the nodes."
    )]
    Label(label::Label),
    /// Count the nodes that have each label or fact
    #[command(
        after_help = "Example:\n  palyra node labels\n  palyra node labels --facts\n  \
             palyra node labels fact.kernel -l site=oslo"
    )]
    Labels(label::Count),
    /// Stop giving new jobs and runs to nodes. Their current work continues
    #[command(
        after_help = "Example:\n  palyra node cordon web-1 --reason \"new disks\"\n  \
             palyra node cordon --selector zone=b --dry-run\n\nExit code 12: the action failed for some of the nodes."
    )]
    Cordon(Targets),
    /// Let cordoned nodes receive work again
    #[command(
        after_help = "Example:\n  palyra node uncordon web-1\n  palyra node uncordon --selector zone=b"
    )]
    Uncordon(Targets),
    /// Make this machine's agent, or other nodes, read their capability files again
    #[command(after_help = "Example:\n  palyra node reload\n  palyra node reload web-1\n  \
             palyra node reload -l site=brno\n\n\
             Running jobs continue, and an invalid file changes nothing.\n\
             For other nodes, this runs the capability system.reload, and has the exit codes of `node invoke`.")]
    Reload(reload::Reload),
    /// Upgrade the agents of nodes in waves. A node on which the new version does not work goes back
    #[command(after_help = "Example:\n  palyra node upgrade -l role=till 0.2.0\n  \
             palyra node upgrade -l role=till 0.1.0 --rollback\n\n\
             This starts a rollout of the capability agent.upgrade, and has the exit codes of `rollout start`.")]
    Upgrade(upgrade::Upgrade),
    #[command(flatten)]
    Agent(palyra_agent::Verb),
}

/// The options of `palyra node ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show only nodes in these states. '!STATE' excludes a state
    #[arg(long, visible_alias = "state", value_name = "STATE", value_delimiter = ',')]
    #[arg(value_parser = one_of(&["online", "suspect", "offline", "gone", "cordoned"]))]
    status: Vec<String>,
    #[command(flatten)]
    search: Search,
    /// Show these columns after the name: facts, labels, or id, status, team and platform. Example: site,serial,os
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    columns: Vec<String>,
}

impl List {
    fn has_columns(&self, out: Out) -> bool {
        !self.columns.is_empty() || out.format == Format::Csv
    }
}

/// The options of `palyra node cordon` and `uncordon`.
#[derive(Debug, Args)]
pub(crate) struct Targets {
    /// The nodes, each given by name, id or id prefix
    #[arg(required_unless_present = SELECTED, conflicts_with = SELECTED)]
    node: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

impl Targets {
    /// Applies the action. No confirmation is needed, because cordoning stops no running work and can be undone.
    async fn apply(self, action: bulk::Action, global: &Global, client: &Client) -> Result {
        let request = self.selection.request(self.node, &self.reason)?;
        action.run(global, client, request, true).await
    }
}

/// Runs a subcommand of `palyra node`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let out = global.out();
    if let Verb::Reload(reload) = verb {
        return reload::run(global, reload).await;
    }
    if let Verb::Agent(verb) = verb {
        return palyra_agent::run(&global.agent(), verb).await;
    }
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Connect(it) => return connect::run(global, session, it).await,
        Verb::Proxy(it) => return proxy::run(global, session, it).await,
        Verb::Ls(list) if list.has_columns(out) => {
            columns::check_format(out)?;
            let fetch = async |asked| page(client, &list, asked, true).await;
            columns::print(
                out,
                &list.columns,
                &list.search.fetch(client, &list.status, fetch).await?,
            )?;
        }
        Verb::Ls(list) if out.format == Format::Ansible => {
            let nodes = list
                .search
                .fetch(client, &list.status, async |asked| {
                    page(client, &list, asked, false).await
                })
                .await?;
            let settings = super::ssh::Route::default().settings_to_save(global, &session.name)?;
            let (text, warnings) = ansible::render(&nodes, &settings);
            warnings.iter().for_each(|it| note(&format!("warning: {it}")));
            out.write(&text)?;
        }
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { node } => describe(client, out, node).await?,
        Verb::Upgrade(upgrade) => upgrade::run(global, client, upgrade).await?,
        Verb::Health(list) => health::list(client, out, list).await?,
        Verb::Silence(it) => health::silence(global, client, it).await?,
        Verb::Unsilence(it) => health::unsilence(global, client, it).await?,
        Verb::Silences => health::silences(client, out).await?,
        Verb::Rename(rename) => rename::run(global, client, rename).await?,
        Verb::Replace(it) => replace::run(global, client, it).await?,
        Verb::Rm(remove) => revoke::remove(global, client, remove).await?,
        Verb::Label(change) => label::change(global, client, &change).await?,
        Verb::Labels(count) => label::count(client, out, count).await?,
        Verb::Cordon(targets) => targets.apply(bulk::CORDON, global, client).await?,
        Verb::Uncordon(targets) => targets.apply(bulk::UNCORDON, global, client).await?,
        Verb::Invoke(invoke) => {
            let done = invoke::run(global, client, *invoke).await;
            session.close().await;
            return done;
        }
        Verb::Cp(cp) => {
            let done = copy::run(global, client, cp).await;
            session.close().await;
            return done;
        }
        Verb::Agent(_) | Verb::Reload(_) => {}
    }
    session.close().await;
    Ok(())
}

async fn page(client: &Client, list: &List, asked: ListFields, with_facts: bool) -> Result<Part<NodeInfo>> {
    let selector = list.search.filters.labels.selector();
    let request = ListNodesRequest {
        labels: selector.equalities(),
        status: asked.state,
        query: asked.query,
        page: asked.page,
        with_facts,
        read: None,
    };
    let mut answer = client.list_nodes(request).await?;
    answer.nodes.retain(|node| labels::is_selected(&selector, node));
    Ok((answer.nodes, answer.page, answer.read.into()))
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let selector = list.search.filters.labels.selector();
    let fetch = async |client: &Client, asked: ListFields| {
        let (nodes, page, source) = page(client, list, asked, false).await?;
        Ok((nodes.into_iter().map(NodeView::from).collect(), page, source))
    };
    let listed = list
        .search
        .run(client, out, &list.status, Listing::Labelled, fetch)
        .await?;
    let empty = listed.is_some_and(|items| items.is_empty());
    if empty && !selector.is_all() {
        note(&format!(
            "no node matches {selector}; to see all labels: palyra node labels"
        ));
    } else if empty && out.format.is_table() {
        note(if list.status.is_empty() && !list.search.is_filtered() {
            "there are no nodes yet; to enrol one: palyra pairing code"
        } else {
            "no node matches the filters: palyra node ls -o wide"
        });
    }
    Ok(())
}

async fn describe(client: &Client, out: Out, node: String) -> Result {
    let answer = client
        .get_node(GetNodeRequest {
            device_id: node,
            read: None,
        })
        .await?;
    let Some(node) = answer.node else {
        return Err(Failure::local(
            palyra_client::Class::Internal,
            "the response contains no node",
            "palyra version",
        ));
    };
    let view = NodeView::from(node);
    out.one(&view, answer.read.into(), &view.facts())
}

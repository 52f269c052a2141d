//! `palyra node`: the fleet as operators see it, and the agent on this machine.

mod check;
pub(crate) mod host;
pub(crate) mod invoke;
pub(crate) mod labels;
mod mediation;
mod offer;
mod proof;
mod rename;
mod view;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::node::v1::{GetNodeRequest, ListNodesRequest};

use crate::bulk::{self, SELECTED, Selection};
use crate::complete::one_of;
use crate::failure::{Failure, Result};
use crate::output::{Out, note};
use crate::search::{Asked, Listing, Search};
use crate::session::Global;
use view::NodeView;

/// What can be done about nodes.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Lists nodes
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra node ls --status online -l site=brno\n  \
                      palyra node ls --search web --status suspect,offline --sort name\n  palyra node ls -w"
    )]
    Ls(List),
    /// Shows one node with its capabilities
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra node describe web-1")]
    Describe {
        /// Device id, name, or the beginning of an id
        node: String,
    },
    /// Runs a capability of a node and prints its result
    #[command(
        after_help = "Example:\n  palyra node invoke web-1 echo --input '{\"hello\":1}'\n  \
                            palyra node invoke web-1 logs.summary --input @query.json --timeout 2m\n  \
                            make-query | palyra node invoke web-1 logs.summary --input -\n\n\
                            --timeout is the deadline of the job; without it 30s, or more where the capability \
                            has a longer timeout.\nCtrl-C ends the wait and not the job: palyra job cancel ID.\n\
                            Exit codes: 0 succeeded, 1 failed, 6 rejected, 7 cancelled or never handed \
                            to the node, 13 timed out, session lost or still running"
    )]
    Invoke(invoke::Invoke),
    /// Gives a node another name; where two have the same, name it by its id
    #[command(
        after_help = "Example:\n  palyra node rename web-1 web-2\n  palyra node rename \
            01J9ZKWM3V3BQ0YH5B7RF4X2CN web-1-old"
    )]
    Rename(rename::Rename),
    /// Keeps new jobs and runs from nodes; what they have goes on
    #[command(
        after_help = "Example:\n  palyra node cordon web-1 --reason \"new disks\"\n  \
                            palyra node cordon --selector zone=b --dry-run\n\n\
                            Exit code 12: it was refused for some of them."
    )]
    Cordon(Targets),
    /// Lets cordoned nodes take work again
    #[command(
        after_help = "Example:\n  palyra node uncordon web-1\n  palyra node uncordon --selector zone=b"
    )]
    Uncordon(Targets),
    /// On this machine: becomes a node, with a PIN or a ticket
    #[command(
        after_help = "Example:\n  palyra node pair --pin 48219034 --enrol r1.example:7442,r2.example:7442\n  \
                            palyra node pair --ticket-file ticket.txt"
    )]
    Pair(host::Pair),
    /// On this machine: runs the agent in the foreground; pairs first when it is told how
    #[command(
        after_help = "Example:\n  palyra node run --capabilities capabilities.toml\n  \
                            palyra node run --pin 48219034 --enrol r1.example:7442"
    )]
    Run(host::Run),
    /// On this machine: starts the agent in the background with its previous options; options given here override them
    #[command(after_help = "Example:\n  palyra node start --capabilities capabilities.toml")]
    Start(host::Start),
    /// On this machine: stops the agent
    #[command(after_help = "Example:\n  palyra node stop")]
    Stop(host::Stop),
    /// On this machine: restarts the agent with its previous options; options given here override them
    #[command(
        after_help = "Example:\n  palyra node restart\n  palyra node restart -l role=db\n  \
                            palyra node restart --forget labels\n\n\
                            The running agent is left alone if the files or options are invalid.\n\
                            Inside a job, the agent restarts when that job has finished."
    )]
    Restart(host::Start),
    /// On this machine: what the agent does
    #[command(after_help = "Example:\n  palyra node status -o json")]
    Status(host::Folder),
    /// On this machine: looks at a capability file as an agent does, and runs nothing
    #[command(after_help = check::help())]
    Check(check::Check),
    /// On this machine: has the agent started with the machine
    #[command(
        after_help = "Example:\n  palyra node install --system --capabilities /etc/palyra/capabilities.toml"
    )]
    Install(host::Install),
    /// On this machine: undoes install; identity and data stay
    #[command(after_help = "Example:\n  palyra node uninstall")]
    Uninstall(host::Folder),
    /// On this machine: answers what dispatches ask the person at it
    #[command(subcommand)]
    Mediation(mediation::Verb),
}

/// What is listed.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only nodes in one of these states; '!STATE' leaves one out
    #[arg(long, visible_alias = "state", value_name = "STATE", value_delimiter = ',')]
    #[arg(value_parser = one_of(&["online", "suspect", "offline", "gone", "cordoned"]))]
    status: Vec<String>,
    #[command(flatten)]
    search: Search,
}

/// The nodes of a cordon.
#[derive(Debug, Args)]
pub(crate) struct Targets {
    /// Device ids, names, or the beginnings of ids
    #[arg(required_unless_present = SELECTED, conflicts_with = SELECTED)]
    node: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Why; kept in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

impl Targets {
    /// A cordon ends no work and can be lifted, so nobody is asked.
    async fn apply(self, action: bulk::Action, global: &Global, client: &Client) -> Result {
        let request = self.selection.request(self.node, &self.reason)?;
        action.run(global, client, request, true).await
    }
}

/// Reads `key=value`.
pub(crate) fn parse_label(text: &str) -> std::result::Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is no label: write KEY=VALUE")),
    }
}

/// Does what was asked about nodes.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let out = global.out();
    match verb {
        Verb::Pair(pair) => return host::pair(global, pair).await,
        Verb::Run(run) => return host::run(global, run, None, None).await,
        Verb::Start(start) => return host::start(global, start).await,
        Verb::Stop(stop) => return host::stop(global, stop).await,
        Verb::Restart(start) => return host::restart(global, start).await,
        Verb::Status(folder) => return host::status(out, folder).await,
        Verb::Check(check) => return check::run(out, &check),
        Verb::Install(install) => return host::install(global, install),
        Verb::Uninstall(folder) => return host::uninstall(out, &folder),
        Verb::Mediation(verb) => return mediation::run(out, verb).await,
        Verb::Ls(_)
        | Verb::Describe { .. }
        | Verb::Invoke(_)
        | Verb::Rename(_)
        | Verb::Cordon(_)
        | Verb::Uncordon(_) => {}
    }
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { node } => describe(client, out, node).await?,
        Verb::Rename(rename) => rename::run(global, client, rename).await?,
        Verb::Cordon(targets) => targets.apply(bulk::CORDON, global, client).await?,
        Verb::Uncordon(targets) => targets.apply(bulk::UNCORDON, global, client).await?,
        Verb::Invoke(invoke) => {
            let done = invoke::run(global, client, invoke).await;
            session.close().await;
            return done;
        }
        _ => {}
    }
    session.close().await;
    Ok(())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let selector = list.search.filters.labels.selector();
    let fetch = async |client: &Client, asked: Asked| {
        let request = ListNodesRequest {
            labels: selector.equalities(),
            status: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let mut answer = client.list_nodes(request).await?;
        answer.nodes.retain(|node| labels::is_meant(&selector, node));
        let items = answer.nodes.into_iter().map(NodeView::from).collect();
        Ok((items, answer.page, answer.read.into()))
    };
    let listed = list
        .search
        .run(client, out, &list.status, Listing::Labelled, fetch)
        .await?;
    let empty = listed.is_some_and(|items| items.is_empty());
    if empty && !selector.is_all() {
        note(&format!(
            "no node matches {selector}; their labels: palyra node ls -o wide"
        ));
    } else if empty && out.format.is_table() {
        note(if list.status.is_empty() && !list.search.is_filtered() {
            "there are no nodes yet; let one in: palyra pairing code"
        } else {
            "no node is like that: palyra node ls -o wide"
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
            "the answer names no node",
            "palyra version",
        ));
    };
    let view = NodeView::from(node);
    out.one(&view, answer.read.into(), &view.facts())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_have_a_key() {
        assert_eq!(parse_label("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert_eq!(parse_label("a="), Ok(("a".to_owned(), String::new())));
        assert!(parse_label("=b").is_err() && parse_label("a").is_err());
    }
}

//! `palyra connection`: lists and closes the connections to ports of nodes and runs, and asks for their approval.

use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::connection::v1 as wire;
use palyra_types::Feature;
use palyra_types::names::SSH_PORT;
use tokio::time::Instant;

use super::approval::{verdict, wait_for_decision};
use super::ssh::parse_port;
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::labels::Labels;
use crate::shared::output::note;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::pages::ALL;

const COLUMNS: &[Field<wire::ConnectionInfo>] = &[
    column("ID").cell(|it, _| it.id.clone()),
    text("NODE").cell(|it, _| it.node.clone()),
    column("PORT").cell(|it, _| {
        if !it.unit.is_empty() {
            format!("log {}", it.unit)
        } else if it.port.is_empty() {
            format!("run {}", it.run_id)
        } else {
            it.port.clone()
        }
    }),
    column("OWNER").cell(|it, _| it.owner.clone()),
    column("STATE").cell(|it, _| it.state.clone()),
    column("OPENED").cell(|it, now| Moment(it.opened_at_ms).to_text(now)),
    column("REPLICA").cell(|it, _| it.replica.clone()),
    wide("SOURCE").cell(|it, _| it.source.clone()),
];

/// The subcommands of `palyra connection`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the open connections
    #[command(after_help = "Example:\n  palyra connection ls --node till-1 --port ssh")]
    Ls {
        /// Only the connections to this node
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Only the connections to the port with this name
        #[arg(long, value_name = "NAME", value_parser = parse_port)]
        port: Option<String>,
    },
    /// Show one open connection
    #[command(after_help = "Example:\n  palyra connection describe 01J9ZKWM3V")]
    Describe {
        /// The connection's id, or its start or end
        id: String,
    },
    /// Close your connections or, as an admin, any connections. Their owners can connect again
    #[command(after_help = "Example:\n  palyra connection close 01J9ZKWM3V --reason forgotten")]
    Close {
        /// The connections, each given by its id, or the start or end of it
        #[arg(required = true)]
        id: Vec<String>,
        /// The reason, recorded in the journal
        #[arg(long)]
        reason: Option<String>,
    },
    /// Ask a second person to allow your connections to some nodes for a time, and wait for the decision
    #[command(
        after_help = "Example:\n  palyra connection request till-1 --for 2h --reason \"ticket 42\"\n  \
        palyra connection request -l site=brno --port ssh,web\n\n\
        The exit codes are those of `approval wait`."
    )]
    Request(Request),
}

/// The options of `palyra connection request`.
#[derive(Debug, Args)]
pub(crate) struct Request {
    /// The nodes, each given by name or id
    #[arg(required_unless_present = "labels", conflicts_with = "labels")]
    node: Vec<String>,
    #[command(flatten)]
    labels: Labels,
    /// The names of the ports
    #[arg(long, visible_alias = "ports", value_name = "NAME", value_delimiter = ',')]
    #[arg(default_value = SSH_PORT, value_parser = parse_port)]
    port: Vec<String>,
    /// How long the approval lasts after the decision, up to the approval policy's --max-timebox
    #[arg(long = "for", visible_alias = "duration", value_name = "DURATION")]
    #[arg(default_value = "1h", value_parser = parse_limit)]
    duration: Duration,
    /// A note to the approver
    #[arg(long)]
    reason: Option<String>,
    /// Print the approval and exit, without waiting for the decision
    #[arg(long)]
    no_wait: bool,
}

/// Runs a subcommand of `palyra connection`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    features::require(client, Feature::Ports, "a command for connections").await?;
    match verb {
        Verb::Ls { node, port } => {
            let filters = wire::ListConnectionsRequest {
                node: node.unwrap_or_default(),
                port: port.unwrap_or_default(),
                ..Default::default()
            };
            let fetch = async |page| {
                let answer = client
                    .list_connections(wire::ListConnectionsRequest {
                        page: Some(page),
                        ..filters.clone()
                    })
                    .await?;
                Ok((answer.connections, answer.page, answer.read.into()))
            };
            let (all, source) = ALL.all(fetch).await?;
            out.messages(&all, COLUMNS, source)?;
        }
        Verb::Describe { id } => describe(global, client, id).await?,
        Verb::Close { id, reason } => close(global, client, id, reason.unwrap_or_default()).await?,
        Verb::Request(it) => request(global, client, it).await?,
    }
    session.close().await;
    Ok(())
}

/// Closes each connection, even if another one has ended meanwhile.
async fn close(global: &Global, client: &Client, ids: Vec<String>, reason: String) -> Result {
    let (is_single, mut outcome) = (ids.len() == 1, Ok(()));
    for id in ids {
        let request_id = if is_single {
            global.request_id()
        } else {
            palyra_client::new_ulid()
        };
        let request = wire::CloseConnectionRequest {
            request_id,
            id: id.clone(),
            reason: reason.clone(),
        };
        let problem = match client.close_connection(request).await {
            Ok(answer) if answer.closed => {
                global
                    .out()
                    .message(&answer, answer.write.into(), &[("closed", id)])?;
                continue;
            }
            Ok(_) => "its replica has not confirmed the end yet: palyra connection ls".to_owned(),
            Err(error) if is_single => return Err(error.into()),
            Err(error) => error.to_string(),
        };
        note(&format!("{id}: {problem}"));
        outcome = Err(Failure::Silent(PARTIAL));
    }
    outcome
}

async fn describe(global: &Global, client: &Client, id: String) -> Result {
    let answer = client
        .list_connections(wire::ListConnectionsRequest {
            id: id.clone(),
            ..Default::default()
        })
        .await?;
    let closed = || {
        Failure::local(
            palyra_client::Class::NotFound,
            format!("the connection {id} is not open"),
            format!("palyra journal --subject {id}"),
        )
    };
    let it = answer
        .connections
        .first()
        .filter(|_| !id.is_empty())
        .ok_or_else(closed)?;
    let opened = Moment(it.opened_at_ms).to_text(palyra_client::wall_ms());
    let facts = [
        ("id", &it.id),
        ("node", &it.node),
        ("port", &it.port),
        ("run", &it.run_id),
        ("owner", &it.owner),
        ("source", &it.source),
        ("replica", &it.replica),
        ("opened", &opened),
        ("state", &it.state),
    ];
    global.out().message(
        it,
        answer.read.into(),
        &facts.map(|(name, value)| (name, value.clone())),
    )
}

async fn request(global: &Global, client: &Client, it: Request) -> Result {
    let request = wire::RequestAccessRequest {
        request_id: global.request_id(),
        nodes: it.node,
        selector: it.labels.selector().to_string(),
        ports: it.port,
        duration_ms: millis(it.duration),
        reason: it.reason.unwrap_or_default(),
    };
    let answer = client.request_access(request).await?;
    answer
        .warnings
        .iter()
        .for_each(|text| note(&format!("warning: {text}")));
    let (mut found, mut source) = (answer.approval.unwrap_or_default(), answer.write.into());
    note(&format!(
        "another operator must run: palyra approval decide {} --allow",
        found.id
    ));
    if !it.no_wait {
        let patience = Duration::from_millis(found.expires_at_ms.saturating_sub(found.requested_at_ms));
        (found, source) = wait_for_decision(
            client,
            found,
            source,
            Instant::now() + global.timeout.unwrap_or(patience),
        )
        .await?;
    }
    let outcome = if it.no_wait { Ok(()) } else { verdict(&found.state) };
    let view = super::approval::view::ApprovalView::from(found);
    global.out().one(&view, source, &view.facts()).and(outcome)
}

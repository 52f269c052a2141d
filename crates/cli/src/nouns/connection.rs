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
    column("ID").cell(|connection, _| connection.id.clone()),
    text("NODE").cell(|connection, _| connection.node.clone()),
    column("PORT").cell(|connection, _| {
        if !connection.unit.is_empty() {
            format!("log {}", connection.unit)
        } else if connection.port.is_empty() {
            format!("run {}", connection.run_id)
        } else {
            connection.port.clone()
        }
    }),
    column("OWNER").cell(|connection, _| connection.owner.clone()),
    column("STATE").cell(|connection, _| connection.state.clone()),
    column("OPENED").cell(|connection, now| Moment(connection.opened_at_ms).to_text(now)),
    column("REPLICA").cell(|connection, _| connection.replica.clone()),
    wide("SOURCE").cell(|connection, _| connection.source.clone()),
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
    let client = &session.client;
    let out = global.out();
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
        Verb::Request(options) => request(global, client, options).await?,
    }
    session.close().await;
    Ok(())
}

/// Closes each connection, even if another one has ended meanwhile.
async fn close(global: &Global, client: &Client, ids: Vec<String>, reason: String) -> Result {
    let is_single = ids.len() == 1;
    let mut outcome = Ok(());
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
    let connection = answer
        .connections
        .first()
        .filter(|_| !id.is_empty())
        .ok_or_else(closed)?;
    let opened = Moment(connection.opened_at_ms).to_text(palyra_client::wall_ms());
    let facts = [
        ("id", &connection.id),
        ("node", &connection.node),
        ("port", &connection.port),
        ("run", &connection.run_id),
        ("owner", &connection.owner),
        ("source", &connection.source),
        ("replica", &connection.replica),
        ("opened", &opened),
        ("state", &connection.state),
    ];
    global.out().message(
        connection,
        answer.read.into(),
        &facts.map(|(name, value)| (name, value.clone())),
    )
}

async fn request(global: &Global, client: &Client, options: Request) -> Result {
    let request = wire::RequestAccessRequest {
        request_id: global.request_id(),
        nodes: options.node,
        selector: options.labels.selector().to_string(),
        ports: options.port,
        duration_ms: millis(options.duration),
        reason: options.reason.unwrap_or_default(),
    };
    let answer = client.request_access(request).await?;
    answer
        .warnings
        .iter()
        .for_each(|text| note(&format!("warning: {text}")));
    let mut found = answer.approval.unwrap_or_default();
    let mut source = answer.write.into();
    note(&format!(
        "another operator must run: palyra approval decide {} --allow",
        found.id
    ));
    if !options.no_wait {
        let until_expiry = Duration::from_millis(found.expires_at_ms.saturating_sub(found.requested_at_ms));
        (found, source) = wait_for_decision(
            client,
            found,
            source,
            Instant::now() + global.timeout.unwrap_or(until_expiry),
        )
        .await?;
    }
    let outcome = if options.no_wait {
        Ok(())
    } else {
        verdict(&found.state)
    };
    let view = super::approval::view::ApprovalView::from(found);
    global.out().one(&view, source, &view.facts()).and(outcome)
}

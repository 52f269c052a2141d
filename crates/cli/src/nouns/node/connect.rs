//! `palyra node connect`: forwards a local port, or standard input and output, to a port that a node lists.

use clap::Args;
use palyra_client::{Class, Client};
use palyra_proto::node::v1::GetNodeRequest;
use palyra_proto::policy::v1::ExplainPolicyRequest;
use palyra_types::Feature;
use serde_json::json;

use crate::nouns::ssh::parse_port;
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::forward::{self, Dialer, Listen};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::session::Session;

/// The options of `palyra node connect`.
#[derive(Debug, Args)]
pub(crate) struct Connect {
    /// The node's name or id
    node: String,
    /// The name under which the machine's owner has listed the port, such as ssh
    #[arg(value_parser = parse_port)]
    port: String,
    #[command(flatten)]
    listen: Listen,
    /// Do not listen. Connect standard input and output to the port, until its service closes the connection
    #[arg(long, conflicts_with_all = ["listen", "allow_remote"])]
    stdio: bool,
}

/// Whether the caller may connect. Asking avoids a test connection, which sshd would count against all its users.
pub(super) async fn is_allowed(client: &Client, node: &str, port: &str) -> Result<bool> {
    let request = ExplainPolicyRequest {
        node: node.to_owned(),
        port: port.to_owned(),
        ..Default::default()
    };
    Ok(client.explain_policy(request).await?.allowed)
}

pub(super) async fn run(global: &Global, session: Session, options: Connect) -> Result {
    let dialer = Dialer::new(global, &session);
    let client = &session.client;
    let port = options.port;
    if options.stdio {
        let stream = dialer.connect(&options.node, &port).await?;
        let id = stream.id().to_owned();
        let (done, ()) = tokio::join!(forward::stdio(stream), session.close());
        return dialer.explain(&id, &options.node, done).await;
    }
    features::require(client, Feature::Ports, "a connection to a node").await?;
    let node = client
        .get_node(GetNodeRequest {
            device_id: options.node,
            read: None,
        })
        .await?
        .node
        .unwrap_or_default();
    let id = node.device_id;
    let name = node.name;
    if !is_allowed(client, &id, &port).await? || node.revoked {
        // The refusal has the error code and the next step.
        dialer.connect(&id, &port).await?;
    } else if !node.ports.contains(&port) {
        let ports = if node.ports.is_empty() {
            "none".to_owned()
        } else {
            node.ports.join(" ")
        };
        let message = format!("the owner of {name} has not listed the port {port}; its ports: {ports}");
        return Err(Failure::local(
            Class::Precondition,
            message,
            "palyra explain N1330",
        ));
    } else if node.status != "online" {
        note(&format!(
            "warning: {name} is {}, and connections fail until it is online",
            node.status
        ));
    }
    let listener = options.listen.bind().await?;
    let local = listener.local_addr()?;
    let listening =
        json!({ "node": name, "device_id": id, "name": port, "address": local, "port": local.port() });
    global.out().plain(
        &listening,
        &format!("Forwarding {local} to the port {port} of {name}. Press Ctrl-C to stop.\n"),
    )?;
    session.close().await;
    loop {
        let local = forward::accept(&listener).await;
        let dialer = dialer.clone();
        let id = id.clone();
        let port = port.clone();
        tokio::spawn(async move { forward::copy(local, dialer.connect(&id, &port).await).await });
    }
}

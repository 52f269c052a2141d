//! Gives the node's handle for blob transfers, [`Transfers::of_node`], its rate limit and its replicas.

use palyra_client::Endpoints;
use palyra_client::blob::{Rate, Transfers};
use palyra_host::error::{Error, Kind, Result};

use crate::agent::Agent;

/// Parses the owner's rate limit.
pub(crate) fn rate(text: Option<&str>) -> Result<Rate> {
    let Some(text) = text else {
        return Ok(Rate::default());
    };
    text.parse().map_err(|cause| {
        let message = format!("{text:.40?} is not a transfer rate: {cause}");
        let next = "correct `transfer_rate` in node.toml, or the --transfer-rate option";
        Error::new(Kind::Usage, "N1230", message, next)
    })
}

/// Makes transfers use the agent's current certificate, and start at the replica of its session.
pub(crate) fn follow(agent: &Agent) {
    let current = agent.route.replica();
    let replicas = current.iter().chain(agent.route.replicas());
    let addresses: Vec<String> = replicas.map(|replica| replica.node_addr.clone()).collect();
    if let (Some(tls), Ok(endpoints)) = (agent.credentials.tls(), Endpoints::kept(&addresses)) {
        Transfers::of_node().set_replicas(tls, &endpoints);
    }
}

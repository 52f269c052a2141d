//! `palyra pairing approve --wait`: waits for the machine's request, and then for its first connection.
//!
//! Both waits follow the journal's event feed instead of polling.

use std::time::Duration;

use palyra_client::{Class, Client};
use palyra_proto::node::v1::GetNodeRequest;
use tokio::time::{Instant, timeout_at};

use super::view::RequestView;
use super::{PENDING, request};
use crate::shared::failure::{Failure, Result};
use crate::shared::output::note;
use crate::shared::watch::until;

/// The default time to wait for the request and the connection in total. It equals a code's default lifetime.
pub(super) const WAIT: Duration = Duration::from_secs(10 * 60);

/// Waits until the request that `id` identifies is pending, and returns it.
pub(super) async fn asked(client: &Client, id: &str, deadline: Instant) -> Result<RequestView> {
    let pending = async |client: Client| {
        let found = existing(request(&client, id.to_owned()).await)?;
        Ok(found.filter(|request| request.status == PENDING))
    };
    if let Some(request) = pending(client.clone()).await? {
        return Ok(request);
    }
    note(&format!("waiting until {id} requests pairing"));
    timeout_at(deadline, until(client, pending))
        .await
        .unwrap_or_else(|_| {
            let next =
                "give the machine a code or a ticket: palyra pairing ticket; to list pending requests: palyra \
                 pairing ls";
            let message = format!("no machine called {id} requested pairing in time");
            Err(Failure::local(Class::NotFound, message, next))
        })
}

/// Waits until the node is online. Returns false if the deadline passes first.
pub(super) async fn connected(client: &Client, device_id: &str, deadline: Instant) -> Result<bool> {
    let online = async |client: Client| {
        let request = GetNodeRequest {
            device_id: device_id.to_owned(),
            read: None,
        };
        let found = existing(client.get_node(request).await.map_err(Failure::from))?;
        let node = found.and_then(|answer| answer.node);
        Ok(node.filter(|node| node.status == "online").map(|_| ()))
    };
    match timeout_at(deadline, until(client, online)).await {
        Ok(answer) => answer.map(|()| true),
        Err(_) => Ok(false),
    }
}

/// Converts a "not found" failure to `None`.
fn existing<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(failure) if failure.exit_code() == Class::NotFound.exit_code() => Ok(None),
        Err(failure) => Err(failure),
    }
}

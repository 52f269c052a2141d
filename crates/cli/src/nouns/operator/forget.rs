//! `palyra operator forget`: deletes the records of single sign-on (SSO) users who were removed, to free capacity.

use clap::Args;
use palyra_client::Client;
use palyra_proto::access::v1::{ForgetOperatorRequest, ListOperatorsRequest};

use crate::shared::failure::Result;
use crate::shared::global::Global;

/// The options of `palyra operator forget`.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Forget {
    /// The operator's name
    name: Option<String>,
    /// Delete the records of all single sign-on (SSO) users who were removed
    #[arg(long)]
    removed: bool,
}

pub(super) async fn run(global: &Global, client: &Client, which: Forget) -> Result {
    let (names, request_id) = match which.name {
        Some(name) => (vec![name], global.request_id()),
        // With an empty request id, each request gets a fresh one. That is safe, because forgetting is idempotent.
        None => (removed_people(client).await?, String::new()),
    };
    let mut write = None;
    for name in names.iter().cloned() {
        let request = ForgetOperatorRequest {
            request_id: request_id.clone(),
            name,
        };
        write = client.forget_operator(request).await?.write;
    }
    let shown = if names.is_empty() {
        "nobody".to_owned()
    } else {
        names.join(", ")
    };
    global.out().one(
        &serde_json::json!({ "forgotten": names }),
        write.into(),
        &[("forgotten", shown)],
    )
}

async fn removed_people(client: &Client) -> Result<Vec<String>> {
    let all = client
        .list_operators(ListOperatorsRequest::default())
        .await?
        .operators;
    let removed = all
        .into_iter()
        .filter(|one| one.company.is_some() && one.status == "removed");
    Ok(removed.map(|one| one.name).collect())
}

//! `palyra node rename`: changes a node's name in the cluster. The node need not be online.

use clap::Args;
use palyra_client::Client;
use palyra_proto::node::v1::{GetDeviceRequest, RenameDeviceRequest};
use serde::Serialize;

use crate::nouns::pairing::name_clash;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;

/// The options of `palyra node rename`.
#[derive(Debug, Args)]
pub(crate) struct Rename {
    /// The node's name, id, or id prefix
    node: String,
    /// The node's new name
    #[arg(value_name = "NAME")]
    to: String,
}

#[derive(Serialize)]
struct Renamed {
    device_id: String,
    before: String,
    name: String,
}

/// Renames the node. Sends its id, because a retry after a lost response would no longer find the old name.
pub(super) async fn run(global: &Global, client: &Client, rename: Rename) -> Result {
    let request = GetDeviceRequest {
        device_id: rename.node,
        read: None,
    };
    let device = client.get_device(request).await?.device.unwrap_or_default();
    name_clash::warn(client, &rename.to, &device.id).await;
    let (id, name) = (device.id.clone(), rename.to.clone());
    let again = move |request_id: &str| format!("palyra node rename {id} {name} --request-id {request_id}");
    let request = RenameDeviceRequest {
        request_id: global.request_id(),
        device_id: device.id.clone(),
        name: rename.to.clone(),
    };
    let answer = client.rename_device(request).await;
    let answer = answer.map_err(|error| Failure::from(error).with_recheck(again))?;
    let view = Renamed {
        device_id: device.id,
        before: device.name,
        name: rename.to,
    };
    let facts = [
        ("renamed", view.device_id.clone()),
        ("from", view.before.clone()),
        ("to", view.name.clone()),
    ];
    global.out().one(&view, answer.write.into(), &facts)
}

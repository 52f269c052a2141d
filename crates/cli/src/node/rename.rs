//! `palyra node rename`: what a machine is called, for operators. The machine itself needs not be there.

use clap::Args;
use palyra_client::Client;
use palyra_proto::node::v1::{GetDeviceRequest, RenameDeviceRequest};
use serde::Serialize;

use crate::failure::{Failure, Result};
use crate::pairing::namesake;
use crate::session::Global;

/// Which node, and its new name.
#[derive(Debug, Args)]
pub(crate) struct Rename {
    /// Device id, name, or the beginning of an id
    node: String,
    /// What it is called from now on
    #[arg(value_name = "NAME")]
    to: String,
}

#[derive(Serialize)]
struct Renamed {
    device_id: String,
    before: String,
    name: String,
}

/// The id first: sent again after a lost answer, the old name leads nowhere.
pub(super) async fn run(global: &Global, client: &Client, rename: Rename) -> Result {
    let request = GetDeviceRequest {
        device_id: rename.node,
        read: None,
    };
    let device = client.get_device(request).await?.device.unwrap_or_default();
    namesake::warn(client, &rename.to, &device.id).await;
    let (id, name) = (device.id.clone(), rename.to.clone());
    let again = move |request_id: &str| format!("palyra node rename {id} {name} --request-id {request_id}");
    let request = RenameDeviceRequest {
        request_id: global.request_id(),
        device_id: device.id.clone(),
        name: rename.to.clone(),
    };
    let answer = client.rename_device(request).await;
    let answer = answer.map_err(|error| Failure::from(error).look_again(again))?;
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

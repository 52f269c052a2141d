//! Two machines of one name: who lets the second one in hears of the first.
//!
//! Invariant: it is a word of warning. What cannot be found out keeps nobody from letting a machine in.

use palyra_client::Client;
use palyra_proto::node::v1::{DeviceInfo, GetDeviceRequest, ListDevicesRequest};

use crate::failure::Result;
use crate::output::note;
use crate::pages::ALL;

/// What a device is that is let in.
const TRUSTED: &str = "trusted";
/// The refusal of a name that several have.
const AMBIGUOUS: &str = "E1017";

/// Warns when machines other than `id` are let in under this name.
pub(crate) async fn warn(client: &Client, name: &str, id: &str) {
    if name.is_empty() {
        return;
    }
    let mut found = called(client, name).await.unwrap_or_default();
    found.retain(|device| device.id != id && device.name == name && device.status == TRUSTED);
    if let Some(first) = found.first() {
        note(&words(name, &first.id, found.len()));
    }
}

/// Devices of this name, and perhaps others. Only a name that several have costs a look at all.
async fn called(client: &Client, name: &str) -> Result<Vec<DeviceInfo>> {
    let request = GetDeviceRequest {
        device_id: name.to_owned(),
        read: None,
    };
    match client.get_device(request).await {
        Ok(answer) => return Ok(answer.device.into_iter().collect()),
        Err(error) if error.code == AMBIGUOUS => {}
        Err(error) => return Err(error.into()),
    }
    let (all, _) = ALL
        .all(async |page| {
            let request = ListDevicesRequest {
                query: None,
                status: TRUSTED.to_owned(),
                page: Some(page),
                read: None,
            };
            let answer = client.list_devices(request).await?;
            Ok((answer.devices, answer.page, answer.read.into()))
        })
        .await?;
    Ok(all)
}

fn words(name: &str, id: &str, count: usize) -> String {
    let whose = match count {
        1 => format!("another machine, {id}"),
        _ => format!("{count} other machines, one of them {id}"),
    };
    format!(
        "{name} is also the name of {whose}; commands will not know which one is meant\n  \
         if the new one takes its place: palyra device revoke {id} --reason replaced\n  \
         to tell them apart: palyra node rename {id} {name}-old"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_machine_of_a_name_is_told_with_both_ways_out() {
        let told = words("web-1", "A", 1);
        assert!(told.contains("another machine, A;"), "{told}");
        assert!(told.contains("palyra device revoke A") && told.contains("palyra node rename A web-1-old"));
        assert!(words("web-1", "A", 3).contains("3 other machines"));
    }
}

//! Warns an operator who gives a machine a name that another machine already has.
//!
//! This is only a warning. A failed lookup never blocks the command.

use palyra_client::Client;
use palyra_proto::node::v1::{DeviceInfo, GetDeviceRequest, ListDevicesRequest};

use crate::shared::failure::Result;
use crate::shared::output::note;
use crate::shared::pages::ALL;

/// The status of a paired device.
const TRUSTED: &str = "trusted";
/// The error code for a name that several devices have.
const AMBIGUOUS: &str = "E1017";

/// Warns if a trusted device other than `id` has this name.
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

/// Returns the devices with this name, and possibly others: if the name is ambiguous, it lists all trusted devices.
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
        "{name} is also the name of {whose}; the name will be ambiguous in commands\n  \
         if the new one replaces it: palyra device revoke {id} --reason replaced\n  \
         to keep both: palyra node rename {id} {name}-old"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_name_warning_suggests_revoke_and_rename() {
        let rendered = words("web-1", "A", 1);
        assert!(rendered.contains("another machine, A;"), "{rendered}");
        assert!(
            rendered.contains("palyra device revoke A")
                && rendered.contains("palyra node rename A web-1-old")
        );
        assert!(words("web-1", "A", 3).contains("3 other machines"));
    }
}

//! Removes the records of one run from an existing cluster, at the end of the run or with `jepsen clean`.
//!
//! Records are found by their exact names, which contain the run's random prefix. This also finds a record whose
//! creation had an unknown outcome, and needs no file from the run. Repeating the clean-up is harmless.

use anyhow::{Context, Result, ensure};
use clap::Args;
use palyra_client::{Client, fill_random};
use palyra_proto::common::v1::{Page, PageInfo, Query};
use palyra_proto::node::v1::{ListDevicesRequest, RemoveDeviceRequest};
use palyra_proto::pairing::v1::{ListCodesRequest, ListRequestsRequest, RejectRequest};
use palyra_testkit::pairing::revoke_code;

use super::{replicas, say};
use crate::cli::Usage;
use crate::{program, workloads};

/// With 48 random bits, two runs do not share a prefix in practice.
const RANDOM_BYTES: usize = 6;
const REASON: &str = "the chaos test has ended";

/// Arguments of `jepsen clean`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CleanArgs {
    /// The context that the run tested
    #[arg(long, value_name = "NAME")]
    context: String,
    /// The name prefix that the run printed, such as jepsen-3fa94c07d1e2
    prefix: String,
}

/// Runs `jepsen clean`, and returns the exit code.
pub(crate) fn main(args: &CleanArgs) -> Result<u8> {
    let CleanArgs { context, prefix } = args;
    let random = prefix
        .strip_prefix("jepsen-")
        .and_then(|digits| hex::decode(digits).ok());
    ensure!(
        random.is_some_and(|bytes| bytes.len() == RANDOM_BYTES),
        Usage(format!(
            "{prefix} is not the prefix of a run, such as jepsen-3fa94c07d1e2; \
             see: palyra --context {context} device ls"
        ))
    );
    tokio::runtime::Runtime::new()?.block_on(async {
        let (_, client) = replicas::connect(context)?;
        remove(&client, context, prefix).await
    })?;
    Ok(0)
}

/// Returns a name prefix for a new run. It does not depend on the seed, which runs may share.
pub(super) fn new_prefix() -> String {
    let mut random = [0; RANDOM_BYTES];
    fill_random(&mut random);
    format!("jepsen-{}", hex::encode(random))
}

/// Returns the command that finishes a run's clean-up.
pub(super) fn command(context: &str, prefix: &str) -> String {
    format!(
        "{} clean --context {} {prefix}",
        program::name(),
        program::quote(context)
    )
}

/// Removes the run's tickets, pairing requests and devices. The error names those that may remain.
pub(super) async fn remove(client: &Client, context: &str, prefix: &str) -> Result<()> {
    let mut remaining = workloads::node_names(prefix);
    let removal = async {
        close_pairings(client, &remaining)
            .await
            .context("cannot close their tickets and pairing requests")?;
        remove_devices(client, prefix, &mut remaining).await
    };
    match removal.await {
        Ok(count) => {
            say(&format!("removed {count} nodes named {prefix}-N"));
            Ok(())
        }
        Err(error) => anyhow::bail!(
            "the nodes {} may remain: {error:#}; to remove them, run: {}",
            remaining.join(", "),
            command(context, prefix)
        ),
    }
}

async fn close_pairings(client: &Client, names: &[String]) -> Result<()> {
    for code in client.list_codes(ListCodesRequest::default()).await?.codes {
        if names.contains(&code.device_name) {
            revoke_code(client, code.id).await?;
        }
    }
    let mut page = Some(Page::default());
    while page.is_some() {
        let request = ListRequestsRequest {
            status: "pending_approval".to_owned(),
            page,
            ..Default::default()
        };
        let listed = client.list_requests(request).await?;
        for pending in listed.requests {
            if names.contains(&pending.device_name) {
                let request = RejectRequest {
                    id: pending.id,
                    reason: REASON.to_owned(),
                    ..Default::default()
                };
                client.reject(request).await?;
            }
        }
        page = next_page(listed.page);
    }
    Ok(())
}

/// Removes the devices that `remaining` names, and takes each off that list. Returns their number.
async fn remove_devices(client: &Client, prefix: &str, remaining: &mut Vec<String>) -> Result<usize> {
    let mut count = 0;
    let mut page = Some(Page::default());
    while page.is_some() {
        let query = Query {
            text: prefix.to_owned(),
            ..Default::default()
        };
        let request = ListDevicesRequest {
            query: Some(query),
            page,
            ..Default::default()
        };
        let listed = client.list_devices(request).await?;
        for device in listed.devices {
            if !remaining.contains(&device.name) {
                continue;
            }
            let request = RemoveDeviceRequest {
                device_id: device.id,
                reason: REASON.to_owned(),
                revoke: true,
                // The device's key was never stored, so there is no need to wait for a replica that is down.
                wait_ms: 1,
                ..Default::default()
            };
            client.remove_device(request).await?;
            remaining.retain(|name| *name != device.name);
            count += 1;
        }
        page = next_page(listed.page);
    }
    Ok(count)
}

fn next_page(current: Option<PageInfo>) -> Option<Page> {
    let after = current?.next;
    (!after.is_empty()).then_some(Page { after, limit: 0 })
}

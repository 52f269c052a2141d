//! `palyra device rotate`, `clear-clone` and `policy`: the commands for devices' certificates.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::bulk::v1::BulkRequest;
use palyra_proto::common::v1::Query;
use palyra_proto::node::v1::{
    ClearCloneRequest, CloneSuspicion, GetDeviceRequest, ListDevicesRequest, RotateDeviceRequest, Rotation,
    SetCertificatePolicyRequest,
};
use serde::Serialize;

use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::endings;
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::labels::{Labels, nodes};
use crate::shared::output::time::{Moment, millis, parse_duration, parse_limit, span};
use crate::shared::output::{Source, note};
use crate::shared::pages::ALL;
use crate::shared::values::required_reason;

/// The default timeout of `rotate --wait`.
const ROTATE_WAIT: Duration = Duration::from_secs(60);

/// The options of `palyra device rotate`.
#[derive(Debug, Args)]
pub(crate) struct Rotate {
    /// The device's name, id, or id prefix
    #[arg(required_unless_present_any = ["all", "labels"], conflicts_with_all = ["all", "labels"])]
    device: Option<String>,
    /// Rotate the certificates of all trusted devices
    #[arg(long, conflicts_with = "labels")]
    all: bool,
    #[command(flatten)]
    labels: Labels,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// The time after which an unfinished rotation is shown as overdue. Default: 1d
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    deadline: Option<Duration>,
    /// Wait until the device uses its new certificate, for at most --timeout (default: 1m)
    #[arg(long, conflicts_with_all = ["all", "labels"])]
    wait: bool,
    /// Show which devices would be affected, without changing anything
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
}

/// The options of `palyra device clear-clone`.
#[derive(Debug, Args)]
pub(crate) struct ClearClone {
    /// The device's name, id, or id prefix
    device: String,
    /// The reason, recorded in the journal
    #[arg(long)]
    reason: String,
}

/// The options of `palyra device policy`.
#[derive(Debug, Args)]
pub(crate) struct Policy {
    /// How long after expiry a device may still renew its certificate, at most one year. Use 0 to forbid late renewal
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    recovery: Option<Duration>,
    #[command(flatten)]
    dry_run: DryRun,
}

#[derive(Serialize)]
struct RotationView {
    device: String,
    state: String,
    requested_at: Moment,
    deadline_at: Moment,
    fetched_at: Moment,
    used_at: Moment,
    reason: String,
    already: bool,
}

/// Asks devices to change their certificates.
pub(crate) async fn rotate(global: &Global, client: &Client, rotate: Rotate) -> Result {
    if rotate.dry_run {
        let request = BulkRequest {
            ids: rotate.device.into_iter().collect(),
            query: Some(Query {
                selector: rotate.labels.selector().to_string(),
                ..Query::default()
            }),
            all: rotate.all,
            dry_run: true,
            reason: rotate.reason,
            deadline_ms: rotate.deadline.map_or(0, millis),
            ..BulkRequest::default()
        };
        return crate::shared::bulk::ROTATE
            .run(global, client, request, true)
            .await;
    }
    let Some(device) = rotate.device.clone() else {
        return rotate_many(global, client, &rotate).await;
    };
    let wait = global.timeout.unwrap_or(ROTATE_WAIT);
    let wait_ms = if rotate.wait { millis(wait) } else { 0 };
    let answer = client
        .rotate_device(RotateDeviceRequest {
            request_id: global.request_id(),
            device_id: device,
            reason: rotate.reason,
            deadline_ms: rotate.deadline.map_or(0, millis),
            wait_ms: u32::try_from(wait_ms).unwrap_or(u32::MAX),
        })
        .await?;
    let info = answer.device.unwrap_or_default();
    let rotation = info.rotation.unwrap_or_default();
    if answer.already {
        note("an earlier request is still open, so this one changed nothing");
    }
    let now = wall_ms();
    let facts = [
        ("device", info.id.clone()),
        ("name", info.name.clone()),
        ("rotation", to_text(&rotation, now)),
        ("next", format!("palyra device describe {}", info.id)),
    ];
    let done = rotation.used_at_ms != 0;
    let view = RotationView {
        device: info.id,
        state: rotation.state,
        requested_at: Moment(rotation.requested_at_ms),
        deadline_at: Moment(rotation.deadline_at_ms),
        fetched_at: Moment(rotation.fetched_at_ms),
        used_at: Moment(rotation.used_at_ms),
        reason: rotation.reason,
        already: answer.already,
    };
    global.out().one(&view, answer.write.into(), &facts)?;
    if rotate.wait && !done {
        return Err(Failure::Silent(PARTIAL));
    }
    if rotate.wait {
        endings::confirm_state(client).await?;
    }
    Ok(())
}

#[derive(Serialize)]
struct Many {
    requested: Vec<String>,
    open_already: Vec<String>,
}

async fn rotate_many(global: &Global, client: &Client, rotate: &Rotate) -> Result {
    if global.request_id.is_some() {
        return Err(Failure::local(
            Class::Invalid,
            "--request-id identifies one change, but this command makes one for each device",
            "omit it: repeating this command is safe, because devices with an open request are skipped",
        ));
    }
    let mut devices = trusted(client).await?;
    if !rotate.all {
        let selector = rotate.labels.selector();
        let (nodes, _) = nodes(client, "", &selector, ALL).await?;
        let labelled: BTreeSet<String> = nodes.into_iter().map(|node| node.device_id).collect();
        devices.retain(|device| labelled.contains(device));
        if devices.is_empty() {
            let message = format!("no node of a trusted device matches {selector}");
            let next = "see the labels of nodes: palyra node labels";
            return Err(Failure::local(Class::NotFound, message, next));
        }
    }
    let mut many = Many {
        requested: Vec::new(),
        open_already: Vec::new(),
    };
    let mut write = None;
    for device in devices {
        let answer = client
            .rotate_device(RotateDeviceRequest {
                device_id: device.clone(),
                reason: rotate.reason.clone(),
                deadline_ms: rotate.deadline.map_or(0, millis),
                ..Default::default()
            })
            .await?;
        write = answer.write;
        if answer.already {
            many.open_already.push(device);
        } else {
            many.requested.push(device);
        }
    }
    let facts = [
        ("requested", many.requested.len().to_string()),
        ("already open", many.open_already.len().to_string()),
        ("next", "palyra device ls".to_owned()),
    ];
    global.out().one(&many, write.into(), &facts)
}

async fn trusted(client: &Client) -> Result<Vec<String>> {
    let (ids, _) = ALL
        .all(async |page| {
            let request = ListDevicesRequest {
                query: None,
                status: "trusted".to_owned(),
                page: Some(page),
                read: None,
            };
            let answer = client.list_devices(request).await?;
            let ids = answer.devices.into_iter().map(|device| device.id).collect();
            Ok((ids, answer.page, answer.read.into()))
        })
        .await?;
    Ok(ids)
}

#[derive(Serialize)]
struct Cleared {
    cleared: String,
}

/// Dismisses the warning that a device may have been cloned.
pub(crate) async fn clear_clone(global: &Global, client: &Client, clear: ClearClone) -> Result {
    required_reason(&clear.reason)?;
    let found = client
        .get_device(GetDeviceRequest {
            device_id: clear.device,
            read: None,
        })
        .await?;
    let id = found.device.unwrap_or_default().id;
    let answer = client
        .clear_clone(ClearCloneRequest {
            request_id: global.request_id(),
            device_id: id.clone(),
            reason: clear.reason,
        })
        .await?;
    let facts = [
        ("cleared", id.clone()),
        (
            "next",
            "its next renewal is accepted, whatever its counter is".to_owned(),
        ),
    ];
    global
        .out()
        .one(&Cleared { cleared: id }, answer.write.into(), &facts)
}

#[derive(Serialize)]
struct PolicyView {
    recovery_ms: u64,
    set_at: Moment,
    set_by: String,
}

/// Shows or sets the cluster's certificate policy.
pub(crate) async fn policy(global: &Global, client: &Client, policy: Policy) -> Result {
    let mut unchanged = false;
    if let Some(recovery) = policy.recovery {
        let request = SetCertificatePolicyRequest {
            request_id: global.request_id(),
            recovery_ms: millis(recovery),
        };
        if policy.dry_run.is_on {
            return dry_run::show(global, client, Change::CertificatePolicy(request)).await;
        }
        let write = client.set_certificate_policy(request).await?.write;
        unchanged = write.is_some_and(|write| write.unchanged);
    }
    let answer = client.certificate_policy().await?;
    let found = answer.policy.unwrap_or_default();
    let window = if found.recovery_ms == 0 {
        "never".to_owned()
    } else {
        format!("within {} after expiry", span(found.recovery_ms))
    };
    let set = if found.set_by.is_empty() {
        "never; this is the default".to_owned()
    } else {
        format!(
            "{} by {}",
            Moment(found.set_at_ms).to_text(wall_ms()),
            found.set_by
        )
    };
    let facts = [("a device recovers", window), ("set", set)];
    let view = PolicyView {
        recovery_ms: found.recovery_ms,
        set_at: Moment(found.set_at_ms),
        set_by: found.set_by,
    };
    global
        .out()
        .one(&view, Source::from(answer.read).unchanged_if(unchanged), &facts)
}

/// Describes a rotation in one line.
pub(crate) fn to_text(rotation: &Rotation, now: u64) -> String {
    let at = |ms: u64| Moment(ms).to_text(now);
    let mut line = format!(
        "{}: requested {} by {}",
        rotation.state,
        at(rotation.requested_at_ms),
        rotation.requested_by
    );
    if rotation.fetched_at_ms != 0 {
        line += &format!(", fetched {}", at(rotation.fetched_at_ms));
    }
    if rotation.used_at_ms == 0 {
        line += &format!(", due {}", at(rotation.deadline_at_ms));
    } else {
        line += &format!(", in use {}", at(rotation.used_at_ms));
    }
    if !rotation.reason.is_empty() {
        line += &format!(" ({})", rotation.reason);
    }
    line
}

/// Explains why a device is suspected of being cloned, and lists the commands that resolve it.
pub(crate) fn suspicion(device: &str, found: &CloneSuspicion, now: u64) -> String {
    let or_unknown = |address: &str| {
        if address.is_empty() {
            "an unknown address".to_owned()
        } else {
            address.to_owned()
        }
    };
    format!(
        "two machines seem to share this identity, since {}: a {} from {} had counter {}, but {} was already \
         accepted from {}\nif there are two machines: palyra device revoke {device} --reason ..., and pair each\n\
         if it is one machine: palyra device clear-clone {device} --reason ...",
        Moment(found.since_ms).to_text(now),
        found.how,
        or_unknown(&found.refused_from),
        found.shown_counter,
        found.counter,
        or_unknown(&found.taken_from),
    )
}

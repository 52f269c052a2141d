//! `palyra device`: lists, revokes and removes the identities of paired machines.

mod certificates;
pub(super) mod revoke;

use clap::{Args, Subcommand};
use palyra_client::{Client, wall_ms};
use palyra_proto::node::v1::{CertificateInfo, DeviceInfo, GetDeviceRequest, ListDevicesRequest};
use serde::Serialize;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, prefixed, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, Record, view};
use crate::shared::search::{ListFields, Listing, Search};
use crate::shared::values::one_of;

/// The subcommands of `palyra device`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List devices
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra device ls --status revoked\n  palyra device ls -w"
    )]
    Ls(List),
    /// Show a device with its certificates, their rotation and any problems
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra device describe web-1"
    )]
    Describe {
        /// The device's name, id, or id prefix
        device: String,
    },
    /// Permanently revoke a device, and wait until every replica rejects it
    #[command(
        after_help = "Example:\n  palyra device revoke web-1 --reason \"stolen\"\n\nExit code 12: revoked, \
                            but not every replica is known to have enforced it yet."
    )]
    Revoke(revoke::Revoke),
    /// Show which replicas have enforced a device's revocation, and why the others have not
    #[command(after_help = "Example:\n  palyra device revocation web-1\n\n\
             You can ask any replica, at any time. Exit code 12: not every replica is known to have enforced it.")]
    Revocation(revoke::Revocation),
    /// Remove a revoked device and its node. Its id and keys stay blocked
    #[command(
        after_help = "Example:\n  palyra device remove web-1\n  palyra device remove web-2 --revoke \
                            --reason \"scrapped\""
    )]
    Remove(revoke::Remove),
    /// Unblock the id and keys of a removed device, so that it can pair again. Admins only
    #[command(after_help = "Example:\n  palyra device purge 01J9ZQ4Y8M6T2V5W7X1B3C5D7E")]
    Purge(revoke::Purge),
    /// Make devices replace their certificates and keys now
    #[command(
        after_help = "Example:\n  palyra device rotate web-1 --reason \"key seen in a backup\" --wait\n  \
             palyra device rotate --label site=brno\n\n\
             An offline device rotates when it reconnects. Exit code 12: requested, but the new certificate is not \
             in use yet."
    )]
    Rotate(certificates::Rotate),
    /// Dismiss the warning that two machines may be using the same device identity
    #[command(after_help = "Example:\n  palyra device clear-clone web-1 --reason \"restored from a backup\"")]
    ClearClone(certificates::ClearClone),
    /// Show or set how long a device may still renew its certificate after it has expired
    #[command(after_help = "Example:\n  palyra device policy\n  palyra device policy --recovery 7d")]
    Policy(certificates::Policy),
}

/// The options of `palyra device ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show only devices in these states. '!STATE' excludes a state
    #[arg(
        long,
        visible_alias = "state",
        conflicts_with = "all",
        value_name = "STATE",
        value_delimiter = ','
    )]
    #[arg(value_parser = one_of(&["trusted", "revoked", "removed"]))]
    status: Vec<String>,
    /// Include removed devices
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    search: Search,
}

/// Runs a subcommand of `palyra device`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { device } => show(client, out, device).await?,
        Verb::Revoke(revoke) => revoke::revoke(global, client, revoke).await?,
        Verb::Revocation(revocation) => revoke::revocation(global, client, revocation).await?,
        Verb::Remove(remove) => revoke::remove(global, client, remove).await?,
        Verb::Purge(purge) => revoke::purge(global, client, purge).await?,
        Verb::Rotate(rotate) => certificates::rotate(global, client, rotate).await?,
        Verb::ClearClone(clear) => certificates::clear_clone(global, client, clear).await?,
        Verb::Policy(policy) => certificates::policy(global, client, policy).await?,
    }
    session.close().await;
    Ok(())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let states = if list.all {
        vec!["all".to_owned()]
    } else {
        list.status.clone()
    };
    let fetch = async |client: &Client, asked: ListFields| {
        let request = ListDevicesRequest {
            status: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let answer = client.list_devices(request).await?;
        let items = answer.devices.into_iter().map(DeviceView::from).collect();
        Ok((items, answer.page, answer.read.into()))
    };
    list.search
        .run(client, out, &states, Listing::First, fetch)
        .await?;
    Ok(())
}

async fn show(client: &Client, out: Out, device: String) -> Result {
    let answer = client
        .get_device(GetDeviceRequest {
            device_id: device,
            read: None,
        })
        .await?;
    let info = answer.device.unwrap_or_default();
    let now = wall_ms();
    let rotation = info
        .rotation
        .as_ref()
        .map(|rotation| certificates::to_text(rotation, now));
    let suspicion = info
        .suspicion
        .as_ref()
        .map(|found| certificates::suspicion(&info.id, found, now));
    let renewals = renewals(&info, now);
    let view = DeviceView::from(info);
    let certificates: Vec<String> = view
        .certificates
        .iter()
        .map(|certificate| certificate.to_text(now))
        .collect();
    let revoked = view.revoked_at.by(&view.revoked_by, now);
    let removed = match view.removed_by.as_str() {
        "" => String::new(),
        by => format!(
            "{} by {by}; its id and keys stay blocked until it is purged",
            view.removed_at.to_text(now)
        ),
    };
    let facts = [
        ("device", view.id.clone()),
        ("name", view.name.clone()),
        ("status", view.status.clone()),
        ("team", view.team.clone()),
        ("labels", crate::shared::labels::pairs(&view.labels, "", ",")),
        (
            "paired",
            format!("{} by {}", view.paired_at.to_text(now), view.approver()),
        ),
        ("revoked", revoked),
        ("reason", view.reason.clone()),
        ("replaced by", view.replaced_by.clone()),
        ("removed", removed),
        ("certificates", certificates.join("\n")),
        ("renewals", renewals),
        ("rotation", rotation.unwrap_or_default()),
        ("copied", suspicion.unwrap_or_default()),
    ];
    out.one(&view, answer.read.into(), &facts)
}

/// Describes how often the device's certificate was renewed, and from which address.
fn renewals(info: &DeviceInfo, now: u64) -> String {
    if info.counter == 0 {
        return String::new();
    }
    let at = Moment(info.counter_at_ms).to_text(now);
    let recovered = match info.recovered_at_ms {
        0 => String::new(),
        at_ms => format!(", recovered after expiry {}", Moment(at_ms).to_text(now)),
    };
    let from = prefixed(" from ", &info.counter_source);
    format!("{}, the last {at}{from}{recovered}", info.counter)
}

view! {
    /// A device, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    struct DeviceView from info: DeviceInfo {
        id: String,
        name: String,
        status: String,
        paired_at: Moment = Moment(info.paired_at_ms),
        paired_by: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        paired_by_token: String,
        revoked_at: Moment = Moment(info.revoked_at_ms),
        revoked_by: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        replaced_by: String,
        reason: String,
        removed_at: Moment = Moment(info.removed_at_ms),
        removed_by: String,
        certificates: Vec<CertificateView> =
            info.certificates.into_iter().map(CertificateView::from).collect(),
        counter: u64,
        rotation: String = info.rotation.map(|rotation| rotation.state).unwrap_or_default(),
        clone_suspected: bool = info.suspicion.is_some(),
        #[serde(skip_serializing_if = "String::is_empty")]
        team: String,
        labels: std::collections::BTreeMap<String, String>,
    }
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct CertificateView from info: CertificateInfo {
        fingerprint: String,
        serial: String,
        status: String,
        not_before: Moment = Moment(info.not_before_ms),
        not_after: Moment = Moment(info.not_after_ms),
        authority: u64,
    }
}

impl CertificateView {
    fn to_text(&self, now_ms: u64) -> String {
        let short: String = self.fingerprint.chars().take(16).collect();
        format!(
            "{short}  {}  expires {}  signed by r{}",
            self.status,
            self.not_after.to_text(now_ms),
            self.authority
        )
    }
}

impl DeviceView {
    /// The certificate's problem, if any: a suspected clone or an unfinished rotation.
    fn problem(&self) -> String {
        if self.clone_suspected {
            "CLONE SUSPECTED".to_owned()
        } else if matches!(self.rotation.as_str(), "" | "in_use") {
            String::new()
        } else {
            format!("rotation {}", self.rotation)
        }
    }
}

impl DeviceView {
    fn approver(&self) -> String {
        crate::shared::rights::credential(&self.paired_by, &self.paired_by_token)
    }
}

impl Record for DeviceView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| row.name.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("PAIRED").cell(|row, now| row.paired_at.to_text(now)),
        text("CERTIFICATE").cell(|row, _| row.problem()),
        column("ID").cell(|row, _| row.id.clone()),
        text("TEAM").if_filled().cell(|row, _| row.team.clone()),
        wide("PAIRED BY").cell(|row, _| row.approver()),
        wide("REVOKED").cell(|row, now| row.revoked_at.to_text(now)),
        wide("REVOKED BY").cell(|row, _| row.revoked_by.clone()),
        wide("REASON").cell(|row, _| row.reason.clone()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};
    use palyra_proto::node::v1::CloneSuspicion;

    #[test]
    fn device_list_fits_an_80_column_terminal() {
        let device = |last, status: &str| {
            DeviceView::from(DeviceInfo {
                id: id(last),
                name: "camera-at-the-north-entrance".to_owned(),
                status: status.to_owned(),
                paired_at_ms: 1,
                paired_by: "operator/anna".to_owned(),
                suspicion: Some(CloneSuspicion::default()),
                ..DeviceInfo::default()
            })
        };
        check::list(&[device('N', "trusted"), device('P', "revoked")], 3_599_000);
    }
}

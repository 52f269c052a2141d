//! `palyra cluster set`, the options that it shares with `join-token`, and the status lines that result from them.

use clap::Args;
use clap::builder::BoolishValueParser;
use palyra_client::{Class, Client};
use palyra_proto::cluster::v1::{
    ReplicaSettings, ReplicaStatus, SetReplicaRequest, StatusResponse, ZoneStatus,
};
use palyra_types::Feature;
use serde::Serialize;

use super::quorum::{majority, present};
use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::view;

/// The settings of a replica.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The building or site whose replicas can fail together. An empty name removes the zone
    #[arg(long, visible_alias = "az", value_name = "ZONE")]
    availability_zone: Option<String>,
    /// A standby keeps a copy for a recovery, and a spare replaces a dead voter. Neither votes or serves clients
    #[arg(long, value_parser = ["voter", "standby", "spare"], ignore_case = true)]
    kind: Option<String>,
    /// Move the leadership to this replica whenever it is healthy. --prefer-leader=false ends that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    prefer_leader: Option<bool>,
}

/// The options of `palyra cluster set`.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The name or id of the replica
    replica: String,
    #[command(flatten)]
    settings: Options,
    /// Take the replica's vote even if the cluster then cannot tolerate another failure
    #[arg(long, requires = "kind")]
    force: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Options {
    /// The settings, or `None` if no option was given.
    pub(super) fn to_wire(&self) -> Option<ReplicaSettings> {
        let settings = ReplicaSettings {
            availability_zone: self.availability_zone.clone(),
            kind: self.kind.clone(),
            prefer_leader: self.prefer_leader,
        };
        (settings != ReplicaSettings::default()).then_some(settings)
    }
}

/// The settings of a replica, or `None` if it has the defaults.
pub(super) fn of(replica: &ReplicaStatus) -> Option<ReplicaSettings> {
    let has_settings = !replica.availability_zone.is_empty() || replica.prefer_leader || replica.is_reserve();
    has_settings.then(|| ReplicaSettings {
        availability_zone: Some(replica.availability_zone.clone()),
        kind: Some(replica.kind.clone()),
        prefer_leader: Some(replica.prefer_leader),
    })
}

pub(super) async fn require_support(client: &Client) -> Result {
    features::require(client, Feature::Placement, "a replica's zone, kind or preference").await
}

#[derive(Serialize)]
struct SettingsView<'a> {
    replica_id: u64,
    name: &'a str,
    availability_zone: &'a str,
    kind: &'a str,
    prefer_leader: bool,
}

pub(super) async fn set(global: &Global, client: &Client, args: &Set) -> Result {
    let settings = args.settings.to_wire();
    let settings = settings
        .ok_or_else(|| Failure::usage("no setting was given", "add --az, --kind or --prefer-leader"))?;
    let replica_id = super::replica_id(client, &args.replica).await?;
    require_support(client).await?;
    let before = client.status().await?;
    let request = SetReplicaRequest {
        request_id: global.request_id(),
        replica_id,
        settings: Some(settings.clone()),
        force: args.force,
    };
    if args.dry_run.is_on {
        return dry_run::show(global, client, Change::Replica(request)).await;
    }
    let write = match client.set_replica(request).await {
        Ok(answer) => answer.write,
        Err(mut error) => {
            if matches!(error.class, Class::Unavailable | Class::Stale)
                && present(&before) < majority(before.voters)
            {
                error.next =
                    "bring a majority of the voters back; to take over on a standby without them: palyra \
                              cluster recover --help"
                        .to_owned();
            }
            return Err(error.into());
        }
    };
    let mut replica = before
        .replicas
        .into_iter()
        .find(|replica| replica.id == replica_id)
        .unwrap_or_default();
    if let Some(zone) = &settings.availability_zone {
        replica.availability_zone = zone.trim().to_ascii_lowercase();
    }
    if let Some(kind) = &settings.kind {
        replica.kind = kind.to_ascii_lowercase();
    }
    let view = SettingsView {
        replica_id,
        name: &replica.name,
        availability_zone: &replica.availability_zone,
        kind: &replica.kind,
        prefer_leader: settings.prefer_leader.unwrap_or(replica.prefer_leader) && replica.kind != "standby",
    };
    let mut facts = vec![
        ("replica", view.name.to_owned()),
        ("zone", view.availability_zone.to_owned()),
        ("kind", view.kind.to_owned()),
    ];
    facts.extend(view.prefer_leader.then(|| ("leader", "preferred".to_owned())));
    if replica.is_reserve() == (replica.status == "voter") {
        facts.push((
            "next",
            "the leader changes its vote as soon as it can: palyra cluster status".to_owned(),
        ));
    }
    global.out().one(&view, write.into(), &facts)
}

view! {
    #[derive(Debug, Clone, Serialize)]
    pub(super) struct ZoneView from zone: ZoneStatus {
        name: String,
        replicas: Vec<String>,
        tolerated: bool,
        survivors: Vec<String>,
        effect: String,
    }
}

/// The lines of `palyra cluster status` about zones, preferred leaders, standbys and spares.
pub(super) fn lines(status: &StatusResponse) -> String {
    let zones = status.zones.iter().map(ZoneStatus::summary);
    let replicas = status.replicas.iter().filter_map(ReplicaStatus::purpose);
    zones.chain(replicas).collect::<Vec<_>>().join("\n")
}

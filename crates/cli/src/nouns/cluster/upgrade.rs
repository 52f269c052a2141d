//! `palyra cluster upgrade status`: shows each replica's release and the next step of a rolling upgrade.
//!
//! The target is the newest release among the replicas and this program. The command never suggests stopping a replica
//! while another one is unreachable or lagging.

use palyra_client::{Client, ConnectOptions, Endpoints};
use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};
use palyra_types::limits::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL};
use serde::Serialize;

use super::quorum::{majority, takes_part};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::Source;
use crate::shared::output::table::{column, draw, facts};
use crate::shared::session::Session;

/// The lag, in log entries, that is ignored because busy replicas report their status at slightly different times.
const LAG: u64 = 1_000;

/// The subcommands of `palyra cluster upgrade`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Show which replica runs which release, and what to do next
    #[command(after_help = "Example:\n  palyra cluster upgrade status")]
    Status,
}

#[derive(Debug, Serialize)]
struct Upgrade {
    feature_level: u32,
    target_level: u32,
    target_version: String,
    /// The next step of the upgrade: `upgrade`, `wait` or `done`.
    step: &'static str,
    /// The replica to upgrade or to wait for.
    replica: Option<String>,
    next: String,
    replicas: Vec<Replica>,
}

#[derive(Debug, Serialize)]
struct Replica {
    id: u64,
    name: String,
    role: String,
    version: String,
    feature_level: Option<u32>,
    /// The state of this replica's upgrade: `done`, `pending` or `unknown`.
    upgrade: &'static str,
}

/// The sort key of a version. Compares numerically, and sorts a pre-release before its release.
fn rank(version: &str) -> (Vec<u64>, bool, &str) {
    let version = version.split('+').next().unwrap_or_default();
    let (numbers, pre) = version.split_once('-').unwrap_or((version, ""));
    (
        numbers
            .split('.')
            .filter_map(|number| number.parse().ok())
            .collect(),
        pre.is_empty(),
        pre,
    )
}

/// A member that is unreachable, draining or lagging, or has not reported its feature level.
fn late(status: &StatusResponse) -> Option<&ReplicaStatus> {
    let head = status
        .replicas
        .iter()
        .map(|replica| replica.applied_index)
        .max()?;
    let mut members = status
        .replicas
        .iter()
        .filter(|replica| replica.status != "allocated");
    members.find(|replica| {
        !takes_part(replica)
            || replica.draining
            || replica.feature_level == 0
            || head - replica.applied_index > LAG
    })
}

impl Upgrade {
    fn of(status: &StatusResponse) -> Upgrade {
        let members = || {
            status
                .replicas
                .iter()
                .filter(|replica| replica.status != "allocated")
        };
        let target_level = members()
            .map(|replica| replica.feature_level)
            .fold(FEATURE_LEVEL, u32::max);
        let versions = members()
            .map(|replica| replica.version.as_str())
            .chain([env!("CARGO_PKG_VERSION")]);
        let target_version = versions.max_by_key(|version| rank(version)).unwrap_or_default();
        let row = |replica: &ReplicaStatus| Replica {
            id: replica.id,
            name: replica.name.clone(),
            role: replica.role.clone(),
            version: replica.version.clone(),
            feature_level: Some(replica.feature_level).filter(|level| *level != 0),
            upgrade: match replica.feature_level {
                level if level == 0 || !replica.reachable => "unknown",
                level if level < target_level || rank(&replica.version) < rank(target_version) => "pending",
                _ => "done",
            },
        };
        let replicas: Vec<Replica> = members().map(row).collect();
        let mut pending: Vec<&Replica> = replicas
            .iter()
            .filter(|replica| replica.upgrade == "pending")
            .collect();
        pending.sort_by_key(|replica| replica.id == status.leader_id);
        let rises = status.feature_level < target_level;
        let (step, replica, next) = match (late(status), pending.first()) {
            (Some(ReplicaStatus { name, .. }), _) => (
                "wait",
                Some(name),
                format!("wait until {name} responds and has caught up; do not stop another replica"),
            ),
            (None, Some(Replica { name, .. })) => {
                let mut next = format!("on {name}: stop palyrad, install the new one, start it");
                if status.voters == majority(status.voters) {
                    next += "\nwith fewer than 3 voters, the cluster is unavailable meanwhile";
                }
                if rises && pending.len() == 1 {
                    next += &format!(
                        "\nthe feature level then rises to {target_level}, after which no rollback is possible"
                    );
                }
                ("upgrade", Some(name), next)
            }
            (None, None) if rises => (
                "wait",
                None,
                format!("the leader is about to raise the level to {target_level}"),
            ),
            (None, None) => (
                "done",
                None,
                "nothing: all replicas run the same release".to_owned(),
            ),
        };
        Upgrade {
            feature_level: status.feature_level,
            target_level,
            target_version: target_version.to_owned(),
            step,
            replica: replica.cloned(),
            next,
            replicas,
        }
    }
}

/// Fetches the status with the replicas' feature levels. If an old replica omits them, queries each replica.
async fn status_with_levels(global: &Global, session: &Session) -> Result<StatusResponse> {
    let has_levels =
        |status: &StatusResponse| status.replicas.iter().any(|replica| replica.feature_level != 0);
    let mut status = session.client.status().await?;
    let Some(stored) = session.stored().ok().filter(|_| !has_levels(&status)) else {
        return Ok(status);
    };
    for replica in status.replicas.iter_mut().filter(|replica| takes_part(replica)) {
        let only = Endpoints::new([&replica.node_addr])?;
        let client = Client::new(&stored.credential, Some(only), ConnectOptions::default())?;
        match global.limited(client).status().await {
            Ok(answer) if has_levels(&answer) => return Ok(answer),
            Ok(_) => replica.feature_level = FIRST_FEATURE_LEVEL,
            Err(_) => {}
        }
    }
    Ok(status)
}

/// Prints the progress of the upgrade.
pub(super) async fn status(global: &Global, session: &Session) -> Result {
    let status = status_with_levels(global, session).await?;
    let (upgrade, out) = (Upgrade::of(&status), global.out());
    let level = upgrade.feature_level;
    let head = [
        ("level", level.to_string()),
        (
            "goal",
            format!(
                "{}, feature level {}",
                upgrade.target_version, upgrade.target_level
            ),
        ),
        ("rollback", format!("to releases that have feature level {level}")),
        ("next", upgrade.next.clone()),
    ];
    if !out.format.is_table() {
        return out.one(&upgrade, Source::from(status.read), &head);
    }
    let cells = |replica: Replica| {
        let level = replica
            .feature_level
            .map(|level| level.to_string())
            .unwrap_or_default();
        vec![
            replica.name,
            replica.role,
            replica.version,
            level,
            replica.upgrade.to_owned(),
        ]
    };
    let rows: Vec<_> = upgrade.replicas.into_iter().map(cells).collect();
    let columns = ["NAME", "ROLE", "VERSION", "LEVEL", "UPGRADE"].map(column);
    out.write(&format!(
        "{}\n{}",
        facts(&head),
        draw(&columns, &rows, out.style, true)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nouns::cluster::quorum::example;

    const NEW: u32 = FEATURE_LEVEL;
    const OLD: u32 = NEW - 1;

    fn next(status: &StatusResponse) -> String {
        let upgrade = Upgrade::of(status);
        format!("{} {}", upgrade.step, upgrade.replica.unwrap_or_default())
    }

    #[test]
    fn upgrade_plan_puts_the_leader_last() {
        assert_eq!(next(&example(&[OLD, OLD, OLD])), "upgrade r2");
        assert_eq!(next(&example(&[OLD, NEW, OLD])), "upgrade r3");
        assert!(Upgrade::of(&example(&[OLD, NEW, NEW])).next.contains("rollback"));
        let mut status = example(&[NEW; 3]);
        assert_eq!(next(&status), "done ");
        status.feature_level = OLD;
        assert_eq!(next(&status), "wait ");
    }

    #[test]
    fn upgrade_plan_waits_for_an_unreachable_or_lagging_replica() {
        let mut status = example(&[OLD, NEW, OLD]);
        status.replicas[1].reachable = false;
        assert_eq!(next(&status), "wait r2");
        status.replicas[1].reachable = true;
        status.replicas[0].applied_index = LAG + 1;
        assert_eq!(next(&status), "wait r2");
    }

    #[test]
    fn upgrade_plan_compares_versions_numerically() {
        let mut status = example(&[NEW; 3]);
        for (replica, version) in status
            .replicas
            .iter_mut()
            .zip(["90.9.0", "90.10.0", "90.10.0-rc.1"])
        {
            replica.version = version.to_owned();
        }
        assert_eq!(next(&status), "upgrade r3");
    }
}

//! `palyra cluster upgrade status`: shows each replica's release and the next step of a rolling upgrade.
//!
//! The target is the newest release among the replicas and this program. The command never suggests stopping a replica
//! while another one is unreachable or lagging, or while any replica could not start again.

use std::time::Duration;

use futures::future::join_all;
use palyra_client::{Client, ConnectOptions, Endpoints};
use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};
use palyra_types::limits::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL};
use serde::Serialize;

use super::quorum::{could_not_restart, majority, takes_part};
use crate::shared::bearer;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::Source;
use crate::shared::output::table::{column, draw, facts};
use crate::shared::session::Session;

/// The lag, in log entries, that is ignored because busy replicas report their status at slightly different times.
const LAG: u64 = 1_000;
/// How long one replica may take to report its status, when each is asked directly.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// The highest feature level of this replica's release.
    feature_level: Option<u32>,
    /// The level at which this replica's configuration holds the cluster.
    pinned_feature_level: Option<u32>,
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

/// A member that is unreachable, draining or lagging, fails its self-check, or has not reported its feature level.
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
            || could_not_restart(replica)
            || replica.feature_level == 0
            || head - replica.applied_index > LAG
    })
}

fn advice_for_late(replica: &ReplicaStatus) -> String {
    let name = &replica.name;
    if could_not_restart(replica) {
        return format!("{name} could not start again; repair it first: palyra cluster status says how");
    }
    format!("wait until {name} responds and has caught up; do not stop another replica")
}

/// The highest feature level of a replica's release; 0 if unknown. A pinned replica announces a lower one.
fn supported_level(replica: &ReplicaStatus) -> u32 {
    replica.feature_level.max(replica.supported_feature_level)
}

/// Whether a pin makes this replica announce a lower feature level than it supports.
fn is_pinning(replica: &ReplicaStatus) -> bool {
    replica.pinned_feature_level != 0 && replica.feature_level < replica.supported_feature_level
}

/// The level to which the cluster rises once replica `id` is removed, if that replica alone holds it back.
pub(super) fn level_without(status: &StatusResponse, id: u64) -> Option<u32> {
    let is_other_member =
        |replica: &&ReplicaStatus| replica.id != id && !matches!(&*replica.status, "allocated" | "removed");
    let others = status.replicas.iter().filter(is_other_member);
    let common = others.map(|replica| replica.feature_level).min()?;
    (common > status.feature_level).then_some(common)
}

/// The names of the replicas whose pin keeps the cluster's feature level from rising, separated by commas.
pub(crate) fn pinning_replicas(status: &StatusResponse) -> Option<String> {
    let names: Vec<&str> = status
        .replicas
        .iter()
        .filter(|replica| is_pinning(replica))
        .map(|replica| replica.name.as_str())
        .collect();
    (!names.is_empty()).then(|| names.join(", "))
}

impl Replica {
    fn of(replica: &ReplicaStatus, target_level: u32, target_version: &str) -> Replica {
        Replica {
            id: replica.id,
            name: replica.name.clone(),
            role: replica.role.clone(),
            version: replica.version.clone(),
            feature_level: Some(supported_level(replica)).filter(|level| *level != 0),
            pinned_feature_level: Some(replica.pinned_feature_level).filter(|level| *level != 0),
            upgrade: match supported_level(replica) {
                level if level == 0 || !replica.reachable => "unknown",
                level if level < target_level || rank(&replica.version) < rank(target_version) => "pending",
                _ => "done",
            },
        }
    }
}

impl Upgrade {
    fn of(status: &StatusResponse) -> Upgrade {
        let members = || {
            status
                .replicas
                .iter()
                .filter(|replica| replica.status != "allocated")
        };
        let target_level = members().map(supported_level).fold(FEATURE_LEVEL, u32::max);
        let versions = members()
            .map(|replica| replica.version.as_str())
            .chain([env!("CARGO_PKG_VERSION")]);
        let target_version = versions.max_by_key(|version| rank(version)).unwrap_or_default();
        let replicas: Vec<Replica> = members()
            .map(|replica| Replica::of(replica, target_level, target_version))
            .collect();
        let mut pending: Vec<&Replica> = replicas
            .iter()
            .filter(|replica| replica.upgrade == "pending")
            .collect();
        pending.sort_by_key(|replica| replica.id == status.leader_id);
        // A pin above the cluster's level lets it rise that far.
        let pins = members().filter(|replica| is_pinning(replica));
        let next_level = pins
            .map(|replica| replica.feature_level)
            .fold(target_level, u32::min);
        let rises = status.feature_level < next_level;
        let (step, replica, next) = match (late(status), pending.first()) {
            (Some(replica), _) => ("wait", Some(&replica.name), advice_for_late(replica)),
            (None, Some(Replica { name, .. })) => {
                let mut next = format!("on {name}: stop palyrad, install the new one, start it");
                if status.voters == majority(status.voters) {
                    next += "\nwith fewer than 3 voters, the cluster is unavailable meanwhile";
                }
                if rises && pending.len() == 1 {
                    next += &format!(
                        "\nthe feature level then rises to {next_level}, after which no rollback is possible\
                         \nto keep the way back, start it with PALYRAD_UPGRADE_PIN_FEATURE_LEVEL={}",
                        status.feature_level
                    );
                }
                ("upgrade", Some(name), next)
            }
            (None, None) if rises => (
                "wait",
                None,
                format!("the leader is about to raise the level to {next_level}"),
            ),
            (None, None) => {
                let mut next = "nothing: all replicas run the same release".to_owned();
                if let Some(names) = pinning_replicas(status) {
                    next += &format!(
                        "\nto reach level {target_level}, remove the pin on {names} and restart palyrad there"
                    );
                }
                ("done", None, next)
            }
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

fn has_levels(status: &StatusResponse) -> bool {
    status.replicas.iter().any(|replica| replica.feature_level != 0)
}

fn has_pins(status: &StatusResponse) -> bool {
    status
        .replicas
        .iter()
        .any(|replica| replica.supported_feature_level != 0)
}

/// Asks one replica for the cluster's status, with the session's certificate or token.
async fn ask_directly(global: &Global, session: &Session, replica: &ReplicaStatus) -> Result<StatusResponse> {
    let (context, cacert) = (global.context.as_deref(), global.cacert.as_deref());
    let client = match session.stored() {
        Ok(stored) => {
            let only = Endpoints::new([&replica.node_addr])?;
            Client::new(&stored.credential, Some(only), ConnectOptions::default())?
        }
        Err(no_certificate) => {
            let with_token = bearer::client(context, Some(&replica.http_addr), cacert)?;
            with_token.ok_or(no_certificate)?.0
        }
    };
    Ok(client.with_timeout(ASK_TIMEOUT).status().await?)
}

/// Fetches the status with the replicas' feature levels and pins. If an older replica omits them, asks every replica.
async fn status_with_levels(global: &Global, session: &Session) -> Result<StatusResponse> {
    let mut status = session.client.status().await?;
    if has_pins(&status) {
        return Ok(status);
    }
    let asked = status.replicas.iter().filter(|replica| takes_part(replica));
    let answers = join_all(asked.map(|replica| ask_directly(global, session, replica))).await;
    let known = || answers.iter().flatten().chain([&status]);
    let best = known()
        .find(|answer| has_pins(answer))
        .or_else(|| known().find(|answer| has_levels(answer)));
    if let Some(best) = best {
        return Ok(best.clone());
    }
    // Only the first release reports no levels.
    let asked = status.replicas.iter_mut().filter(|replica| takes_part(replica));
    for (replica, answer) in asked.zip(answers) {
        if answer.is_ok() {
            replica.feature_level = FIRST_FEATURE_LEVEL;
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
        let level = match (replica.feature_level, replica.pinned_feature_level) {
            (Some(level), Some(pin)) => format!("{level}, pinned at {pin}"),
            (Some(level), None) => level.to_string(),
            (None, _) => String::new(),
        };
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
    fn pinned_replica_counts_as_upgraded_and_keeps_the_way_back() {
        let mut status = example(&[OLD; 3]);
        for (id, expected) in [(2, "upgrade r3"), (3, "upgrade r1"), (1, "done ")] {
            status.replicas[id - 1].supported_feature_level = NEW;
            status.replicas[id - 1].pinned_feature_level = OLD;
            assert_eq!(next(&status), expected);
            assert!(!Upgrade::of(&status).next.contains("no rollback"));
        }
        assert!(Upgrade::of(&status).next.contains("remove the pin on r1, r2, r3"));
    }

    #[test]
    fn pin_above_the_level_does_not_hide_the_rise() {
        let mut status = example(&[OLD - 1, OLD, OLD]);
        for replica in &mut status.replicas[1..] {
            (replica.supported_feature_level, replica.pinned_feature_level) = (NEW, OLD);
        }
        let next = Upgrade::of(&status).next;
        assert!(
            next.contains(&format!("rises to {OLD}, after which no rollback")),
            "{next}"
        );
        assert!(
            next.ends_with(&format!("PIN_FEATURE_LEVEL={}", OLD - 1)),
            "{next}"
        );
    }

    #[test]
    fn removing_the_last_replica_of_the_old_level_raises_it() {
        assert_eq!(level_without(&example(&[OLD, NEW, NEW]), 1), Some(NEW));
        assert_eq!(level_without(&example(&[OLD, OLD, NEW]), 1), None);
        assert_eq!(level_without(&example(&[NEW; 3]), 1), None);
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

//! `palyra device revoke`, `revocation`, `remove` and `purge`.
//!
//! A revocation is shown as enforced only when a replica has reported that. If the wait times out, the command prints
//! what is pending and why, and the user can resume waiting at any replica.

use std::time::Duration;

use clap::Args;
use palyra_client::{Client, Enforced};
use palyra_proto::node::v1::{
    DeviceInfo, GetDeviceRequest, PurgeDeviceRequest, RemoveDeviceRequest, ReplicaEnforcement,
    RevokeDeviceRequest, WatchRevocationResponse,
};
use serde::Serialize;
use tokio::time::Instant;

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::is_zero;
use crate::shared::output::table::facts;
use crate::shared::output::{Source, ask, interactive, note, view};
use crate::shared::values::required_reason;
use crate::shared::wait::REVOKE_WAIT;

/// The `reason` values of a pending replica that is healthy and will soon have enforced the revocation.
const AT_WORK: [&str; 2] = ["it was not heard yet", CLOSING];
const CLOSING: &str = "it is closing connections";
/// How long healthy pending replicas are hidden from the progress output. They normally finish in milliseconds.
const SOON: Duration = Duration::from_secs(1);

/// The options that choose whether to wait until all replicas have enforced a revocation.
#[derive(Debug, Args)]
struct Waiting {
    /// Wait until every replica has enforced the revocation. This is the default
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,
    /// Exit as soon as the revocation is committed, without waiting for the replicas
    #[arg(long)]
    no_wait: bool,
}

/// The options of `palyra device revoke`.
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The device's name, id, or id prefix
    device: String,
    /// The reason, recorded in the journal
    #[arg(long)]
    reason: String,
    #[command(flatten)]
    waiting: Waiting,
}

/// The options of `palyra device revocation`.
#[derive(Debug, Args)]
pub(crate) struct Revocation {
    /// The device's name, id, or id prefix
    device: String,
    #[command(flatten)]
    waiting: Waiting,
}

/// The options of `palyra device remove`.
#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// The device's name, id, or id prefix
    device: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Revoke the device and remove it in one step. Requires --reason
    #[arg(long)]
    revoke: bool,
    #[command(flatten)]
    waiting: Waiting,
}

/// The options of `palyra device purge`.
#[derive(Debug, Args)]
pub(crate) struct Purge {
    /// The removed device's name, id, or id prefix
    device: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Unblock the device even if one of its certificates has not expired yet
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation (typing the device's id)
    #[arg(long)]
    yes: bool,
}

/// Runs `palyra device revoke`.
pub(crate) async fn revoke(global: &Global, client: &Client, revoke: Revoke) -> Result {
    required_reason(&revoke.reason)?;
    let device = find(client, revoke.device).await?;
    let request = RevokeDeviceRequest {
        request_id: global.request_id(),
        device_id: device.id.clone(),
        reason: revoke.reason,
        wait_ms: 1,
    };
    let answer = client.revoke_device(request).await?;
    let end = Revoked {
        did: "revoked",
        device,
        index: answer.index,
        stopped_schedules: answer.stopped_schedules,
        secrets_to_rotate: answer.secrets_to_rotate,
        unused_overrides: answer.unused_overrides,
        source: answer.write.into(),
    };
    end.follow(global, client, &revoke.waiting).await
}

/// Runs `palyra device revocation`.
pub(crate) async fn revocation(global: &Global, client: &Client, ask: Revocation) -> Result {
    let answer = client
        .get_device(GetDeviceRequest {
            device_id: ask.device,
            read: None,
        })
        .await?;
    let end = Revoked {
        did: "revoked",
        device: answer.device.unwrap_or_default(),
        index: 0,
        stopped_schedules: Vec::new(),
        secrets_to_rotate: Vec::new(),
        unused_overrides: Vec::new(),
        source: answer.read.into(),
    };
    end.follow(global, client, &ask.waiting).await
}

/// Runs `palyra device remove`.
pub(crate) async fn remove(global: &Global, client: &Client, remove: Remove) -> Result {
    if remove.revoke {
        required_reason(&remove.reason)?;
    }
    let device = find(client, remove.device).await?;
    let request = RemoveDeviceRequest {
        request_id: global.request_id(),
        device_id: device.id.clone(),
        reason: remove.reason,
        revoke: remove.revoke,
        wait_ms: 1,
    };
    let answer = client.remove_device(request).await?;
    let end = Revoked {
        did: "removed",
        device,
        index: answer.index,
        stopped_schedules: answer.stopped_schedules,
        secrets_to_rotate: answer.secrets_to_rotate,
        unused_overrides: answer.unused_overrides,
        source: answer.write.into(),
    };
    end.follow(global, client, &remove.waiting).await
}

/// Runs `palyra device purge`.
pub(crate) async fn purge(global: &Global, client: &Client, purge: Purge) -> Result {
    let device = find(client, purge.device).await?;
    if !purge.yes {
        confirm(&device)?;
    }
    let request = PurgeDeviceRequest {
        request_id: global.request_id(),
        device_id: device.id.clone(),
        reason: purge.reason,
        force: purge.force,
    };
    let answer = client.purge_device(request).await?;
    let view = Purged { device: &device.id };
    let facts = [
        ("purged", device.id.clone()),
        ("name", device.name),
        (
            "state",
            "a machine with its id or its keys may pair again".to_owned(),
        ),
    ];
    global.out().one(&view, answer.write.into(), &facts)
}

/// Looks up the device, so that later calls can use its id. Its name stops resolving once it is revoked.
async fn find(client: &Client, device: String) -> Result<DeviceInfo> {
    let found = client
        .get_device(GetDeviceRequest {
            device_id: device,
            read: None,
        })
        .await?;
    Ok(found.device.unwrap_or_default())
}

/// Makes the user type the id, because a purge lets a permanently revoked machine pair again.
fn confirm(device: &DeviceInfo) -> Result {
    let next = format!("repeat with --yes: palyra device purge {} --yes", device.id);
    if !interactive() {
        let message = "purging a device needs confirmation, but there is no terminal";
        return Err(Failure::usage(message, next));
    }
    let (id, name) = (&device.id, &device.name);
    let typed = ask(&format!(
        "{id} ({name}) can pair again after this. Type its id to continue: "
    ))?;
    if typed.eq_ignore_ascii_case(id) {
        return Ok(());
    }
    Err(Failure::usage("the id does not match; nothing was purged", next))
}

/// A device that has been revoked or removed.
struct Revoked {
    did: &'static str,
    device: DeviceInfo,
    index: u64,
    stopped_schedules: Vec<String>,
    secrets_to_rotate: Vec<String>,
    unused_overrides: Vec<String>,
    source: Source,
}

impl Revoked {
    /// Prints which replicas have enforced the revocation, until all have or the wait times out.
    async fn follow(self, global: &Global, client: &Client, waiting: &Waiting) -> Result {
        for deployment in &self.unused_overrides {
            note(&format!(
                "warning: the deployment {deployment} has settings for this machine alone. To give them to its \
                 replacement: palyra node replace {} NEW",
                self.device.id
            ));
        }
        let wait = match (waiting.no_wait, waiting.wait) {
            (true, _) => Duration::ZERO,
            (false, _) => global.timeout.unwrap_or(REVOKE_WAIT),
        };
        let mut progress = client.revocation(&self.device.id, wait);
        let begun = Instant::now();
        let mut last = None;
        // `device revocation` (where `index` is 0) prints every step. The other commands print only if there is a
        // delay.
        let mut rendered = (self.index == 0).then(String::new);
        loop {
            match progress.next().await {
                Ok(Some(Enforced::Progress(now))) => {
                    let line = line(&now);
                    let known = rendered
                        .as_deref()
                        .map_or_else(|| !worries(&now, begun.elapsed()), |rendered| rendered == line);
                    if !waiting.no_wait && !known {
                        note(&line);
                        rendered = Some(line);
                    }
                    last = Some(now);
                    if waiting.no_wait {
                        break;
                    }
                }
                Ok(Some(Enforced::Lost { cause })) => note(&format!("{cause}; retrying")),
                Ok(None) => break,
                // The device has no revocation, for example because it is still trusted.
                Err(error) if self.index == 0 => return Err(error.into()),
                Err(error) => {
                    let cause = error.message;
                    note(&format!(
                        "committed, but the progress of its enforcement is unknown: {cause}"
                    ));
                    break;
                }
            }
        }
        self.print(global, last.unwrap_or_default(), waiting.no_wait)
    }

    fn print(self, global: &Global, last: WatchRevocationResponse, no_wait: bool) -> Result {
        let with = |states: &[&str]| -> Vec<u64> {
            let of = last
                .replicas
                .iter()
                .filter(|replica| states.contains(&replica.state.as_str()));
            of.map(|replica| replica.replica_id).collect()
        };
        let (enforced, pending) = (with(&["closed", "lapsed"]), with(&["pending"]));
        let view = RevokedView {
            device: &self.device.id,
            revoked_index: self.index.max(last.index),
            complete: last.complete,
            enforced: &enforced,
            pending: &pending,
            replicas: last.replicas.iter().map(ReplicaView::from).collect(),
            stopped_schedules: &self.stopped_schedules,
            secrets_to_rotate: &self.secrets_to_rotate,
        };
        let stopped = ("stopped schedules", self.stopped_schedules.join(", "));
        let secrets = ("rotate secrets", self.secrets_to_rotate.join(", "));
        let state = if last.complete {
            "every replica now rejects it".to_owned()
        } else {
            format!(
                "committed; to check the progress: palyra device revocation {}",
                self.device.id
            )
        };
        if last.complete && global.out().format.is_table() {
            let (id, name) = (&self.device.id, &self.device.name);
            return global.out().write(&facts(&[
                (self.did, format!("{name} ({id}): {state}")),
                stopped,
                secrets,
            ]));
        }
        let facts = [
            (self.did, self.device.id.clone()),
            ("name", self.device.name.clone()),
            ("state", state),
            ("enforced by", replicas(&enforced)),
            ("pending at", replicas(&pending)),
            stopped,
            secrets,
        ];
        global.out().one(&view, self.source, &facts)?;
        if last.complete || no_wait {
            Ok(())
        } else {
            Err(Failure::Silent(PARTIAL))
        }
    }
}

/// Whether to print the progress: a replica has a problem, or is taking longer than [`SOON`].
fn worries(progress: &WatchRevocationResponse, waited: Duration) -> bool {
    let mut pending = progress
        .replicas
        .iter()
        .filter(|replica| replica.state == "pending");
    pending.any(|replica| waited >= SOON || !AT_WORK.contains(&replica.reason.as_str()))
}

/// Formats a revocation's progress as one line, such as `2/3 replicas enforced; r3 pending: unreachable`.
fn line(progress: &WatchRevocationResponse) -> String {
    let all = progress.replicas.len();
    let pending = progress
        .replicas
        .iter()
        .filter(|replica| replica.state == "pending");
    let pending: Vec<String> = pending.map(to_text).collect();
    let mut line = format!("{}/{all} replicas enforced", all - pending.len());
    for rendered in pending {
        line = format!("{line}; {rendered}");
    }
    line
}

fn to_text(replica: &ReplicaEnforcement) -> String {
    let ReplicaEnforcement {
        replica_id,
        reason,
        lapses_in_ms,
        ..
    } = replica;
    let lapse = match (reason.as_str(), lapses_in_ms.div_ceil(1_000)) {
        // Show no countdown for a replica that responds, because the wait for it has no deadline.
        (CLOSING, _) | (_, 0) => String::new(),
        (_, seconds) => format!("; its authority lapses in {seconds} s"),
    };
    format!("r{replica_id} pending: {reason}{lapse}")
}

fn replicas(ids: &[u64]) -> String {
    ids.iter()
        .map(|id| format!("r{id}"))
        .collect::<Vec<_>>()
        .join(" ")
}

#[derive(Serialize)]
struct RevokedView<'a> {
    device: &'a str,
    /// The log index of the revocation. It differs from `index`, which is the log index of the response.
    revoked_index: u64,
    complete: bool,
    enforced: &'a [u64],
    pending: &'a [u64],
    replicas: Vec<ReplicaView>,
    stopped_schedules: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    secrets_to_rotate: &'a [String],
}

view! {
    #[derive(Serialize)]
    struct ReplicaView from replica: &ReplicaEnforcement {
        replica: u64 = replica.replica_id,
        name: String = replica.name.clone(),
        state: String = replica.state.clone(),
        #[serde(skip_serializing_if = "String::is_empty")]
        reason: String = replica.reason.clone(),
        #[serde(skip_serializing_if = "is_zero")]
        lapses_in_ms: u64,
    }
}

#[derive(Serialize)]
struct Purged<'a> {
    device: &'a str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocation_progress_lists_pending_replicas_with_reasons() {
        let replica = |replica_id, state: &str, reason: &str, lapses_in_ms| ReplicaEnforcement {
            replica_id,
            state: state.to_owned(),
            reason: reason.to_owned(),
            lapses_in_ms,
            ..ReplicaEnforcement::default()
        };
        let progress = |replicas| WatchRevocationResponse {
            replicas,
            ..WatchRevocationResponse::default()
        };
        assert_eq!(
            line(&progress(vec![
                replica(1, "closed", "", 0),
                replica(2, "lapsed", "", 0),
                replica(3, "pending", "unreachable", 3_200),
            ])),
            "2/3 replicas enforced; r3 pending: unreachable; its authority lapses in 4 s"
        );
        assert_eq!(
            line(&progress(vec![replica(
                1,
                "pending",
                "it is closing connections",
                900
            )])),
            "0/1 replicas enforced; r1 pending: it is closing connections"
        );
        assert_eq!(
            line(&progress(vec![replica(1, "closed", "", 0)])),
            "1/1 replicas enforced"
        );
    }

    #[test]
    fn revocation_progress_is_printed_only_for_a_slow_or_unreachable_replica() {
        let progress = |states: &[(&str, &str)]| WatchRevocationResponse {
            replicas: states
                .iter()
                .map(|(state, reason)| ReplicaEnforcement {
                    state: (*state).to_owned(),
                    reason: (*reason).to_owned(),
                    ..ReplicaEnforcement::default()
                })
                .collect(),
            ..WatchRevocationResponse::default()
        };
        let at_work = progress(&[("pending", AT_WORK[0]), ("pending", CLOSING), ("closed", "")]);
        assert!(!worries(&at_work, Duration::ZERO));
        assert!(worries(&at_work, SOON));
        assert!(worries(
            &progress(&[("closed", ""), ("pending", "unreachable")]),
            Duration::ZERO
        ));
        assert!(!worries(&progress(&[("closed", ""), ("lapsed", "")]), SOON));
    }
}

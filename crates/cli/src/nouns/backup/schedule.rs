//! `palyra backup schedule` and `status`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use palyra_backup::offline::Refusal;
use palyra_backup::size_text;
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::backup::v1 as wire;
use palyra_types::Feature;
use serde_json::{Value, json};

use super::file::place_text;
use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::{Moment, millis, parse_limit, span};
use crate::shared::s3::{self, S3Options};

/// The polling interval while waiting for the first backup.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// The feature level that introduced S3 session tokens, `--s3-ca` and `--s3-virtual-host`.
const OPTIONS_LEVEL: u32 = Feature::BackupOptions.level();
/// The error code for a failed test write to the backup destination.
const TARGET_FAILED: &str = "E1402";

/// The warning for an archive that shares its disk with a replica.
pub(crate) const OWN_DISK: &str =
    "the log archive is on the same disk as the leader's data, and would be lost with it";

/// The options of `palyra backup schedule`.
#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// Where to store backups: a directory that exists on every replica's machine, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "TARGET", required_unless_present = "off")]
    to: Option<String>,
    /// The time between backups, from 1m to 366d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_limit)]
    every: Duration,
    /// The number of backups to keep. Use 0 to keep all
    #[arg(long, value_name = "N", default_value_t = 24)]
    keep: u32,
    /// The time between automatic test restores. Use 0s to disable them
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = palyra_host::duration::parse)]
    trial_every: Duration,
    /// Also archive the Raft log, so that a restore loses only seconds, and no confirmed revocation
    #[arg(long, conflicts_with = "off")]
    log: bool,
    /// Also copy the bytes of bundles and files, so that a restored cluster can deploy again
    #[arg(long, conflicts_with = "off")]
    blobs: bool,
    #[command(flatten)]
    s3: S3Options,
    /// A PEM file with an extra certificate to trust: a private CA, or the S3 server's self-signed certificate
    #[arg(long, value_name = "FILE")]
    s3_ca: Option<PathBuf>,
    /// Change the schedule without first testing that the new destination is writable
    #[arg(long)]
    force: bool,
    /// Do not wait for the first backup
    #[arg(long)]
    no_wait: bool,
    /// Stop scheduled backups. Existing backup files are kept
    #[arg(long, conflicts_with = "to")]
    off: bool,
}

impl Schedule {
    /// Builds the request. `variable` looks up an environment variable.
    fn request(
        self,
        request_id: String,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<wire::SetBackupScheduleRequest> {
        let mut schedule = wire::BackupSchedule {
            every_ms: millis(self.every),
            target: self.to.unwrap_or_default(),
            keep: self.keep,
            trial_every_ms: millis(self.trial_every),
            log: self.log,
            blobs: self.blobs,
            s3_ca: s3::read_ca(self.s3_ca.as_deref())?,
            ..Default::default()
        };
        let is_bucket = s3::is_bucket(&schedule.target);
        let store = self.s3.read(is_bucket, variable)?;
        if is_bucket {
            store.check_keys()?;
        }
        (schedule.s3_endpoint, schedule.s3_region) = (store.endpoint, store.region);
        (schedule.s3_access_key, schedule.s3_virtual_host) = (store.access_key, store.virtual_host);
        Ok(wire::SetBackupScheduleRequest {
            request_id,
            schedule: Some(schedule),
            s3_secret_key: store.secret_key,
            s3_session_token: store.session_token,
            force: self.force,
        })
    }
}

async fn replace(client: &Client, request: wire::SetBackupScheduleRequest) -> Result {
    let is_temporary = !request.s3_session_token.is_empty();
    let has_options = request
        .schedule
        .as_ref()
        .is_some_and(|it| it.s3_virtual_host || !it.s3_ca.is_empty());
    // A replica of an earlier release would drop these fields without an error.
    if (is_temporary || has_options) && client.status().await?.feature_level < OPTIONS_LEVEL {
        return Err(Failure::local(
            Class::Unsupported,
            format!("a session token, --s3-ca and --s3-virtual-host need feature level {OPTIONS_LEVEL}"),
            "palyra cluster upgrade status",
        ));
    }
    let new = request.schedule.clone().unwrap_or_default();
    if new.log || new.blobs {
        crate::shared::features::require(client, Feature::Archive, "--log or --blobs").await?;
    }
    let old = client
        .get_backups()
        .await
        .ok()
        .and_then(|known| known.status?.schedule)
        .unwrap_or_default();
    match client.set_backup_schedule(request).await {
        // Exit with the same code as when the first backup fails.
        Err(error) if error.code == TARGET_FAILED => {
            let message = format!("{}; {}", error.message, error.next);
            return Err(super::offline::failure(Refusal {
                code: error.code,
                message,
                exit: PROBLEMS,
            }));
        }
        set => set?,
    };
    if old.log && !new.log {
        note("warning: the log is no longer archived; to go on, repeat the command with --log");
    }
    if old.blobs && !new.blobs {
        note("warning: blobs are no longer copied; to go on, repeat the command with --blobs");
    }
    if is_temporary {
        note("these credentials are temporary: set the schedule again before the session token expires");
    }
    Ok(())
}

pub(super) async fn set(global: &Global, options: Schedule) -> Result {
    let (session, request_id, waits) = (
        global.open()?,
        global.request_id(),
        !options.no_wait && !options.off,
    );
    let client = &session.client;
    if options.off {
        client
            .remove_backup_schedule(wire::RemoveBackupScheduleRequest { request_id })
            .await?;
    } else {
        replace(
            client,
            options.request(request_id, |name| std::env::var(name).ok())?,
        )
        .await?;
    }
    if waits && client.get_backups().await?.hold.is_none() {
        note("the schedule is set; waiting for its first backup");
        while client.get_backups().await?.status.is_some_and(is_under_way) {
            tokio::time::sleep(LOOKUP_TIMEOUT).await;
        }
    }
    show(global, client).await?;
    session.close().await;
    Ok(())
}

/// Whether a new schedule has neither failed nor completed its first backup, segment and copies.
fn is_under_way(status: wire::BackupStatus) -> bool {
    let Some(schedule) = status.schedule else {
        return false;
    };
    let archive = status.archive.unwrap_or_default();
    let is_incomplete = (schedule.log && archive.index == 0) || archive.blobs_copied < archive.blobs;
    status.scheduled_at_ms == 0 || (is_incomplete && status.failure.is_empty() && archive.problem.is_empty())
}

/// The lines about the log archive and the copies of blobs.
fn archive_facts(status: &wire::BackupStatus, now: u64) -> Vec<(&'static str, String)> {
    let (Some(schedule), Some(archive)) = (&status.schedule, &status.archive) else {
        return Vec::new();
    };
    let mut facts = Vec::new();
    if schedule.log && archive.index == 0 {
        facts.push(("log", "not archived yet".to_owned()));
    } else if schedule.log {
        let checked = Moment(archive.checked_at_ms).to_text(now);
        let text = format!(
            "archived up to index {}, {}; store checked {checked}",
            archive.index,
            lag_text(archive)
        );
        facts.push(("log", text));
    }
    if schedule.blobs {
        facts.push((
            "blobs",
            format!(
                "{} of {} copied and read back",
                archive.blobs_copied, archive.blobs
            ),
        ));
    }
    if archive.on_leader_disk {
        facts.push(("note", OWN_DISK.to_owned()));
    }
    facts.push(("problem", archive.problem.clone()));
    facts
}

fn lag_text(archive: &wire::ArchiveStatus) -> String {
    match archive.lag_entries {
        0 => "no lag".to_owned(),
        _ => format!("{} behind", span(archive.lag_ms)),
    }
}

pub(super) async fn status(global: &Global) -> Result {
    let session = global.open()?;
    show(global, &session.client).await?;
    session.close().await;
    Ok(())
}

/// Prints the status. Fails if the last scheduled backup failed, or if the archive has a problem.
async fn show(global: &Global, client: &Client) -> Result {
    let answer = client.get_backups().await?;
    let (status, now) = (answer.status.unwrap_or_default(), wall_ms());
    let mut facts = match &status.newest {
        Some(file) => vec![
            ("newest", place_text(file.index, file.taken_at_ms)),
            ("file", format!("{} ({})", file.location, size_text(file.size))),
        ],
        None => vec![("newest", "none".to_owned())],
    };
    facts.push(("trial restore", trial_text(&status, now)));
    match &status.schedule {
        Some(it) => {
            let keep = if it.keep == 0 {
                "all".to_owned()
            } else {
                it.keep.to_string()
            };
            facts.push((
                "schedule",
                format!("every {} to {}, keeping {keep}", span(it.every_ms), it.target),
            ));
            let next = if status.held {
                "none while the cluster is held: palyra cluster open".to_owned()
            } else {
                Moment(status.next_at_ms).to_text(now)
            };
            facts.push(("next", next));
        }
        None => facts.push(("schedule", "none: palyra backup schedule --help".to_owned())),
    }
    facts.extend(archive_facts(&status, now));
    facts.extend((!status.failure.is_empty()).then(|| ("failed", status.failure.clone())));
    if status.kek_unexported && (status.schedule.is_some() || status.newest.is_some()) {
        let next = "a restore needs the KEK, which is not exported: palyra vault kek export --out kek.key";
        facts.push(("key", next.to_owned()));
    }
    global.out().one(&to_json(&status), answer.read.into(), &facts)?;
    if status.failure.is_empty() && status.archive.is_none_or(|archive| archive.problem.is_empty()) {
        Ok(())
    } else {
        Err(Failure::Silent(PROBLEMS))
    }
}

fn trial_text(status: &wire::BackupStatus, now: u64) -> String {
    match status.tried_at_ms {
        0 => "never".to_owned(),
        at => Moment(at).to_text(now),
    }
}

/// The backup line of `palyra cluster status`.
pub(crate) fn summary(status: &wire::BackupStatus, now: u64) -> String {
    let is_failing = status.schedule.is_some() && !status.failure.is_empty();
    let failing = if is_failing {
        "; the schedule is failing"
    } else {
        ""
    };
    let archive = match &status.archive {
        Some(archive) if !archive.problem.is_empty() => "; the archive is failing".to_owned(),
        Some(archive) if archive.index != 0 => format!("; log archive: {}", lag_text(archive)),
        _ => String::new(),
    };
    match &status.newest {
        Some(file) => format!(
            "{}{failing}; trial restore: {}{archive}",
            Moment(file.taken_at_ms).to_text(now),
            trial_text(status, now)
        ),
        None => "none: palyra backup save FILE".to_owned(),
    }
}

pub(crate) fn to_json(status: &wire::BackupStatus) -> Value {
    let newest = status.newest.as_ref().map(|it| {
        json!({ "index": it.index, "taken_at": Moment(it.taken_at_ms), "location": it.location, "size": it.size })
    });
    let schedule = status.schedule.as_ref().map(|it| {
        json!({
            "every_ms": it.every_ms, "target": it.target, "keep": it.keep, "trial_every_ms": it.trial_every_ms,
            "s3_endpoint": it.s3_endpoint, "s3_region": it.s3_region, "next_at": Moment(status.next_at_ms),
            "s3_access_key": it.s3_access_key, "log": it.log, "blobs": it.blobs,
            "s3_virtual_host": it.s3_virtual_host, "s3_ca": it.s3_ca, "has_session_token": status.has_session_token,
        })
    });
    let archive = status.archive.as_ref().map(|archive| {
        json!({
            "index": archive.index, "lag_entries": archive.lag_entries, "lag_ms": archive.lag_ms,
            "checked_at": Moment(archive.checked_at_ms), "on_leader_disk": archive.on_leader_disk,
            "problem": Some(&archive.problem).filter(|text| !text.is_empty()),
            "blobs": archive.blobs, "blobs_copied": archive.blobs_copied,
        })
    });
    let failure = Some(&status.failure).filter(|text| !text.is_empty());
    json!({
        "newest": newest, "tried_at": Moment(status.tried_at_ms), "schedule": schedule, "failure": failure,
        "failed_step": Some(&status.failed_step).filter(|step| !step.is_empty()),
        "kek_unexported": status.kek_unexported, "archive": archive,
    })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn s3_region_and_session_token_are_read_from_the_environment() {
        let command = Schedule::augment_args(clap::Command::new("schedule"));
        let matches = command.get_matches_from(["schedule", "--to", "s3://b", "--s3-access-key", "key"]);
        let mut options = Schedule::from_arg_matches(&matches).unwrap();
        options.s3.s3_region = None;
        let request = options
            .request(String::new(), |name| Some(name.to_owned()))
            .unwrap();
        assert_eq!(request.s3_session_token, "AWS_SESSION_TOKEN");
        assert_eq!(request.schedule.unwrap().s3_region, "AWS_DEFAULT_REGION");
    }
}

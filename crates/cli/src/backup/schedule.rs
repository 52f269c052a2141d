//! `palyra backup schedule` and `status`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use palyra_backup::size_text;
use palyra_client::{Client, wall_ms};
use palyra_host::text;
use palyra_proto::backup::v1 as wire;
use serde_json::{Value, json};

use super::file::place_text;
use crate::failure::{Failure, PROBLEMS, Result};
use crate::output::note;
use crate::output::time::{Moment, millis, parse_limit, span};
use crate::session::Global;

/// Pause between two looks at the first backup.
const LOOK: Duration = Duration::from_millis(250);

/// The schedule.
#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// A folder that exists on each replica's machine, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "TARGET", required_unless_present = "off")]
    to: Option<String>,
    /// Time between two backups: 1m to 366d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_limit)]
    every: Duration,
    /// How many files stay; 0: all
    #[arg(long, value_name = "N", default_value_t = 24)]
    keep: u32,
    /// Time between two trial restores; 0s: none
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = palyra_host::duration::parse)]
    trial_every: Duration,
    /// URL of the store; without it AWS
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    s3_endpoint: Option<String>,
    /// The bucket's region
    #[arg(long, value_name = "REGION", env = "AWS_REGION", default_value = "us-east-1")]
    s3_region: String,
    /// Id of the access key
    #[arg(long, value_name = "ID", env = "AWS_ACCESS_KEY_ID")]
    s3_access_key: Option<String>,
    /// A file with its secret, or -; without it AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "FILE")]
    s3_secret_file: Option<PathBuf>,
    /// Do not wait for the first backup
    #[arg(long)]
    no_wait: bool,
    /// End scheduled backups; their files stay
    #[arg(long, conflicts_with = "to")]
    off: bool,
}

impl Schedule {
    fn request(self, request_id: String) -> Result<wire::SetBackupScheduleRequest> {
        let mut schedule = wire::BackupSchedule {
            every_ms: millis(self.every),
            target: self.to.unwrap_or_default(),
            keep: self.keep,
            trial_every_ms: millis(self.trial_every),
            ..Default::default()
        };
        let mut s3_secret_key = String::new();
        if schedule.target.trim().to_ascii_lowercase().starts_with("s3://") {
            crate::secret::forbid_core_dumps();
            s3_secret_key = match &self.s3_secret_file {
                Some(path) => text::read_argument(path, text::MAX)
                    .map_err(|error| Failure::file("read", path, &error))?,
                None => std::env::var("AWS_SECRET_ACCESS_KEY").unwrap_or_default(),
            };
            let next = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            let key = self.s3_access_key.filter(|_| !s3_secret_key.is_empty());
            schedule.s3_access_key =
                key.ok_or_else(|| Failure::usage("a bucket needs an access key and its secret", next))?;
            (schedule.s3_endpoint, schedule.s3_region) =
                (self.s3_endpoint.unwrap_or_default(), self.s3_region);
        }
        Ok(wire::SetBackupScheduleRequest {
            request_id,
            schedule: Some(schedule),
            s3_secret_key,
        })
    }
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
        client.set_backup_schedule(options.request(request_id)?).await?;
    }
    if waits {
        note("the schedule is set; waiting for its first backup");
        let is_under_way =
            |status: wire::BackupStatus| status.schedule.is_some() && status.scheduled_at_ms == 0;
        while client.get_backups().await?.status.is_some_and(is_under_way) {
            tokio::time::sleep(LOOK).await;
        }
    }
    show(global, client).await?;
    session.close().await;
    Ok(())
}

pub(super) async fn status(global: &Global) -> Result {
    let session = global.open()?;
    show(global, &session.client).await?;
    session.close().await;
    Ok(())
}

/// Prints the status, and fails when the last run of the schedule has.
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
            facts.push(("next", Moment(status.next_at_ms).told(now)));
        }
        None => facts.push(("schedule", "none: palyra backup schedule --help".to_owned())),
    }
    facts.extend((!status.failure.is_empty()).then(|| ("failed", status.failure.clone())));
    global.out().one(&to_json(&status), answer.read.into(), &facts)?;
    if status.failure.is_empty() {
        Ok(())
    } else {
        Err(Failure::Silent(PROBLEMS))
    }
}

fn trial_text(status: &wire::BackupStatus, now: u64) -> String {
    match status.tried_at_ms {
        0 => "never".to_owned(),
        at => Moment(at).told(now),
    }
}

/// The line of `palyra cluster status`.
pub(crate) fn summary(status: &wire::BackupStatus, now: u64) -> String {
    match &status.newest {
        Some(file) => format!(
            "{}; trial restore: {}",
            Moment(file.taken_at_ms).told(now),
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
        })
    });
    let failure = Some(&status.failure).filter(|text| !text.is_empty());
    json!({ "newest": newest, "tried_at": Moment(status.tried_at_ms), "schedule": schedule, "failure": failure })
}

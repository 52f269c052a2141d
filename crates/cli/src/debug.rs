//! `palyra debug`: log levels of running replicas, and the bundle for a bug report.

mod bundle;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Class, Error};
use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::debug::v1::{InspectReplicasRequest, ReplicaReport, ReplicaReports, SetLogLevelRequest};
use serde::Serialize;

use crate::failure::{Failure, PARTIAL, Result};
use crate::output::table::{Column, column, text};
use crate::output::time::{Moment, millis, parse_limit};
use crate::output::{Record, Source};
use crate::session::Global;

/// The verbs of `palyra debug`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Shows the log level of replicas, or changes it for a while
    #[command(after_help = "Example:\n  palyra debug log-level\n  \
        palyra debug log-level palyra=debug --replica r2 --for 10m\n  palyra debug log-level --reset")]
    LogLevel(LogLevel),
    /// Writes status, findings, metrics and logs into one archive, without secrets
    #[command(after_help = "Example:\n  palyra debug bundle\n  palyra debug bundle incident.tar.gz")]
    Bundle {
        /// A file that does not exist yet; without it palyra-debug-TIME.tar.gz
        file: Option<PathBuf>,
    },
}

/// The options of `palyra debug log-level`.
#[derive(Debug, Args)]
pub(crate) struct LogLevel {
    /// error, warn, info, debug or trace, or a list like info,palyra_replica=debug
    #[arg(value_parser = not_blank)]
    level: Option<String>,
    /// One replica, by name or id; without it all
    #[arg(long, value_parser = not_blank)]
    replica: Option<String>,
    /// When the configured level returns; without it after 1h, at most 7d
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_limit, requires = "level")]
    ttl: Option<Duration>,
    /// Go back to the configured level now
    #[arg(long, conflicts_with_all = ["level", "ttl"])]
    reset: bool,
}

/// An unset variable of a script must not come to mean all replicas, or a reset.
fn not_blank(text: &str) -> std::result::Result<String, &'static str> {
    if text.trim().is_empty() {
        Err("it is empty")
    } else {
        Ok(text.to_owned())
    }
}

#[derive(Serialize)]
struct LevelView {
    replica: String,
    level: String,
    configured: String,
    until: Moment,
    problem: String,
}

impl Record for LevelView {
    const COLUMNS: &'static [Column] = &[
        column("REPLICA"),
        text("LEVEL"),
        column("ENDS"),
        text("CONFIGURED"),
        text("PROBLEM"),
    ];

    fn key(&self) -> String {
        self.replica.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.key(),
            self.level.clone(),
            self.until.told(now_ms),
            self.configured.clone(),
            self.problem.clone(),
        ]
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let done = match verb {
        Verb::LogLevel(options) => log_level(global, &session.client, options).await,
        Verb::Bundle { file } => bundle::write(global, &session.client, file).await,
    };
    session.close().await;
    done
}

async fn log_level(global: &Global, client: &palyra_client::Client, options: LogLevel) -> Result {
    let replica = options.replica.unwrap_or_default();
    let answer = if options.reset || options.level.is_some() {
        let request = SetLogLevelRequest {
            replica,
            level: options.level.unwrap_or_default(),
            ttl_ms: options.ttl.map_or(0, millis),
        };
        client.set_log_level(&request).await?
    } else {
        let request = InspectReplicasRequest {
            replica,
            ..InspectReplicasRequest::default()
        };
        client.inspect_replicas(&request).await?
    };
    let view = |report: ReplicaReport| {
        let log = report
            .vitals
            .and_then(|vitals| vitals.log_level)
            .unwrap_or_default();
        LevelView {
            replica: report.name,
            level: log.level,
            configured: log.configured,
            until: Moment(log.until_ms),
            problem: report.problem,
        }
    };
    let views: Vec<LevelView> = answer.replicas.into_iter().map(view).collect();
    global.out().list(&views, Source::default())?;
    if views.iter().any(|view| !view.problem.is_empty()) {
        return Err(Failure::Silent(PARTIAL));
    }
    Ok(())
}

/// The reports, or for each replica one that says why the call has failed.
pub(crate) fn reports_or_cause(
    answer: std::result::Result<ReplicaReports, Error>,
    status: &StatusResponse,
) -> Vec<ReplicaReport> {
    let problem = match answer {
        Ok(reports) => return reports.replicas,
        Err(error) if error.class == Class::Unsupported => {
            "the replica that was asked runs an older release".to_owned()
        }
        Err(error) => error.message,
    };
    let reports = status.replicas.iter().map(|replica| ReplicaReport {
        id: replica.id,
        name: replica.name.clone(),
        problem: problem.clone(),
        ..ReplicaReport::default()
    });
    reports.collect()
}

/// "52MiB", "1.5GiB".
pub(crate) fn bytes(count: u64) -> String {
    match count >> 20 {
        mebibytes @ ..1024 => format!("{mebibytes}MiB"),
        mebibytes => format!("{:.1}GiB", mebibytes as f64 / 1024.0),
    }
}

/// Microseconds as "0.4ms".
pub(crate) fn micros(us: u64) -> String {
    format!("{:.1}ms", us as f64 / 1e3)
}

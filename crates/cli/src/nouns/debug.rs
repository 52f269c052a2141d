//! `palyra debug`: log levels of running replicas, and the bundle for a bug report.

mod bundle;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_proto::debug::v1::{InspectReplicasRequest, ReplicaReport, SetLogLevelRequest};
use serde::Serialize;

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Record, Source};

/// The subcommands of `palyra debug`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the replicas' log level, or change it temporarily
    #[command(after_help = "Example:\n  palyra debug log-level\n  \
        palyra debug log-level palyra=debug --replica r2 --for 10m\n  palyra debug log-level --reset")]
    LogLevel(LogLevel),
    /// Write the status, doctor findings, metrics and logs to one archive. It contains no secrets
    #[command(after_help = "Example:\n  palyra debug bundle\n  palyra debug bundle incident.tar.gz")]
    Bundle {
        /// The archive to create. It must not exist. Default: palyra-debug-TIME.tar.gz
        file: Option<PathBuf>,
        /// The same as FILE
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        out: Option<PathBuf>,
    },
}

/// The options of `palyra debug log-level`.
#[derive(Debug, Args)]
pub(crate) struct LogLevel {
    /// The new log level: error, warn, info, debug or trace, or a filter such as info,palyra_replica=debug
    #[arg(value_parser = not_blank)]
    level: Option<String>,
    /// The name or id of one replica. Default: all replicas
    #[arg(long, value_parser = not_blank)]
    replica: Option<String>,
    /// How long to use the new level before returning to the configured level, at most 7d. Default: 1h
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_limit, requires = "level")]
    ttl: Option<Duration>,
    /// Return to the configured log level now
    #[arg(long, conflicts_with_all = ["level", "ttl"])]
    reset: bool,
}

/// Rejects a blank value, so that an unset shell variable cannot mean "all replicas" or "reset".
fn not_blank(text: &str) -> std::result::Result<String, &'static str> {
    if text.trim().is_empty() {
        Err("the value is empty")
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
    const COLUMNS: &'static [Field<Self>] = &[
        column("REPLICA").cell(|row, _| row.key()),
        text("LEVEL").cell(|row, _| row.level.clone()),
        column("ENDS").cell(|row, now| row.until.to_text(now)),
        text("CONFIGURED").cell(|row, _| row.configured.clone()),
        text("PROBLEM").cell(|row, _| row.problem.clone()),
    ];

    fn key(&self) -> String {
        self.replica.clone()
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let done = match verb {
        Verb::LogLevel(options) => log_level(global, &session.client, options).await,
        Verb::Bundle { file, out } => bundle::write(global, &session.client, file.or(out)).await,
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

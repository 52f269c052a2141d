//! The options of `palyra schedule create`.

use std::time::Duration;

use clap::Args;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::schedule::v1::CreateScheduleRequest;
use palyra_state::labels::Selector;

use crate::nouns::run::terms::{labels, limits, params, scope};
use crate::shared::failure::{Failure, Result};
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::values::parse_label;

/// The options of `palyra schedule create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The schedule's name
    name: String,
    /// A quoted cron expression (minute, hour, day, month, weekday), or @hourly, @daily or @weekly
    #[arg(
        long,
        value_name = "EXPRESSION",
        required_unless_present = "every",
        conflicts_with = "every"
    )]
    cron: Option<String>,
    /// Run at a fixed interval instead of --cron, from 10s to 366d
    #[arg(long, value_name = "DURATION")]
    every: Option<String>,
    /// The time zone of --cron. Default: UTC
    #[arg(long)]
    zone: Option<String>,
    /// The node on which to start a job
    #[arg(
        long,
        requires = "capability",
        required_unless_present = "tool",
        conflicts_with = "tool"
    )]
    node: Option<String>,
    /// The capability that the job invokes on --node
    #[arg(long, requires = "node", conflicts_with = "tool")]
    capability: Option<String>,
    /// Run this tool on a worker instead of starting a job. The schedule then needs an approval
    #[arg(long)]
    tool: Option<String>,
    /// The program's parameters: JSON, @FILE, or - for standard input. Default: {}
    #[arg(
        long,
        visible_aliases = ["input", "payload"],
        value_name = "JSON",
        allow_hyphen_values = true
    )]
    params: Option<String>,
    /// What to do if the previous occurrence is still running: forbid (skip), replace or queue-one
    #[arg(long, value_name = "POLICY", default_value = "forbid")]
    overlap: String,
    /// How late an occurrence may still start, for example after an outage
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_limit)]
    start_within: Duration,
    /// Pause the schedule after this many consecutive failures. Default: never
    #[arg(long, value_name = "N")]
    pause_after: Option<u32>,
    /// The time limit for each job or run. Default: the same as for a job or run started by hand
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<Duration>,
    /// The paths that each run may access, as for `palyra run start`. Can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "node")]
    scope: Vec<(String, String)>,
    /// A resource limit for each run, as for `palyra run start`. Can be repeated
    #[arg(long = "limit", value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "node")]
    limits: Vec<(String, String)>,
    /// With --tool: run only on a worker that has all of these labels, such as role=web,site=brno. Can be repeated
    #[arg(short, long = "label", visible_alias = "selector", value_name = "KEY=VALUE", value_parser = Selector::parse)]
    labels: Vec<Selector>,
    /// Overwrite an existing schedule with this name
    #[arg(long)]
    replace: bool,
}

impl Create {
    pub(super) fn request(self, request_id: String) -> Result<CreateScheduleRequest> {
        let (input, timeout_ms) = (
            params(self.params.as_deref())?.into(),
            self.deadline.map_or(0, millis),
        );
        let labels = labels(&self.labels)?;
        let mut request = CreateScheduleRequest {
            request_id,
            name: self.name,
            rhythm: self
                .cron
                .or(self.every.map(|span| format!("@every {span}")))
                .unwrap_or_default(),
            zone: super::next::zone_name(self.zone.as_deref())?,
            overlap: self.overlap,
            start_within_ms: millis(self.start_within),
            pause_after: self.pause_after.unwrap_or(0),
            replace: self.replace,
            ..Default::default()
        };
        if let Some(tool) = self.tool {
            let (scope, limits) = (scope(&self.scope)?, limits(&self.limits)?);
            request.run = Some(StartRequest {
                tool,
                params: input,
                scope,
                limits,
                timeout_ms,
                labels,
                ..Default::default()
            });
        } else if labels.is_empty() {
            let (device_id, capability) = self.node.zip(self.capability).unwrap_or_default();
            request.job = Some(InvokeRequest {
                device_id,
                capability,
                payload: input,
                timeout_ms,
                ..Default::default()
            });
        } else {
            return Err(Failure::usage(
                "--label selects the worker of a tool; a job runs on the one node that --node names",
                "omit --label, or use --tool instead of --node",
            ));
        }
        Ok(request)
    }
}

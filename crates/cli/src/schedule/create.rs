//! The options of `palyra schedule create`.

use std::time::Duration;

use clap::Args;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::schedule::v1::CreateScheduleRequest;
use palyra_state::labels::Selector;

use crate::failure::{Failure, Result};
use crate::node::parse_label;
use crate::output::time::{millis, parse_limit};
use crate::run::terms::{labels, limits, params, scope};

/// What runs, and when.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// What the schedule is called
    name: String,
    /// Minute, hour, day, month and weekday, in quotes; or @hourly, @daily, @weekly
    #[arg(
        long,
        value_name = "EXPRESSION",
        required_unless_present = "every",
        conflicts_with = "every"
    )]
    cron: Option<String>,
    /// An interval instead: 10s to 366d
    #[arg(long, value_name = "DURATION")]
    every: Option<String>,
    /// The time zone of --cron; without it UTC
    #[arg(long)]
    zone: Option<String>,
    /// The node of a job
    #[arg(
        long,
        requires = "capability",
        required_unless_present = "tool",
        conflicts_with = "tool"
    )]
    node: Option<String>,
    /// Its capability
    #[arg(long, requires = "node", conflicts_with = "tool")]
    capability: Option<String>,
    /// The tool of a run instead; the schedule then needs an approval
    #[arg(long)]
    tool: Option<String>,
    /// What the program gets: JSON, @FILE, or - for standard input; without it `{}`
    #[arg(
        long,
        visible_aliases = ["input", "payload"],
        value_name = "JSON",
        allow_hyphen_values = true
    )]
    params: Option<String>,
    /// While earlier work is under way: forbid, replace or queue-one
    #[arg(long, value_name = "POLICY", default_value = "forbid")]
    overlap: String,
    /// How late a slot may start, after an outage
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_limit)]
    start_within: Duration,
    /// Pause after so many failures in a row; without it never
    #[arg(long, value_name = "N")]
    pause_after: Option<u32>,
    /// How long each job or run may take; without it as long as one by hand
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<Duration>,
    /// Where a run may write, as for `palyra run start`; several
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "node")]
    scope: Vec<(String, String)>,
    /// What a run may use, as for `palyra run start`; several
    #[arg(long = "limit", value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "node")]
    limits: Vec<(String, String)>,
    /// With --tool: run only on a worker that has all of these labels: role=web,site=brno. Can be repeated
    #[arg(short, long = "label", visible_alias = "selector", value_name = "KEY=VALUE", value_parser = Selector::parse)]
    labels: Vec<Selector>,
    /// Change the schedule of this name, if there is one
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
                "leave out --label, or give --tool in place of --node",
            ));
        }
        Ok(request)
    }
}

//! The options of `palyra schedule create`.

use std::time::Duration;

use clap::{ArgGroup, Args};
use palyra_client::Client;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::schedule::v1::CreateScheduleRequest;
use palyra_proto::task::v1::StartTaskRequest;
use palyra_types::Feature;
use palyra_types::labels::Selector;

use crate::extras::task::start::{Settings, Work};
use crate::nouns::approval::require_binding;
use crate::nouns::rollout::start::selector;
use crate::nouns::run::placement::{self, Placement};
use crate::nouns::run::terms::{labels, limits, params, scope};
use crate::shared::dry_run::DryRun;
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::pace::PaceArgs;
use crate::shared::values::parse_label;

/// The options of `palyra schedule create`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("place").multiple(true).args(["node", "labels", "all", "task"]))]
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
    /// The time zone of --cron and --window. Default: UTC
    #[arg(long)]
    zone: Option<String>,
    /// The node on which to start a job
    #[arg(long, conflicts_with = "tool")]
    node: Option<String>,
    /// Start a rollout on all nodes
    #[arg(long, conflicts_with_all = ["tool", "node", "labels"])]
    all: bool,
    /// Start a task with this prompt, or - to read it from standard input. Takes the options of `palyra task start`
    #[arg(long, visible_alias = "prompt", value_name = "PROMPT", requires = "model")]
    #[arg(conflicts_with_all = ["node", "all", "labels", "params", "set"])]
    task: Option<String>,
    /// The capability to invoke on --node, or on the nodes that -l or --all selects. With --task: NODE:NAME[=SCHEMA],
    /// which can be repeated
    #[arg(long, requires = "place", required_unless_present_any = ["tool", "task"])]
    capability: Vec<String>,
    /// Run this tool on a worker instead of starting a job. The schedule then needs an approval. With --task:
    /// NAME[=SCHEMA], which can be repeated, and each run needs an approval
    #[arg(long)]
    tool: Vec<String>,
    /// The program's parameters: JSON, @FILE, or - for standard input. Default: {}
    #[arg(
        long,
        visible_aliases = ["input", "payload"],
        value_name = "JSON",
        allow_hyphen_values = true
    )]
    params: Option<String>,
    #[command(flatten)]
    values: crate::shared::input::SetArgs,
    /// What to do if the previous occurrence is still running: forbid (skip), replace or queue-one
    #[arg(long, value_name = "POLICY", default_value = "forbid")]
    overlap: String,
    /// How late an occurrence may still start, for example after an outage
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_limit)]
    start_within: Duration,
    /// Pause the schedule after this many consecutive failures. Default: never
    #[arg(long, value_name = "N")]
    pause_after: Option<u32>,
    /// The time limit for each job, run or task. Default: the same as for one started by hand
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<Duration>,
    /// The paths that each run may access, as for `palyra run start`. Can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    scope: Vec<(String, String)>,
    /// A resource limit for each run, as for `palyra run start`. Can be repeated
    #[arg(long = "limit", value_name = "KEY=VALUE", value_parser = parse_label)]
    limits: Vec<(String, String)>,
    /// Start a rollout on the nodes with these labels or facts, such as role=web,site=brno. With --tool: run only on a
    /// worker that has all of these labels. Can be repeated
    #[arg(short, long = "label", visible_alias = "selector", value_name = "KEY=VALUE")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    #[command(flatten)]
    placement: Placement,
    /// Overwrite an existing schedule with this name
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    pub(super) dry_run: DryRun,
    #[command(flatten)]
    pace: PaceArgs,
    #[command(flatten)]
    settings: Settings,
}

impl Create {
    /// Builds the request, unless the cluster is too old to know one of its options.
    pub(super) async fn checked(mut self, global: &Global, client: &Client) -> Result<CreateScheduleRequest> {
        self.check()?;
        crate::shared::teams::require(client, !self.pace.teams.is_empty()).await?;
        let task = match self.task.take() {
            None => None,
            Some(prompt) => {
                features::require(
                    client,
                    Feature::ScheduledRolloutsAndTasks,
                    "a schedule with --task",
                )
                .await?;
                let work = Work {
                    capabilities: &self.capability,
                    tools: &self.tool,
                    scope: &self.scope,
                    limits: &self.limits,
                    placement: &self.placement,
                    deadline: self.deadline,
                };
                Some(
                    std::mem::take(&mut self.settings)
                        .request(client, prompt, work)
                        .await?,
                )
            }
        };
        let request = self.request(global.request_id(), task)?;
        if request.rollout.is_some() {
            require_binding(client, "a schedule with -l or --all").await?;
        } else if request.job.as_ref().is_some_and(|job| job.deliver_within_ms != 0) {
            require_binding(client, "--until").await?;
        }
        if let Some(run) = &request.run {
            placement::check(client, run).await?;
        }
        Ok(request)
    }

    /// Refuses options that have no effect on the kind of work that was chosen.
    fn check(&self) -> Result {
        if self.tool.is_empty() {
            self.placement.forbid()?;
        }
        let (cause, next) = if self.tool.is_empty() && !(self.scope.is_empty() && self.limits.is_empty()) {
            (
                "--scope and --limit apply to the runs of a tool",
                "omit them, or name a tool with --tool",
            )
        } else if self.task.is_some() && self.pace.only_until() != Some(0) {
            return Err(only_for_rollouts("--task"));
        } else if self.task.is_some() {
            return Ok(());
        } else if self.settings != Settings::default() {
            (
                "options such as --model and --memory apply to a task",
                "omit them, or give a prompt with --task",
            )
        } else if self.capability.len() + self.tool.len() > 1 {
            (
                "a schedule without --task has one --capability or one --tool",
                "create one schedule for each",
            )
        } else {
            return Ok(());
        };
        Err(Failure::usage(cause, next))
    }

    fn request(
        mut self,
        request_id: String,
        task: Option<StartTaskRequest>,
    ) -> Result<CreateScheduleRequest> {
        let (input, timeout_ms) = (
            self.values.add_to(params(self.params.as_deref())?)?.into(),
            self.deadline.map_or(0, millis),
        );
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
        let until_ms = self.pace.only_until();
        if task.is_some() {
            request.task = task;
        } else if let Some(tool) = self.tool.pop() {
            if until_ms != Some(0) {
                return Err(only_for_rollouts("--tool"));
            }
            let (scope, limits) = (scope(&self.scope)?, limits(&self.limits)?);
            request.run = Some(StartRequest {
                tool,
                params: input,
                scope,
                limits,
                timeout_ms,
                labels: labels(&self.labels)?,
                ..self.placement.request()
            });
        } else if let Some(device_id) = self.node {
            if !self.labels.is_empty() {
                return Err(Failure::usage(
                    "--label selects the worker of a tool or the nodes of a rollout; --node names one node",
                    "omit --label or --node",
                ));
            }
            request.job = Some(InvokeRequest {
                device_id,
                capability: self.capability.concat(),
                payload: input,
                timeout_ms,
                deliver_within_ms: until_ms.ok_or_else(|| only_for_rollouts("--node"))?,
                ..Default::default()
            });
        } else {
            let mut spec = RolloutSpec {
                capability: self.capability.concat(),
                input,
                selector: selector(&self.labels),
                all: self.all,
                timeout_ms,
                ..Default::default()
            };
            self.pace.fill(&mut spec);
            if !spec.window.is_empty() {
                spec.zone.clone_from(&request.zone);
            }
            request.rollout = Some(spec);
        }
        Ok(request)
    }
}

fn only_for_rollouts(option: &str) -> Failure {
    Failure::usage(
        format!("options such as --waves and --team are for a rollout, and have no effect with {option}"),
        "omit them, or select nodes with -l or --all. --until also works with --node",
    )
}

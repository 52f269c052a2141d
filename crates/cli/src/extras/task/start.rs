//! `palyra task start`, and the options of a task that `palyra schedule create` shares with it.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser as NonEmpty;
use palyra_client::Client;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::task::v1::{MemoryTool, StartTaskRequest, TaskTool};
use palyra_types::Feature;

use crate::extras::model::read_prompt;
use crate::nouns::run::placement::{self, Placement};
use crate::nouns::run::terms::{limits, params, scope};
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::values::parse_label;

/// The options of `palyra task start`.
#[derive(Debug, Args)]
#[command(mut_arg("model", |model| model.required_unless_present("after")))]
pub(crate) struct Start {
    /// The prompt, or - to read it from standard input
    prompt: String,
    /// Continue the conversation of this finished task. Options that you omit keep that task's values
    #[arg(long, visible_alias = "continue", value_name = "ID", value_parser = NonEmpty::new())]
    after: Option<String>,
    #[command(flatten)]
    settings: Settings,
    /// A capability that the model may invoke without approval. SCHEMA is JSON or @FILE. Can be repeated
    #[arg(long = "capability", value_name = "NODE:NAME[=SCHEMA]")]
    capabilities: Vec<String>,
    /// A tool that the model may run. Each run needs an approval. Can be repeated
    #[arg(long = "tool", value_name = "NAME[=SCHEMA]")]
    tools: Vec<String>,
    /// The paths that the task's runs may access, as for `palyra run start`. Can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label, requires = "tools")]
    scope: Vec<(String, String)>,
    /// A resource limit for the task's runs, as for `palyra run start`. Can be repeated
    #[arg(long = "limit", value_name = "KEY=VALUE", value_parser = parse_label, requires = "tools")]
    limits: Vec<(String, String)>,
    #[command(flatten)]
    placement: Placement,
    /// The time limit for the whole task, including waits for approval. At most 7d. Default: 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<Duration>,
    /// Exit as soon as the task is accepted, without printing its progress
    #[arg(long)]
    no_wait: bool,
}

/// The options that only a task has.
#[derive(Debug, Default, PartialEq, Args)]
#[group(id = "task_settings")]
pub(crate) struct Settings {
    /// The language model that works on the task
    #[arg(long)]
    model: Option<String>,
    /// The system message for the model
    #[arg(long, visible_alias = "system", value_name = "TEXT")]
    instructions: Option<String>,
    /// Let the model recall, remember and forget items of memory. SCOPE is project:NAME. Default: your own scope
    #[arg(long, value_name = "SCOPE", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    memory: Option<String>,
    /// Like --memory, but the model can only recall
    #[arg(long, value_name = "SCOPE", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    #[arg(conflicts_with = "memory")]
    memory_read_only: Option<String>,
    /// The project to charge the task's usage to. Needed only if you belong to several projects
    #[arg(long)]
    project: Option<String>,
    /// The maximum number of model calls in the task. Default: 20
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_turns: Option<u32>,
    /// The time limit for each job or run of the task. Default: the same as for a job or run started by hand
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    step_timeout: Option<Duration>,
}

/// The options of a task that a schedule also has for its other kinds of work.
pub(crate) struct Work<'a> {
    pub(crate) capabilities: &'a [String],
    pub(crate) tools: &'a [String],
    pub(crate) scope: &'a [(String, String)],
    pub(crate) limits: &'a [(String, String)],
    pub(crate) placement: &'a Placement,
    pub(crate) deadline: Option<Duration>,
}

/// Splits `NAME[=SCHEMA]` into the name and a tool with that schema.
fn with_schema(typed: &str) -> Result<(&str, TaskTool)> {
    let Some((name, schema)) = typed.split_once('=') else {
        return Ok((typed.trim(), TaskTool::default()));
    };
    let schema = if schema.starts_with('@') {
        String::from_utf8_lossy(&params(Some(schema))?).into_owned()
    } else {
        schema.to_owned()
    };
    Ok((
        name.trim(),
        TaskTool {
            schema,
            ..TaskTool::default()
        },
    ))
}

impl Work<'_> {
    fn tools(&self, timeout_ms: u64) -> Result<Vec<TaskTool>> {
        let mut all = Vec::new();
        if self.tools.is_empty() {
            self.placement.forbid()?;
        }
        for typed in self.capabilities {
            let (name, tool) = with_schema(typed)?;
            let (node, capability) = name.rsplit_once([':', '/']).ok_or_else(|| {
                Failure::usage(
                    format!("--capability {name} does not specify a node"),
                    format!("write it as NODE:{name}"),
                )
            })?;
            let job = InvokeRequest {
                timeout_ms,
                device_id: node.trim().to_owned(),
                capability: capability.trim().to_owned(),
                ..Default::default()
            };
            all.push(TaskTool {
                job: Some(job),
                ..tool
            });
        }
        for typed in self.tools {
            let (name, tool) = with_schema(typed)?;
            let run = StartRequest {
                timeout_ms,
                tool: name.to_owned(),
                scope: scope(self.scope)?,
                limits: limits(self.limits)?,
                ..self.placement.request()
            };
            all.push(TaskTool {
                run: Some(run),
                ..tool
            });
        }
        Ok(all)
    }
}

impl Settings {
    /// Builds the request for a task, after checking that the cluster can honour its options.
    pub(crate) async fn request(
        self,
        client: &Client,
        prompt: String,
        work: Work<'_>,
    ) -> Result<StartTaskRequest> {
        let mut tools = work.tools(self.step_timeout.map_or(0, millis))?;
        for run in tools.iter().filter_map(|tool| tool.run.as_ref()) {
            placement::check(client, run).await?;
        }
        let read_only = self.memory_read_only.is_some();
        if let Some(scope) = self.memory.or(self.memory_read_only) {
            let option = if read_only {
                "--memory-read-only"
            } else {
                "--memory"
            };
            let is_scope = ["project:", "operator:"]
                .iter()
                .any(|kind| prompt.starts_with(kind));
            if scope.is_empty() && is_scope && !prompt.contains(char::is_whitespace) {
                return Err(Failure::usage(
                    format!("{prompt} was read as the prompt, not as the scope of {option}"),
                    format!("write {option}={prompt}, and give a prompt"),
                ));
            }
            features::require(client, Feature::Memory, option).await?;
            tools.push(TaskTool {
                memory: Some(MemoryTool { scope, read_only }),
                ..TaskTool::default()
            });
        }
        Ok(StartTaskRequest {
            tools,
            model: self.model.unwrap_or_default(),
            prompt: read_prompt(prompt)?,
            instructions: self.instructions.unwrap_or_default(),
            project: self.project.unwrap_or_default(),
            max_turns: self.max_turns.unwrap_or(0),
            timeout_ms: work.deadline.map_or(0, millis),
            ..StartTaskRequest::default()
        })
    }
}

/// Describes the memory that a task may use.
pub(crate) fn memory_text(it: &MemoryTool) -> String {
    format!("{}{}", it.scope, if it.read_only { ", read-only" } else { "" })
}

pub(super) async fn run(global: &Global, client: &Client, it: Start) -> Result {
    if it.after.is_some() {
        if it.settings.step_timeout.is_some() && it.capabilities.is_empty() && it.tools.is_empty() {
            return Err(Failure::usage(
                "--step-timeout has no effect on the tools that --after takes over",
                "omit it, or name the tools again with --capability or --tool",
            ));
        }
        features::require(client, Feature::TaskFollowUps, "--after").await?;
    }
    let work = Work {
        capabilities: &it.capabilities,
        tools: &it.tools,
        scope: &it.scope,
        limits: &it.limits,
        placement: &it.placement,
        deadline: it.deadline,
    };
    let request = StartTaskRequest {
        request_id: global.request_id(),
        after: it.after.unwrap_or_default(),
        ..it.settings.request(client, it.prompt, work).await?
    };
    let change = client.start_task(request).await?;
    if it.no_wait {
        return super::show(global, change.task, change.write.into());
    }
    let id = change.task.unwrap_or_default().id;
    note(&format!(
        "the task continues if you exit; to cancel it: palyra task cancel {id}"
    ));
    super::tape::print(global, client, &id, true).await
}

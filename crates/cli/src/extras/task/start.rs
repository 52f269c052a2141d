//! `palyra task start`: builds the request for a new task from its options.

use std::time::Duration;

use clap::Args;
use palyra_client::Client;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::task::v1::{StartTaskRequest, TaskTool};

use crate::extras::model::read_prompt;
use crate::nouns::run::placement::{self, Placement};
use crate::nouns::run::terms::{limits, params, scope};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::values::parse_label;

/// The options of `palyra task start`.
#[derive(Debug, Args)]
pub(crate) struct Start {
    /// The prompt, or - to read it from standard input
    prompt: String,
    /// The language model that works on the task
    #[arg(long)]
    model: String,
    /// The system message for the model
    #[arg(long, visible_alias = "system", value_name = "TEXT")]
    instructions: Option<String>,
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
    /// The project to charge the usage to. Needed only if you belong to several projects
    #[arg(long)]
    project: Option<String>,
    /// The maximum number of model calls
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    max_turns: u32,
    /// The time limit for the whole task, including waits for approval. At most 7d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_limit)]
    deadline: Duration,
    /// The time limit for each job or run. Default: the same as for a job or run started by hand
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    step_timeout: Option<Duration>,
    /// Exit as soon as the task is accepted, without printing its progress
    #[arg(long)]
    no_wait: bool,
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

impl Start {
    fn tools(&self) -> Result<Vec<TaskTool>> {
        let (mut all, timeout_ms) = (Vec::new(), self.step_timeout.map_or(0, millis));
        if self.tools.is_empty() {
            self.placement.forbid()?;
        }
        for typed in &self.capabilities {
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
        for typed in &self.tools {
            let (name, tool) = with_schema(typed)?;
            let run = StartRequest {
                timeout_ms,
                tool: name.to_owned(),
                scope: scope(&self.scope)?,
                limits: limits(&self.limits)?,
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

pub(super) async fn run(global: &Global, client: &Client, it: Start) -> Result {
    let request = StartTaskRequest {
        request_id: global.request_id(),
        tools: it.tools()?,
        model: it.model,
        prompt: read_prompt(it.prompt)?,
        instructions: it.instructions.unwrap_or_default(),
        project: it.project.unwrap_or_default(),
        max_turns: it.max_turns,
        timeout_ms: millis(it.deadline),
        after: String::new(),
    };
    for run in request.tools.iter().filter_map(|tool| tool.run.as_ref()) {
        placement::check(client, run).await?;
    }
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

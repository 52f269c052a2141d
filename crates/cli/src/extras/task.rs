//! `palyra task`: manages tasks, in which a model uses jobs and runs as its tools.

pub(super) mod start;
mod tape;

use std::path::PathBuf;

use clap::Subcommand;
use palyra_client::{Client, wall_ms};
use palyra_proto::task::v1 as wire;
use serde::Serialize;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, or_dash, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, Source, view};
use crate::shared::pages::Limit;

/// The subcommands of `palyra task`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Start a task and print its tape (event history) until it finishes
    #[command(visible_aliases = ["run", "create"])]
    #[command(
        after_help = "Example:\n  palyra task start 'Is a disk full?' --model chat --capability web-1:disk\n  \
        palyra task start 'Which files are the largest?' --after 7H189K"
    )]
    Start(Box<start::Start>),
    /// List the newest tasks
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra task ls --state running"
    )]
    Ls {
        /// Show only tasks in this state: accepted, running, succeeded, failed, cancelled or timed_out
        #[arg(long, visible_alias = "status")]
        state: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show the state and settings of a task
    #[command(visible_aliases = ["describe", "show"], after_help = "Example:\n  palyra task get 7H189K")]
    Get {
        /// The task's id
        id: String,
    },
    /// Print a task's tape (event history). Use -o jsonl to save it for `palyra task verify`
    #[command(
        visible_alias = "logs",
        after_help = "Example:\n  palyra task tape 7H189K --follow"
    )]
    Tape {
        /// The task's id
        id: String,
        /// Keep printing until the task finishes, then exit with the same code as `palyra task start`
        #[arg(short, long)]
        follow: bool,
    },
    /// Verify that a saved tape (a task's event history) is unmodified. Needs no cluster
    #[command(after_help = "Example:\n  palyra task verify tape.jsonl")]
    Verify {
        /// The saved tape file, or - for standard input
        file: PathBuf,
    },
    /// Cancel a task and its current step
    #[command(after_help = "Example:\n  palyra task cancel 7H189K --reason 'wrong machine'")]
    Cancel {
        /// The task's id
        id: String,
        /// The reason, recorded on the task's tape
        #[arg(long)]
        reason: Option<String>,
    },
}

view! {
    #[derive(Serialize)]
    struct TaskView from it: wire::TaskInfo {
        id: String,
        state: String,
        step: String,
        model: String,
        owner: String,
        driver: String,
        created_at: Moment = Moment(it.created_at_ms),
        deadline_at: Moment = Moment(it.deadline_at_ms),
        ended_at: Moment = Moment(it.ended_at_ms),
        entries: u32,
        hash: String,
        title: String,
        after: String,
        schedule: String,
        #[serde(skip_serializing_if = "Option::is_none", flatten)]
        settings: Option<SettingsView> = (it.max_turns > 0).then_some(SettingsView {
            project: it.project,
            max_turns: it.max_turns,
            tools: it.tools,
            memory: it.memory,
        }),
    }
}

/// The settings of a task. They are omitted when tasks are listed.
#[derive(Serialize)]
struct SettingsView {
    project: String,
    max_turns: u32,
    tools: Vec<String>,
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "crate::shared::output::wire::nested"
    )]
    memory: Option<wire::MemoryTool>,
}

impl Record for TaskView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("ID").cell(|row, _| row.id.clone()),
        column("STATE").cell(|row, _| row.state.clone()),
        column("STEP").cell(|row, _| row.step.clone()),
        text("MODEL").cell(|row, _| row.model.clone()),
        column("OWNER").cell(|row, _| row.owner.clone()),
        column("CREATED").cell(|row, now| row.created_at.to_text(now)),
        wide("DRIVER").cell(|row, _| row.driver.clone()),
        wide("SCHEDULE").cell(|row, _| or_dash(Some(&row.schedule).filter(|name| !name.is_empty()))),
        wide("PROMPT").cell(|row, _| row.title.clone()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

fn show(global: &Global, task: Option<wire::TaskInfo>, source: Source) -> Result {
    let it = TaskView::from(task.unwrap_or_default());
    let (end, at) = if it.ended_at.0 == 0 {
        ("deadline", it.deadline_at)
    } else {
        ("ended", it.ended_at)
    };
    let setting = |text: fn(&SettingsView) -> String| it.settings.as_ref().map(text).unwrap_or_default();
    let facts = [
        ("task", it.id.clone()),
        ("prompt", it.title.clone()),
        ("after", it.after.clone()),
        ("schedule", it.schedule.clone()),
        ("state", it.state.clone()),
        ("step", it.step.clone()),
        ("model", format!("{}, as {}", it.model, it.owner)),
        ("project", setting(|it| it.project.clone())),
        ("tools", setting(|it| it.tools.join(", "))),
        (
            "memory",
            setting(|it| it.memory.as_ref().map(start::memory_text).unwrap_or_default()),
        ),
        ("max turns", setting(|it| it.max_turns.to_string())),
        ("driver", it.driver.clone()),
        (end, at.to_text(wall_ms())),
        ("hash", it.hash.clone()),
        ("next", format!("palyra task tape {} --follow", it.id)),
    ];
    global.out().one(&it, source, &facts)
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    if let Verb::Verify { file } = &verb {
        return tape::verify(global, file);
    }
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Verify { .. } => {}
        Verb::Start(options) => start::run(global, client, *options).await?,
        Verb::Ls { state, limit } => list(global, client, state.unwrap_or_default(), limit).await?,
        Verb::Tape { id, follow } => tape::print(global, client, &id, follow).await?,
        Verb::Get { id } => {
            let answer = client.get_task(wire::GetTaskRequest { read: None, id }).await?;
            show(global, answer.task, answer.read.into())?;
        }
        Verb::Cancel { id, reason } => {
            let request = wire::CancelTaskRequest {
                request_id: global.request_id(),
                id,
                reason: reason.unwrap_or_default(),
            };
            let change = client.cancel_task(request).await?;
            show(global, change.task, change.write.into())?;
        }
    }
    session.close().await;
    Ok(())
}

async fn list(global: &Global, client: &Client, state: String, limit: Limit) -> Result {
    let fetch = async |page| {
        let answer = client
            .list_tasks(wire::ListTasksRequest {
                read: None,
                page: Some(page),
                state: state.clone(),
                newest_first: false,
            })
            .await?;
        Ok((
            answer.tasks.into_iter().map(TaskView::from).collect(),
            answer.page,
            answer.read.into(),
        ))
    };
    let (items, source) = limit.newest(fetch).await?;
    global.out().list(&items, source)
}

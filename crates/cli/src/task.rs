//! `palyra task`: a model that works with jobs and runs as its tools.

mod start;
mod tape;

use std::path::PathBuf;

use clap::Subcommand;
use palyra_client::{Client, wall_ms};
use palyra_proto::task::v1 as wire;
use serde::Serialize;

use crate::failure::Result;
use crate::output::table::{Column, column, text, wide};
use crate::output::time::Moment;
use crate::output::{Record, Source};
use crate::pages::Limit;
use crate::session::Global;

/// What can be done with tasks.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Starts a task, and follows its tape to the end
    #[command(visible_aliases = ["run", "create"])]
    #[command(
        after_help = "Example:\n  palyra task start 'Is a disk full?' --model chat --capability web-1:disk"
    )]
    Start(Box<start::Start>),
    /// Lists the newest tasks
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra task ls --state running"
    )]
    Ls {
        /// Only those that are accepted, running, succeeded, failed, cancelled or timed_out
        #[arg(long, visible_alias = "status")]
        state: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Shows a task
    #[command(visible_aliases = ["describe", "show"], after_help = "Example:\n  palyra task get 7H189K")]
    Get {
        /// The task
        id: String,
    },
    /// Prints a task's tape; with -o jsonl, for `verify`
    #[command(
        visible_alias = "logs",
        after_help = "Example:\n  palyra task tape 7H189K --follow"
    )]
    Tape {
        /// The task
        id: String,
        /// Go on to the task's end, and exit as `start` does
        #[arg(short, long)]
        follow: bool,
    },
    /// Checks the hashes of a saved tape, without a cluster
    #[command(after_help = "Example:\n  palyra task verify tape.jsonl")]
    Verify {
        /// The tape, or - for standard input
        file: PathBuf,
    },
    /// Ends a task, and cancels the step under way
    #[command(after_help = "Example:\n  palyra task cancel 7H189K --reason 'wrong machine'")]
    Cancel {
        /// The task
        id: String,
        /// Why; kept on the tape
        #[arg(long)]
        reason: Option<String>,
    },
}

#[derive(Serialize)]
struct TaskView {
    id: String,
    state: String,
    step: String,
    model: String,
    owner: String,
    driver: String,
    created_at: Moment,
    deadline_at: Moment,
    ended_at: Moment,
    entries: u32,
    hash: String,
    #[serde(skip_serializing_if = "Option::is_none", flatten)]
    settings: Option<SettingsView>,
}

/// The settings of a task, which lists leave out.
#[derive(Serialize)]
struct SettingsView {
    project: String,
    max_turns: u32,
    tools: Vec<String>,
}

impl From<wire::TaskInfo> for TaskView {
    fn from(it: wire::TaskInfo) -> TaskView {
        TaskView {
            id: it.id,
            state: it.state,
            step: it.step,
            model: it.model,
            owner: it.owner,
            driver: it.driver,
            created_at: Moment(it.created_at_ms),
            deadline_at: Moment(it.deadline_at_ms),
            ended_at: Moment(it.ended_at_ms),
            entries: it.entries,
            hash: it.hash,
            settings: (it.max_turns > 0).then_some(SettingsView {
                project: it.project,
                max_turns: it.max_turns,
                tools: it.tools,
            }),
        }
    }
}

impl Record for TaskView {
    const COLUMNS: &'static [Column] = &[
        column("ID"),
        column("STATE"),
        column("STEP"),
        text("MODEL"),
        column("OWNER"),
        column("CREATED"),
        wide("DRIVER"),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        [
            &self.id,
            &self.state,
            &self.step,
            &self.model,
            &self.owner,
            &self.created_at.told(now_ms),
            &self.driver,
        ]
        .map(String::clone)
        .into()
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
        ("state", it.state.clone()),
        ("step", it.step.clone()),
        ("model", format!("{}, as {}", it.model, it.owner)),
        ("project", setting(|it| it.project.clone())),
        ("tools", setting(|it| it.tools.join(", "))),
        ("max turns", setting(|it| it.max_turns.to_string())),
        ("driver", it.driver.clone()),
        (end, at.told(wall_ms())),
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

//! Handlers for tasks, in which a model works on a prompt with tools. `agent` chooses a task's next step, `driver`
//! executes it, and `supervisor` starts the drivers.

mod agent;
mod answer;
mod driver;
mod history;
mod memory;
mod request;
mod schema;
mod supervisor;

use std::ops::ControlFlow;
use std::time::Duration;

use palyra_platform as platform;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::task::v1 as wire;
use palyra_state::schedules::Target;
use palyra_state::tasks::{self, Kind, State, Task, Tool};
use palyra_state::{Code, Id, Read, Reject, Reply, cluster, nodes, tables, workers};
use serde_json::Value;

pub(super) use self::request::task_of;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::selector;
use crate::base::viewer::is_viewer;
use crate::control::{Control, Written, bounded_wait};
use crate::domains::work::dispatch::stored_submit;
use crate::domains::work::workers::runs::start_of;

/// The maximum number of characters in a task's title.
const TITLE: usize = 80;
/// The longest wait for a task's next history entry. It is short enough to avoid the timeouts of HTTP proxies.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The minimum delay between two checks of the state, however fast entries are applied.
const PACE: Duration = Duration::from_millis(50);

fn known(view: &dyn Read, id: Id) -> Result<Task, Error> {
    tasks::task(view, id).ok_or_else(|| Reject::new(Code::NoSuchTask, [&id]).into())
}

/// The start of a task's prompt, on one line.
fn title_of(view: &dyn Read, id: Id) -> String {
    let mut first = (0..).map_while(|at| tasks::tape(view, id, at, 1).pop());
    let prompt = first
        .find(|entry| entry.kind() == Kind::Prompt)
        .unwrap_or_default()
        .text;
    let words = prompt.split(|one: char| one.is_whitespace() || one.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty()).take(TITLE)).join(" ");
    match line.chars().nth(TITLE) {
        Some(_) => format!("{line:.*}…", TITLE - 1),
        None => line,
    }
}

/// Up to `limit` tasks that are older than `before`, newest first.
fn newest(view: &dyn Read, before: Option<Id>, limit: usize) -> Vec<Task> {
    let end = tables::TASKS.key(before.unwrap_or(Id::from_bytes([0xff; 16])));
    let mut found = Vec::new();
    view.scan_rev(&tables::TASKS.key(()), &end, &mut |_, value| {
        found.push(tables::TASKS.decode(value));
        match found.len() < limit {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    });
    found
}

fn info_of(view: &dyn Read, caller: &Caller, it: Task) -> wire::TaskInfo {
    let tape_hidden = is_viewer(caller) || tasks::check_reader(view, &caller.actor(), &it).is_err();
    wire::TaskInfo {
        tape_hidden,
        title: match tape_hidden {
            true => String::new(),
            false => title_of(view, it.id),
        },
        after: it.after.map(|id| id.to_string()).unwrap_or_default(),
        id: it.id.to_string(),
        state: it.state().as_str().to_owned(),
        step: if it.is_open() {
            it.step().as_str().to_owned()
        } else {
            String::new()
        },
        model: it.model,
        owner: it.owner,
        driver: cluster::replica(view, it.driver).unwrap_or_default().name,
        created_at_ms: it.created_at,
        deadline_at_ms: it.deadline_at,
        ended_at_ms: it.ended_at,
        entries: it.entries,
        hash: it.head.to_string(),
        schedule: it.occasion.unwrap_or_default().schedule,
        ..wire::TaskInfo::default()
    }
}

/// Builds the wire form of a task, including its project, turn limit and tools.
fn details_of(view: &dyn Read, caller: &Caller, it: Task) -> wire::TaskInfo {
    let spec = tasks::spec(view, it.id);
    wire::TaskInfo {
        tools: spec.functions().map(str::to_owned).collect(),
        memory: spec.memory.map(|memory| wire::MemoryTool {
            scope: memory.scope,
            read_only: memory.read_only,
        }),
        project: spec.project,
        max_turns: spec.max_turns,
        ..info_of(view, caller, it)
    }
}

fn cannot_wait() -> Error {
    Error::invalid(
        "deliver_within_ms",
        "a task's job cannot wait for its node",
        "leave it out",
    )
}

impl Control {
    /// Waits until `look` returns `Some` for this replica's state.
    async fn until<T>(&self, look: impl Fn(&dyn Read) -> Option<T>) -> T {
        loop {
            let index = *self.replica().applied().borrow();
            if let Some(found) = self.replica().look(&look) {
                return found;
            }
            platform::sleep(PACE).await;
            self.replica().wait_applied(index + 1, WAIT_MAX).await;
        }
    }

    /// Creates a task, to be executed by this replica. Fails if the model or a tool is invalid, or a limit is reached.
    pub async fn start_task(
        &self,
        caller: &Caller,
        request: wire::StartTaskRequest,
    ) -> Result<wire::TaskChange, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let asked = task_of(&self.replica().view(), request)?;
        let start = tasks::Start {
            task_id: self.fresh_id(),
            driver: self.replica_id(),
            ..asked
        };
        let written = Box::pin(self.propose_governed(request_id, caller.actor(), start)).await?;
        let Reply::TaskStarted(started) = written.reply else {
            return Err(self.unexpected_reply("tasks.start"));
        };
        self.task_after(caller, started.task_id, written).await
    }

    async fn task_after(&self, caller: &Caller, id: Id, written: Written) -> Result<wire::TaskChange, Error> {
        self.applied(written.receipt).await?;
        let view = self.replica().view();
        Ok(wire::TaskChange {
            task: Some(details_of(&view, caller, known(&view, id)?)),
            write: Some(written.info),
        })
    }

    pub(crate) async fn cancel_task(
        &self,
        caller: &Caller,
        request: wire::CancelTaskRequest,
    ) -> Result<wire::TaskChange, Error> {
        let task_id = selector::task_id(&self.read(None).await?.0, &request.id)?;
        let command = tasks::Cancel {
            task_id,
            reason: request.reason,
        };
        let written = self
            .propose(self.request_id(&request.request_id)?, caller.actor(), command)
            .await?;
        self.task_after(caller, task_id, written).await
    }

    pub(crate) async fn get_task(
        &self,
        caller: &Caller,
        request: wire::GetTaskRequest,
    ) -> Result<wire::GetTaskResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let it = known(&view, selector::task_id(&view, &request.id)?)?;
        Ok(wire::GetTaskResponse {
            task: Some(details_of(&view, caller, it)),
            read: Some(read),
        })
    }

    /// Lists tasks. The state filter is applied after paging, so a short page is not necessarily the last.
    pub async fn list_tasks(
        &self,
        caller: &Caller,
        request: wire::ListTasksRequest,
    ) -> Result<wire::ListTasksResponse, Error> {
        let state = request
            .state
            .trim()
            .to_lowercase()
            .replace(['-', ' '], "_")
            .replace("canceled", "cancelled");
        let states: Vec<_> = (0..)
            .map_while(|number| State::try_from(number).ok())
            .map(State::as_str)
            .collect();
        if !state.is_empty() && !states.contains(&state.as_str()) {
            return Err(Error::invalid(
                "state",
                "it is unknown",
                format!("use one of {}", states.join(", ")),
            ));
        }
        let ((view, read), limit) = (self.read(request.read).await?, page_size(request.page.as_ref()));
        let after = page_start(request.page.as_ref())?;
        let mut found = match request.newest_first {
            true => newest(&view, after, limit + 1),
            false => tables::TASKS.page(&view, (), after, limit + 1),
        };
        let next = next_page(&mut found, limit, |it| it.id.to_string());
        found.retain(|it| state.is_empty() || it.state().as_str() == state);
        Ok(wire::ListTasksResponse {
            tasks: found.into_iter().map(|it| info_of(&view, caller, it)).collect(),
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(read),
        })
    }

    pub(crate) async fn read_tape(
        &self,
        caller: &Caller,
        request: wire::ReadTapeRequest,
    ) -> Result<wire::ReadTapeResponse, Error> {
        let id = selector::task_id(&self.read(request.read).await?.0, &request.id)?;
        let has_news = |state: &dyn Read| {
            tasks::task(state, id)
                .is_none_or(|it| it.entries > request.after || !it.is_open())
                .then_some(())
        };
        let _ = platform::timeout(
            bounded_wait(request.wait_ms, Duration::ZERO, WAIT_MAX),
            self.until(has_news),
        )
        .await;
        let view = self.replica().view();
        let it = known(&view, id)?;
        tasks::check_reader(&view, &caller.actor(), &it)?;
        let entries = tasks::tape(&view, id, request.after, usize::MAX)
            .into_iter()
            .map(|entry| wire::TapeEntry {
                number: entry.number,
                at_ms: entry.at,
                kind: entry.kind().as_str().to_owned(),
                tool: entry.tool,
                work_id: entry.work.map(|id| id.to_string()).unwrap_or_default(),
                text: entry.text,
                hash: entry.hash.to_string(),
            });
        Ok(wire::ReadTapeResponse {
            task: Some(info_of(&view, caller, it)),
            entries: entries.collect(),
            read: Some(self.read_info(view.index())),
        })
    }
}

fn tool_of(view: &dyn Read, given: wire::TaskTool) -> Result<Tool, Error> {
    if !given.schema.is_empty()
        && !serde_json::from_str(&given.schema).is_ok_and(|schema: Value| schema.is_object())
    {
        return Err(Error::invalid(
            "schema",
            "it is not a JSON object",
            "give a JSON Schema of the tool's input",
        ));
    }
    if !given.schema.is_empty() {
        crate::base::json::check("schema", given.schema.as_bytes())?;
    }
    let (name, description, target) = match (given.job, given.run) {
        (Some(job), None) if job.deliver_within_ms != 0 => return Err(cannot_wait()),
        (Some(job), None) => {
            let job = stored_submit(
                view,
                &InvokeRequest {
                    payload: "{}".into(),
                    ..job
                },
            )?;
            let (node, capability) = (selector::device_name(view, job.device_id), &job.capability);
            let offered = nodes::node(view, job.device_id).unwrap_or_default().capabilities;
            let about = offered
                .into_iter()
                .find(|one| one.name == *capability)
                .unwrap_or_default()
                .description;
            (
                format!("{node}_{capability}"),
                format!("Runs {capability} on the machine {node}. {about}"),
                Target::Job(job),
            )
        }
        (None, Some(run)) => {
            if workers::policy(view).is_none_or(|policy| policy.capability(&run.tool).is_none()) {
                return Err(Error::invalid(
                    "tools",
                    "the worker policy lacks one of them",
                    "see what workers offer: palyra worker ls",
                ));
            }
            let description = format!("Runs {} once a person has approved.", run.tool);
            (
                run.tool.clone(),
                description,
                Target::Run(start_of(run, Id::ZERO)?),
            )
        }
        _ => {
            return Err(Error::invalid(
                "tools",
                "each has either a job or a run",
                "give one of them",
            ));
        }
    };
    let (description, schema) = schema::inherit(view, &target, description, given.schema);
    Ok(Tool {
        name: agent::function_name(&name),
        description,
        schema,
        target: Some(target),
    })
}

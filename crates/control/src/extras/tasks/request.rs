//! Turns a request into the command that starts a task. A follow-up takes its empty settings from the earlier task.

use palyra_proto::task::v1 as wire;
use palyra_state::schedules::Target;
use palyra_state::tasks::{self, Kind, Memory, Spec, Start};
use palyra_state::{Code, Read, Reject, limits, workers};

use super::{history, known, tool_of};
use crate::base::error::Error;
use crate::base::selector;

/// The default limit on model calls in one task.
const TURNS: u32 = 20;

/// Builds the command for a request, without the task's id and driver.
pub(crate) fn task_of(view: &dyn Read, request: wire::StartTaskRequest) -> Result<Start, Error> {
    if request.tools.len() > limits::TASK_TOOLS {
        let counts: [&dyn std::fmt::Display; 3] =
            [&"the list of tools", &request.tools.len(), &limits::TASK_TOOLS];
        return Err(Reject::new(Code::TooMany, counts).into());
    }
    let mut start = Start {
        model: request.model.trim().to_owned(),
        spec: Spec {
            project: request.project.trim().to_lowercase(),
            max_turns: request.max_turns,
            ..Spec::default()
        },
        instructions: request.instructions,
        prompt: request.prompt.trim().to_owned(),
        timeout_ms: request.timeout_ms,
        ..Start::default()
    };
    for tool in request.tools {
        match (&tool.memory, &tool.job, &tool.run) {
            (Some(given), None, None) if start.spec.memory.is_none() && tool.schema.is_empty() => {
                start.spec.memory = Some(Memory {
                    scope: given.scope.clone(),
                    read_only: given.read_only,
                });
            }
            (Some(_), ..) => {
                let cause = "a task has one `memory`, with no job, run or schema beside it";
                return Err(Error::invalid(
                    "tools",
                    cause,
                    "give `memory` once, as a tool of its own",
                ));
            }
            (None, ..) => start.spec.tools.push(tool_of(view, tool)?),
        }
    }
    if !request.after.is_empty() {
        inherit(view, request.after.trim(), &mut start)?;
    }
    fill(&mut start.spec.max_turns, TURNS);
    fill(&mut start.timeout_ms, limits::HOUR);
    Ok(start)
}

fn fill<T: Default + PartialEq>(setting: &mut T, otherwise: T) {
    if *setting == T::default() {
        *setting = otherwise;
    }
}

/// Adds the conversation and the settings of the task `after`. Apply checks them with the rights of the new caller.
fn inherit(view: &dyn Read, after: &str, start: &mut Start) -> Result<(), Error> {
    let earlier = known(view, selector::task_id(view, after)?)?;
    if earlier.is_open() {
        return Err(Reject::new(Code::TaskNotFinished, [&earlier.id]).into());
    }
    let (spec, tape) = (
        tasks::spec(view, earlier.id),
        tasks::tape(view, earlier.id, 0, usize::MAX),
    );
    if start.spec.functions().next().is_none() {
        let is_listed =
            |tool: &str| workers::policy(view).is_some_and(|policy| policy.capability(tool).is_some());
        for tool in &spec.tools {
            if matches!(&tool.target, Some(Target::Run(run)) if !is_listed(&run.tool)) {
                let cause = format!("the worker policy no longer lists the task's tool {}", tool.name);
                return Err(Error::invalid(
                    "after",
                    cause,
                    "name the tools with --tool or --capability",
                ));
            }
        }
        start.spec.tools = spec.tools;
        start.spec.memory = spec.memory;
    }
    let instructions = tape.iter().find(|entry| entry.kind() == Kind::Instructions);
    fill(
        &mut start.instructions,
        instructions.cloned().unwrap_or_default().text,
    );
    fill(&mut start.model, earlier.model);
    fill(&mut start.spec.project, spec.project);
    fill(&mut start.spec.max_turns, spec.max_turns);
    fill(&mut start.timeout_ms, earlier.deadline_at - earlier.created_at);
    let history = history::extend(tasks::history(view, earlier.id), earlier.id, &tape);
    start.history = Some(Box::new(history));
    Ok(())
}

//! Schedules that start a task at each occurrence (routines): their settings, and what keeps them from working.

use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::schedule::v1 as wire;
use palyra_proto::task::v1::{MemoryTool, StartTaskRequest, TaskTool};
use palyra_state::schedules::{Schedule, Target};
use palyra_state::tasks::{self, Kind, Start, Tool};
use palyra_state::{Code, Read, approvals};

use crate::base::convert::run as convert;
use crate::base::selector::device_label;

/// The fields that describe a schedule's task.
pub(super) fn info(view: &dyn Read, start: &Start) -> wire::ScheduleInfo {
    let memory = start.spec.memory.iter().map(|memory| TaskTool {
        memory: Some(MemoryTool {
            scope: memory.scope.clone(),
            read_only: memory.read_only,
        }),
        ..TaskTool::default()
    });
    let tools = start.spec.tools.iter().map(|tool| tool_info(view, tool));
    let tools: Vec<_> = tools.chain(memory).collect();
    let runs: Vec<_> = tools
        .iter()
        .filter_map(|tool| Some(&*tool.run.as_ref()?.tool))
        .collect();
    let note = (!runs.is_empty()).then(|| {
        format!(
            "each run of {} needs its own approval, and the task waits for it until its deadline: palyra approval ls",
            runs.join(" or ")
        )
    });
    wire::ScheduleInfo {
        kind: "task".to_owned(),
        target: format!("model {}", start.model),
        timeout_ms: start.timeout_ms,
        notes: Vec::from_iter(note),
        task: Some(StartTaskRequest {
            model: start.model.clone(),
            prompt: start.prompt.clone(),
            instructions: start.instructions.clone(),
            project: start.spec.project.clone(),
            tools,
            max_turns: start.spec.max_turns,
            timeout_ms: start.timeout_ms,
            ..StartTaskRequest::default()
        }),
        ..wire::ScheduleInfo::default()
    }
}

fn tool_info(view: &dyn Read, tool: &Tool) -> TaskTool {
    let mut info = TaskTool {
        schema: tool.schema.clone(),
        ..TaskTool::default()
    };
    match &tool.target {
        Some(Target::Job(job)) => info.job = Some(job_info(view, job)),
        Some(Target::Run(run)) => info.run = Some(run_info(run)),
        None => {}
    }
    info
}

/// The settings of a stored job, without its payload and its time to wait.
pub(super) fn job_info(view: &dyn Read, job: &palyra_state::dispatch::Submit) -> InvokeRequest {
    InvokeRequest {
        device_id: device_label(view, job.device_id),
        capability: job.capability.clone(),
        timeout_ms: job.timeout_ms,
        priority: job.priority().as_str().to_owned(),
        max_attempts: job.max_attempts,
        ..InvokeRequest::default()
    }
}

/// The settings of a stored run, without its parameters.
pub(super) fn run_info(run: &palyra_state::runs::StartRun) -> StartRequest {
    StartRequest {
        tool: run.tool.clone(),
        scope: run.scope.clone().map(convert::scope),
        limits: run.limits.map(convert::limits),
        effect: run.effect().as_str().to_owned(),
        max_attempts: run.max_attempts,
        ttl_ms: run.ttl_ms,
        timeout_ms: run.timeout_ms,
        min_evidence: run.min_evidence().as_str().to_owned(),
        min_isolation: run.min_isolation().as_str().to_owned(),
        prefer_local: run.prefer_local,
        labels: run.labels.clone(),
        ..StartRequest::default()
    }
}

/// Removes the prompt and the instructions of a schedule's task.
pub(super) fn without_texts(mut it: wire::ScheduleInfo) -> wire::ScheduleInfo {
    if let Some(task) = &mut it.task {
        task.prompt.clear();
        task.instructions.clear();
    }
    it
}

/// The cause and the remedy if the next occurrence's task could not use its model or its memory.
pub(super) fn problem(view: &dyn Read, it: &Schedule, now: u64, wall_ms: u64) -> Option<(String, String)> {
    let (reject, model) = (
        it.task_problem(view, now, wall_ms.max(it.next_at))?,
        &it.spec.task.as_ref()?.model,
    );
    let mut offers = palyra_state::models::providers(view)
        .into_iter()
        .flat_map(|provider| provider.models);
    Some(match reject.kind() {
        _ if !offers.any(|offer| offer.name == *model) => (
            format!("no provider offers the model {model}"),
            "palyra provider ls".to_owned(),
        ),
        Code::BudgetSpent => (reject.message(), "palyra budget ls".to_owned()),
        _ => (reject.message(), reject.next()),
    })
}

/// The cause and the remedy if the schedule's current task waits for a person.
pub(super) fn approval(view: &dyn Read, it: &Schedule) -> Option<(String, String)> {
    let task = tasks::task(view, it.current?).filter(|task| task.step() == Kind::Approval)?;
    let grant = approvals::grant_of_run(view, task.work?)?;
    (grant.state() == approvals::GrantState::Pending).then(|| {
        (
            format!("its task {} waits for an approval of {}", task.id, grant.tool),
            format!("palyra approval describe {}", grant.approval_id),
        )
    })
}

//! Converts between the request that creates a schedule and the schedule in the state: [`set_of`] and [`request_of`].

use palyra_calendar::Expression;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::run::v1::StartRequest;
use palyra_proto::schedule::v1::CreateScheduleRequest;
use palyra_state::schedules::{self, Schedule, Set, Spec, Target};
use palyra_state::{Id, Read, limits};

use super::{expression_of, name_of, parse_overlap, rollouts, tasks};
use crate::base::error::Error;
use crate::base::selector;
use crate::domains::work::dispatch::stored_submit;
use crate::domains::work::rollouts::{preview, spec};
use crate::domains::work::workers::runs::start_of;
use crate::extras::tasks::task_of;

/// Builds the command for a request at the cluster wall time `wall_ms`. It may block. See also [`check_nodes`].
pub(crate) fn set_of(view: &dyn Read, request: CreateScheduleRequest, wall_ms: u64) -> Result<Set, Error> {
    let rhythm = expression_of(&request.rhythm, &request.zone)?;
    let mut spec = Spec {
        rhythm: rhythm.text().to_owned(),
        zone: rhythm.zone_name().to_owned(),
        overlap: parse_overlap(&request.overlap)?.into(),
        start_within: if request.start_within_ms == 0 {
            limits::HOUR
        } else {
            request.start_within_ms
        },
        pause_after: request.pause_after,
        ..Spec::default()
    };
    match (request.job, request.run, request.rollout, request.task) {
        (Some(job), None, None, None) => spec.target = Some(Target::Job(stored_submit(view, &job)?)),
        (None, Some(run), None, None) => spec.target = Some(Target::Run(start_of(run, Id::ZERO)?)),
        (None, None, Some(asked), None) => {
            spec.rollout = Some(Box::new(rollouts::template(view, &asked, &rhythm, wall_ms)?));
        }
        (None, None, None, Some(task)) if task.after.is_empty() => {
            spec.task = Some(Box::new(task_of(view, task)?));
        }
        (None, None, None, Some(_)) => {
            let next = "give the task memory, so that it can recall earlier occurrences";
            return Err(Error::invalid(
                "after",
                "a schedule's task cannot continue a task",
                next,
            ));
        }
        _ => {
            let cause = "a schedule has a job, a run, a rollout or a task";
            return Err(Error::invalid("job", cause, "give one of them"));
        }
    }
    let name = name_of(&request.name);
    let replaced = schedules::schedule(view, &name).filter(|_| request.replace);
    let (old_next_at, old_missed) = replaced.and_then(|it| due(&it, wall_ms)).unwrap_or_default();
    Ok(Set {
        name,
        spec,
        replace: request.replace,
        old_next_at,
        old_missed,
        wall_ms,
        next_at: rhythm.next_after(wall_ms).unwrap_or(0),
    })
}

/// Returns a schedule's first due occurrence and how many more are due.
fn due(it: &Schedule, wall_ms: u64) -> Option<(u64, u64)> {
    if !it.paused.is_empty() || it.next_at > wall_ms {
        return None;
    }
    let rhythm = Expression::parse(&it.spec.rhythm, &it.spec.zone).ok()?;
    Some((it.next_at, rhythm.newest(it.next_at, wall_ms).1))
}

/// Refuses a scheduled rollout that today's nodes cannot run, unless it waits for nodes that match later.
pub(crate) fn check_nodes(view: &dyn Read, spec: &Spec) -> Result<(), Error> {
    let start = spec.rollout.as_ref().filter(|start| !start.follows);
    start.map_or(Ok(()), |start| preview::check_nodes(view, start))
}

/// Returns the request that [`set_of`] turns into this schedule. It has names for the nodes that a name identifies.
pub(crate) fn request_of(view: &dyn Read, it: Schedule) -> CreateScheduleRequest {
    let mut request = CreateScheduleRequest {
        name: it.name,
        overlap: it.spec.overlap().as_str().to_owned(),
        rhythm: it.spec.rhythm,
        zone: it.spec.zone,
        start_within_ms: it.spec.start_within,
        pause_after: it.spec.pause_after,
        rollout: it.spec.rollout.as_deref().map(spec::spec_of),
        ..CreateScheduleRequest::default()
    };
    match &it.spec.target {
        Some(Target::Job(job)) => {
            request.job = Some(InvokeRequest {
                device_id: selector::name_or_id(view, job.device_id),
                payload: job.payload.clone(),
                deliver_within_ms: job.deliver_within_ms,
                ..tasks::job_info(view, job)
            });
        }
        Some(Target::Run(run)) => {
            request.run = Some(StartRequest {
                params: run.params.clone(),
                ..tasks::run_info(run)
            });
        }
        None => {}
    }
    if let Some(start) = &it.spec.task {
        request.task = tasks::info(view, start).task;
        let shown = request.task.iter_mut().flat_map(|task| &mut task.tools);
        for (shown, tool) in shown.zip(&start.spec.tools) {
            if let (Some(shown), Some(Target::Job(job))) = (&mut shown.job, &tool.target) {
                shown.device_id = selector::name_or_id(view, job.device_id);
            }
        }
    }
    request
}

//! The rights that the work of a schedule or a task needs, for a credential with a list.

use palyra_types::rights::permissions::{MEMORY, MODELS, RUNS, SCHEDULE};

use super::{Action, Spec, Target, schedule};
use crate::reject::Reject;
use crate::rights::Objects;
use crate::tasks;

pub(crate) fn check_command(objects: Objects<'_>, action: &Action) -> Result<(), Reject> {
    match action {
        Action::Set(set) => {
            check_stored(objects, &set.name)?;
            check_spec(objects, &set.spec)
        }
        Action::Pause(pause) => check_stored(objects, &pause.name),
        Action::Resume(resume) => check_stored(objects, &resume.name),
        Action::Trigger(trigger) => check_stored(objects, &trigger.name),
        Action::Backfill(backfill) => check_stored(objects, &backfill.name),
        Action::Remove(remove) => check_stored(objects, &remove.name),
        Action::Fire(_) => Ok(()),
    }
}

pub(crate) fn check_stored(objects: Objects<'_>, name: &str) -> Result<(), Reject> {
    objects.need(SCHEDULE)?;
    schedule(objects.r, name).map_or(Ok(()), |stored| check_spec(objects, &stored.spec))
}

fn check_spec(objects: Objects<'_>, spec: &Spec) -> Result<(), Reject> {
    if let Some(target) = &spec.target {
        check_target(objects, target)?;
    }
    if let Some(start) = &spec.rollout {
        objects.new_rollout(start)?;
    }
    spec.task
        .as_ref()
        .map_or(Ok(()), |task| check_task(objects, &task.spec))
}

/// A task needs the rights for everything that its model may do.
pub(crate) fn check_task(objects: Objects<'_>, spec: &tasks::Spec) -> Result<(), Reject> {
    objects.need(RUNS)?;
    objects.need(MODELS)?;
    if spec.memory.as_ref().is_some_and(|memory| !memory.read_only) {
        objects.need(MEMORY)?;
    }
    let mut targets = spec.tools.iter().filter_map(|tool| tool.target.as_ref());
    targets.try_for_each(|target| check_target(objects, target))
}

fn check_target(objects: Objects<'_>, target: &Target) -> Result<(), Reject> {
    match target {
        Target::Job(job) => objects.capability(&job.capability),
        Target::Run(run) => objects.tool(&run.tool),
    }
}

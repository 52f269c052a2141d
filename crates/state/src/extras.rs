//! Features built on the core domains: language models, memory, schedules, tasks, notifications, configuration sets
//! and the day of history. The crate root re-exports them.
//!
//! To add one, declare its module here and add its [`Extra`] to [`EXTRAS`]. Its commands go into `machine/commands.rs`
//! and its tables into `machine/tables.rs`, which keep the tags unique. Its limits, error codes, journal actions and
//! invariants stay in its own files.

pub mod config;
pub mod history;
pub mod memory;
pub mod models;
pub mod notify;
pub mod schedules;
pub mod tasks;

use crate::invariants::Findings;
use crate::journal::Class;
use crate::journal::audience::Audience;
use crate::read::Read;
use crate::reject::{Refusal, Reject};
use crate::rights::{Candidate, Kind, Objects};
use crate::teams::Teams;
use crate::txn::Txn;

/// The hooks of every feature that is built on the core domains.
pub(crate) const EXTRAS: &[Extra] = &[
    schedules::hooks::EXTRA,
    models::hooks::EXTRA,
    tasks::hooks::EXTRA,
    memory::hooks::EXTRA,
    notify::hooks::EXTRA,
    config::hooks::EXTRA,
    history::EXTRA,
    crate::identity::replacement::EXTRA,
    crate::health::EXTRA,
    crate::failures::EXTRA,
    crate::inventory::EXTRA,
    crate::ports::EXTRA,
    crate::bundles::hooks::EXTRA,
    crate::deployments::hooks::EXTRA,
    crate::saved_data::hooks::EXTRA,
    crate::blobs::hooks::EXTRA,
    crate::teams::hooks::EXTRA,
    crate::rights::hooks::EXTRA,
];

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    schedules::field_level(command)
        .max(tasks::field_level(command))
        .max(models::field_level(command))
        .max(notify::field_level(command))
        .max(config::field_level(command))
}

/// Stops a record of one of these features whose operator has lost the right to it, and returns its description.
pub(crate) fn stop(txn: &mut Txn<'_>, kind: Kind, id: &str, reason: &str) -> Option<String> {
    (kind == Kind::Receiver).then(|| notify::suspend(txn, id, reason))?
}

/// Checks the objects of a command of one of these features, for a credential with a list of rights.
pub(crate) fn check_objects(objects: Objects<'_>, command: &crate::Command) -> Result<(), Reject> {
    match command {
        crate::Command::Schedules(schedules::Command { action: Some(action) }) => {
            schedules::objects::check_command(objects, action)
        }
        crate::Command::Tasks(command) => match &command.action {
            Some(tasks::Action::Start(start)) => schedules::objects::check_task(objects, &start.spec),
            Some(tasks::Action::Cancel(cancel)) => {
                check_record_objects(objects, Kind::Task, &cancel.task_id.to_string())
            }
            _ => Ok(()),
        },
        // A viewer may delete their own notes, but a list without `memory` only reads.
        crate::Command::Memory(memory::Command {
            action: Some(memory::Action::Forget(_)),
        }) => objects.need(crate::rights::permissions::MEMORY),
        _ => Ok(()),
    }
}

/// Like [`check_objects`], for an open task, schedule or occurrence.
pub(crate) fn check_record_objects(objects: Objects<'_>, kind: Kind, id: &str) -> Result<(), Reject> {
    if kind == Kind::Task {
        let spec = tasks::spec(objects.r, crate::Id::parse(id).unwrap_or_default());
        return schedules::objects::check_task(objects, &spec);
    }
    let name = id.split_once('@').map_or(id, |(name, _)| name);
    schedules::objects::check_stored(objects, name)
}

/// Describes a schedule or a receiver that could be transferred.
pub(crate) fn transfer_candidate(r: &dyn Read, kind: Kind, name: &str) -> Option<Candidate> {
    if kind == Kind::Receiver {
        return notify::receiver(r, name).map(|receiver| Candidate {
            detail: receiver.spec.address,
            set_at: receiver.set_at,
        });
    }
    schedules::schedule(r, name).map(|schedule| Candidate {
        detail: schedule
            .approval_id
            .map(|_| "a new owner needs a new approval".to_owned())
            .unwrap_or_default(),
        set_at: schedule.set_at,
    })
}

/// Makes another operator the owner of a schedule or a receiver.
pub(crate) fn hand_over(txn: &mut Txn<'_>, kind: Kind, name: &str, owner: &str) -> Result<(), Reject> {
    if kind == Kind::Receiver {
        return notify::hand_over(txn, name, owner);
    }
    schedules::hand_over(txn, name, owner)
}

/// Checks a command of a caller with the teams `own`; `None` if it is not for such callers.
pub(crate) fn judge_for_teams(
    r: &dyn Read,
    own: &Teams,
    command: &crate::Command,
) -> Option<Result<(), Reject>> {
    match command {
        crate::Command::Schedules(it) => schedules::teams::judge(r, own, it.action.as_ref()?),
        // Each step passes the gate with its own command.
        crate::Command::Config(_) => crate::cluster::has(r, crate::Feature::NamedRights).then_some(Ok(())),
        _ => None,
    }
}

/// The teams that somebody needs to start a schedule's work.
pub(crate) fn teams_for_schedule(r: &dyn Read, name: &str) -> Option<Teams> {
    schedules::teams::teams_needed(r, schedules::schedule(r, name)?)
}

pub(crate) use schedules::replacement::on_device_replaced;
pub(crate) use schedules::teams::of_teams_on as schedules_of_teams_on;

/// The names of the schedules that start jobs on this one device, each with whether it is paused.
#[must_use]
pub fn scheduled_on(r: &dyn Read, device_id: crate::Id) -> Vec<(String, bool)> {
    let found = schedules::of_device(r, device_id).into_iter();
    found
        .map(|schedule| (schedule.name, !schedule.paused.is_empty()))
        .collect()
}

/// The inputs of the schedules that install a bundle.
pub(crate) fn scheduled_inputs(r: &dyn Read) -> Vec<bytes::Bytes> {
    let input = |it: schedules::Schedule| {
        let (capability, input) = match (it.spec.rollout, it.spec.target) {
            (Some(start), _) => (start.capability, start.input),
            (_, Some(schedules::Target::Job(job))) => (job.capability, job.payload),
            _ => return None,
        };
        palyra_types::names::BUNDLE_CAPABILITIES
            .contains(&capability.as_str())
            .then_some(input)
    };
    schedules::schedules(r, "", usize::MAX)
        .into_iter()
        .filter_map(input)
        .collect()
}

/// Times of the last day at which the cluster was running, and the longest gap between two of them while it runs.
pub(crate) fn signs_of_life(r: &dyn Read) -> (Vec<u64>, u64) {
    let samples = crate::tables::HISTORY.list(r, (), usize::MAX);
    (
        samples.iter().map(|sample| sample.at).collect(),
        2 * history::PERIOD,
    )
}

/// The warnings of these features for the cluster status, each as `CODE: problem; next step`.
pub fn feature_warnings(r: &dyn Read) -> impl Iterator<Item = String> + use<> {
    let (code, problem) = ("E2320", memory::totals(r).problem);
    (!problem.is_empty())
        .then(|| format!("{code}: memory {problem}"))
        .into_iter()
        .chain(notify::warnings(r))
}

/// The data and hooks that a feature registers, so that the core can use the feature without depending on it.
pub(crate) struct Extra {
    /// The error codes that the domain declares with `refusals!`.
    pub(crate) refusals: &'static [Refusal],
    /// Each journal action of the domain, with the readers who may see it.
    pub(crate) audiences: &'static [Audience],
    /// Returns the retention class of the action `noun.verb`, or `None` for a noun of another domain.
    pub(crate) class: fn(&str, &str) -> Option<Class>,
    /// The names of commands that change the state without writing a journal row.
    pub(crate) unjournaled: &'static [&'static str],
    /// Checks the domain's invariants.
    pub(crate) invariants: fn(&dyn Read, &mut Findings),
    /// Stops the domain's open work, with the given reason, after a restore has cancelled all runs and dispatches.
    pub(crate) on_restore: fn(&mut Txn<'_>, &str),
    /// Corrects the log times in the domain's records and indexes, when log time is set back.
    pub(crate) on_time_reset: fn(&mut Txn<'_>, crate::clock::Correction),
    /// Called in the entry in which a rollout finishes, before the rollout is stored.
    pub(crate) on_rollout_end: fn(&mut Txn<'_>, &crate::rollouts::Rollout),
    /// Called in the entry that removes the operator with this name, from feature level 5.
    pub(crate) on_operator_removed: fn(&mut Txn<'_>, &str),
}

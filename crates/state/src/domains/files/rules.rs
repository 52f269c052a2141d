//! Creates, completes and deletes the [`JobFiles`] of jobs, together with their references to blobs.

use super::{File, JobFiles, KEPT_FOR, Outputs, check_inputs, check_names, of_job};
use crate::blobs::{self, Holder};
use crate::dispatch::{self, Complete, Dispatch, Submit};
use crate::ids::{Digest, Id};
use crate::nodes::{self, Node};
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::Reject;
use crate::rollouts::Rollout;
use crate::tables::{JOB_FILES, TARGET_FILES};
use crate::txn::Txn;
use crate::{Command, Feature, check, limits};

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &Command) -> u32 {
    Feature::JobFiles.level_if(match command {
        Command::Dispatch(command) => match &command.action {
            Some(dispatch::Action::Submit(submit)) => !submit.files.is_empty(),
            Some(dispatch::Action::Complete(complete)) => complete.outputs.is_some(),
            _ => false,
        },
        Command::Nodes(nodes::Command {
            action: Some(nodes::Action::Register(register)),
        }) => register.capabilities.iter().any(|it| it.files.is_some()),
        _ => false,
    })
}

/// Gives a job or rollout its references to the inputs that the actor has uploaded.
pub(crate) fn hold_inputs(txn: &mut Txn<'_>, holder: &Holder, inputs: &[File]) -> Result<(), Reject> {
    for file in inputs {
        let size = blobs::hold(txn, txn.actor, holder, file.digest)?.size;
        if size != file.size {
            let cause = format_args!("{} has {size} bytes, not {}", file.name, file.size);
            return Err(check::invalid("a file", &cause));
        }
    }
    Ok(())
}

/// The record for a new job of this capability; `None` if it declares no files.
fn draft(node: &Node, capability: &str) -> Option<JobFiles> {
    let declared = node.capability(capability)?.files.as_ref()?;
    Some(JobFiles {
        device_id: node.device_id,
        capability: capability.to_owned(),
        expected: declared.outputs.clone(),
        ..JobFiles::default()
    })
}

/// Checks and holds the inputs of a single job. Returns whether the job has a [`JobFiles`].
pub(crate) fn open(txn: &mut Txn<'_>, node: &Node, command: &Submit) -> Result<bool, Reject> {
    check_names(command.files.iter().map(|file| file.name.as_str()))?;
    if let Some(capability) = node.capability(&command.capability) {
        check_inputs(capability, &node.device_id, &command.files)?;
    }
    let Some(mut new) = draft(node, &command.capability) else {
        return Ok(false);
    };
    hold_inputs(txn, &Holder::Job(command.dispatch_id), &command.files)?;
    new.owner = Principal::of(txn, txn.actor).unwrap_or_default();
    new.inputs = command.files.clone();
    txn.put(&JOB_FILES, command.dispatch_id, &new);
    Ok(true)
}

/// Replaces the files of a target's earlier try with those of its new job. Returns whether that has a [`JobFiles`].
pub(crate) fn open_target(txn: &mut Txn<'_>, it: &Rollout, node: &Node, job: Id) -> bool {
    forget_target(txn, it.id, node.device_id);
    let Some(mut new) = draft(node, &it.capability) else {
        return false;
    };
    (new.owner, new.rollout_id) = (it.owner.clone(), Some(it.id));
    txn.put(&JOB_FILES, job, &new);
    txn.put(&TARGET_FILES, (it.id, node.device_id), &job);
    true
}

/// Whether the node that executes a job may upload this file for it: it fits a declared output, and the job's attempts
/// have not uploaded more files than are declared.
#[must_use]
pub fn accepts_output(r: &dyn Read, job: Id, digest: Digest, size: u64) -> bool {
    let Some((files, open)) = of_job(r, job).zip(dispatch::dispatch(r, job)) else {
        return false;
    };
    let mut held = blobs::held_by(r, &Holder::Job(job), usize::MAX);
    held.retain(|it| *it != digest && files.inputs.iter().all(|input| input.digest != *it));
    held.len() < files.expected.len() * open.attempt as usize
        && files.expected.iter().any(|spec| size <= spec.max_size)
}

/// Records the outputs of a job that has finished, releases its other uploads, and lets its references expire.
pub(crate) fn on_end(txn: &mut Txn<'_>, job: &Dispatch, report: Option<&Complete>) {
    let Some(mut files) = of_job(txn, job.id) else {
        return;
    };
    let (holder, expected) = (Holder::Job(job.id), std::mem::take(&mut files.expected));
    let sent = report.and_then(|report| report.outputs.as_deref());
    let Outputs { files: sent, error } = sent.cloned().unwrap_or_default();
    files.outputs.error = check::cut(error.replace(char::is_control, " "), limits::REASON_MAX);
    let succeeded = job.state() == dispatch::State::Succeeded;
    for spec in &expected {
        let is_uploaded = |file: &&File| {
            file.size <= spec.max_size
                && blobs::reference(txn, &holder, file.digest).is_some()
                && blobs::blob(txn, file.digest).is_some_and(|blob| blob.size == file.size)
        };
        let named = sent.iter().find(|file| file.name == spec.name);
        // Without a report, the program may have written any of its outputs.
        let is_owed =
            named.is_some() || (succeeded && !spec.optional) || (report.is_none() && job.attempt > 0);
        match named.filter(is_uploaded) {
            Some(file) => files.outputs.files.push(file.clone()),
            None if is_owed && files.outputs.error.is_empty() => {
                files.outputs.error = format!("the node did not deliver {} before the job ended", spec.name);
            }
            None => {}
        }
    }
    files.expires_at = txn.now + KEPT_FOR;
    for digest in blobs::held_by(txn, &holder, usize::MAX) {
        if (files.inputs.iter().chain(&files.outputs.files)).any(|file| file.digest == digest) {
            blobs::set_expiry(txn, &holder, digest, files.expires_at);
        } else {
            blobs::release_one(txn, &holder, digest);
        }
    }
    txn.put(&JOB_FILES, job.id, &files);
}

/// Deletes a job's files with its references.
pub(crate) fn forget(txn: &mut Txn<'_>, job: Id) {
    blobs::release(txn, &Holder::Job(job));
    txn.delete(&JOB_FILES, job);
}

/// Deletes the files of a target's last job, if it has any.
pub(crate) fn forget_target(txn: &mut Txn<'_>, rollout_id: Id, device_id: Id) {
    if let Some(job) = TARGET_FILES.get(txn, (rollout_id, device_id)) {
        forget(txn, job);
        txn.delete(&TARGET_FILES, (rollout_id, device_id));
    }
}

//! Invariant checks for the files of jobs: no record outlives its job, and a finished job holds only its own files.

use super::{Findings, all, keys};
use crate::blobs::{self, Holder};
use crate::ids::Id;
use crate::read::Read;
use crate::tables::{DISPATCHES, JOB_FILES, TARGET_FILES};
use crate::{dispatch, files};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    const RULE: &str = "a job's files are stored exactly while the job or its target refers to them";
    let mut of_rollouts = 0;
    for id in keys(r, &JOB_FILES).iter().filter_map(|key| Id::from_slice(key)) {
        let (it, job) = (
            files::of_job(r, id).unwrap_or_default(),
            dispatch::dispatch(r, id),
        );
        let is_referred_to = match it.rollout_id {
            Some(rollout) => TARGET_FILES.get(r, (rollout, it.device_id)) == Some(id),
            None => job.as_ref().is_some_and(|job| job.has_files),
        };
        of_rollouts += usize::from(it.rollout_id.is_some());
        findings.expect(RULE, is_referred_to, || id.to_string());
        if job.is_none_or(|job| job.state().is_terminal()) {
            let holder = Holder::Job(id);
            let is_listed = |digest| {
                it.inputs
                    .iter()
                    .chain(&it.outputs.files)
                    .any(|file| file.digest == digest)
            };
            let expires =
                |digest| blobs::reference(r, &holder, digest).is_some_and(|held| held.expires_at != 0);
            let held = blobs::held_by(r, &holder, usize::MAX);
            let is_bounded = held
                .into_iter()
                .all(|digest| is_listed(digest) && expires(digest));
            findings.expect(
                "a finished job holds only its files, until they expire",
                is_bounded,
                || id.to_string(),
            );
        }
    }
    findings.equal(RULE, "targets", keys(r, &TARGET_FILES).len(), of_rollouts);
    for job in all(r, &DISPATCHES).iter().filter(|job| job.has_files) {
        findings.expect(RULE, JOB_FILES.has(r, job.id), || job.id.to_string());
    }
}

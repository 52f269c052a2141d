//! The error codes, journal actions, hooks and invariants of saved data.

use super::{all, limits};
use crate::blobs::{self, Holder};
use crate::deployments;
use crate::extras::Extra;
use crate::invariants::Findings;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::read::Read;
use crate::reject::refusals;
use crate::tables::{BLOB_REFERENCES, SAVE_SCHEDULES, SAVED_DATA};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("data.removed", &[]),
        operators("data.restore_cancelled", &[]),
        operators("data.restore_requested", &["digest"]),
        operators("data.restore_suspended", &[]),
        operators("data.restored", &["digest"]),
        operators("data.scheduled", &[]),
        operators("data.unscheduled", &[]),
    ],
    class: |noun, _| (noun == "data").then_some(Class::Audit),
    unjournaled: &[],
    invariants,
    on_restore: super::rules::on_restore,
    on_time_reset: |txn, fix| {
        txn.change_all(&SAVE_SCHEDULES, |schedule| fix.fields([&mut schedule.since]));
        txn.change_all(&SAVED_DATA, |record| {
            fix.fields(record.copies.iter_mut().map(|copy| &mut copy.saved_at));
        });
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    3310 NoSavedCopy NotFound:
        "{0} has no such copy of the data of {1}",
        "list its copies with `palyra data describe {1} {0}`";
    3311 SavingRefused Precondition:
        "the data of {0} cannot be saved, because {1}",
        "see `palyra data ls {0}` and `palyra blob quota`";
    3312 SavedDataGuardsMachine Denied:
        "{0} has saved data, so only an admin may replace it",
        "ask an admin to run the command";
}

fn invariants(r: &dyn Read, findings: &mut Findings) {
    for schedule in SAVE_SCHEDULES.list(r, (), usize::MAX) {
        let has_deployment = deployments::deployment(r, &schedule.deployment).is_some();
        let rule = "no schedule for saving outlives its deployment";
        findings.expect(rule, has_deployment, || schedule.deployment.clone());
    }
    let mut copies = 0;
    for record in all(r) {
        let shown = || format!("{} of {}", record.bundle, record.device_id);
        let holder = Holder::Saved(record.bundle.clone());
        let is_held = record
            .copies
            .iter()
            .all(|copy| blobs::reference(r, &holder, copy.digest).is_some());
        findings.expect("a saved copy keeps its blob", is_held, shown);
        let is_bounded = (1..=limits::KEEP_MAX as usize).contains(&record.copies.len());
        findings.expect("saved copies are bounded", is_bounded, shown);
        let has_copy = record
            .restore
            .is_none_or(|restore| record.copy(restore.digest).is_some());
        findings.expect("an open restore keeps its copy", has_copy, shown);
        let is_present = crate::identity::present_device(r, record.device_id) == record.device_id;
        findings.expect(
            "a replaced machine has handed over its saved data",
            is_present,
            shown,
        );
        copies += record.copies.len();
    }
    let references = BLOB_REFERENCES.list(r, (), usize::MAX).into_iter();
    let held = references.filter(|reference| matches!(reference.holder, Holder::Saved(_)));
    findings.equal(
        "no blob outlives its saved copy",
        "references",
        held.count(),
        copies,
    );
}

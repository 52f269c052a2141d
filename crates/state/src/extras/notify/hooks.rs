//! The error codes, journal actions and hooks that notifications register with the core.

use crate::extras::Extra;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::reject::refusals;

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("receiver.failing", &[]),
        operators("receiver.paused", &[]),
        operators("receiver.recovered", &[]),
        operators("receiver.removed", &[]),
        operators("receiver.resumed", &[]),
        operators("receiver.secret_rotated", &[]),
        operators("receiver.set", &[]),
    ],
    class: |noun, verb| match (noun, verb) {
        ("receiver", "failing" | "recovered") => Some(Class::Routine),
        ("receiver", _) => Some(Class::Audit),
        _ => None,
    },
    // A row for each message would itself be exported, without end. Only the start and end of a failure have one.
    unjournaled: &["notify.enqueue", "notify.acknowledge", "notify.report_failure"],
    invariants: super::invariants::check,
    // Receivers continue after a restore. Their messages get new ids from the cluster's new id.
    on_restore: |_, _| {},
    on_time_reset: |txn, fix| {
        txn.change_all(&crate::tables::RECEIVERS, |it| {
            fix.fields([&mut it.created_at, &mut it.set_at, &mut it.previous_secret_until]);
            fix.fields([&mut it.health.failing_since, &mut it.health.delivered_at]);
            fix.fields(it.last_rows.as_mut().map(|last| &mut last.until));
        });
        txn.change_all(&crate::tables::RECEIVER_OUTBOXES, |it| {
            fix.fields([&mut it.at_ms])
        });
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: super::last_rows::on_operator_removed,
};

refusals! {
    2700 NoSuchReceiver NotFound:
        "there is no receiver {0}",
        "run `palyra notify ls`";
    2701 ReceiverExists Conflict:
        "there is a receiver {0} already",
        "choose another name, or change it with `--replace`";
    2702 ReceiverKindFixed Precondition:
        "receiver {0} has the format {1}, and cannot change between events and an audit export",
        "choose another name, or remove it first: `palyra notify rm {0}`";
}

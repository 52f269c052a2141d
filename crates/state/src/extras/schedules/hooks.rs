//! The error codes, journal actions and hooks that the schedule feature registers with the core.

use crate::extras::Extra;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::reject::refusals;

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("schedule.backfilled", &[]),
        operators("schedule.deferred", &[]),
        operators("schedule.fired", &[]),
        operators("schedule.overdue", &[]),
        operators("schedule.paused", &[]),
        operators("schedule.queued", &[]),
        operators("schedule.removed", &[]),
        operators("schedule.moved", &[]),
        operators("schedule.replanned", &[]),
        operators("schedule.restored", &[]),
        operators("schedule.resumed", &[]),
        operators("schedule.rewound", &[]),
        operators("schedule.set", &[]),
        operators("schedule.skipped", &[]),
        operators("schedule.triggered", &[]),
    ],
    class: |noun, verb| match (noun, verb) {
        ("schedule", "deferred" | "fired" | "overdue" | "queued" | "replanned" | "skipped") => {
            Some(Class::Routine)
        }
        ("schedule", _) => Some(Class::Audit),
        _ => None,
    },
    unjournaled: &[],
    invariants: super::invariants::check,
    // Nothing to do here: a restore calls `schedules::on_restore` directly, before it cancels dispatches.
    on_restore: |_, _| {},
    on_time_reset: super::rules::on_time_reset,
    on_rollout_end: super::rollouts::on_end,
    on_operator_removed: |_, _| {},
};

refusals! {
    1700 NoSuchSchedule NotFound:
        "there is no schedule {0}",
        "run `palyra schedule ls`";
    1701 ScheduleExists Conflict:
        "there is a schedule {0} already",
        "choose another name, or change it with `--replace`";
    1702 ScheduleForeign Denied:
        "schedule {0} acts with the rights of {1}",
        "ask its owner or an admin";
    1703 ScheduleCannotStart Precondition:
        "schedule {0} cannot start this: {1}",
        "see `palyra schedule describe {0}`";
}

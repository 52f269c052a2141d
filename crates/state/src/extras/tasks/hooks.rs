//! The error codes, journal actions and hooks that the task feature registers with the core.

use crate::extras::Extra;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::reject::refusals;

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("task.accepted", &[]),
        operators("task.finished", &[]),
        operators("task.recorded", &[]),
    ],
    class: |noun, _| (noun == "task").then_some(Class::Routine),
    unjournaled: &[],
    invariants: super::invariants::check,
    on_restore: super::rules::on_restore,
    on_time_reset: |txn, fix| {
        txn.change_all(&crate::tables::TASKS, |it| {
            fix.fields([&mut it.created_at, &mut it.deadline_at, &mut it.ended_at]);
        });
        txn.change_keys(&crate::tables::TASKS_ENDED, 0, &|time| fix.time(time));
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    1900 NoSuchTask NotFound:
        "there is no task {0}",
        "run `palyra task ls`";
    1901 TaskEnded Precondition:
        "task {0} is over: {1}",
        "see `palyra task tape {0}`",
        displayed "task {0} has already finished: {1}";
    1902 TooManyTasks Exhausted:
        "{0} tasks are open, which is the limit",
        "wait, or cancel some: `palyra task ls --state running`";
    2330 TaskNotFinished Precondition:
        "task {0} cannot be continued, because it has not finished",
        "wait for it with `palyra task tape {0} --follow`, or stop it with `palyra task cancel {0}`";
    2331 TapePrivate Denied:
        "the tape of task {0} may show items of the memory scope {1}, which you cannot read",
        "ask the task's owner; `palyra task get {0}` shows who that is";
}

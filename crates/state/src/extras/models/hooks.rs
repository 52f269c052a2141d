//! The error codes, journal actions and hooks that the language model feature registers with the core.

use crate::extras::Extra;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::reject::refusals;

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("budget.removed", &[]),
        operators("budget.set", &[]),
        operators("model.called", &[]),
        operators("project.removed", &[]),
        operators("project.set", &[]),
        operators("provider.removed", &[]),
        operators("provider.set", &[]),
    ],
    class: |noun, _| match noun {
        "model" => Some(Class::Routine),
        "budget" | "project" | "provider" => Some(Class::Audit),
        _ => None,
    },
    // A call's journal row is written when the call is settled.
    unjournaled: &["models.reserve", "models.extend"],
    invariants: super::invariants::check,
    on_restore: |_, _| {},
    on_time_reset: super::rules::on_time_reset,
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    1800 NotConfigured NotFound:
        "there is no {0} {1}",
        "run `palyra {0} ls`";
    1801 BudgetSpent Exhausted:
        "budget {0} allows {1}: {2} are used, calls under way hold {3}, and this one needs {4}",
        "wait until it resets at {5@}, or ask an admin ({6}) to raise it: `palyra budget set --help`",
        displayed "budget {0} allows {1}: {2} are used, {3} are reserved by running calls, and this call needs {4}";
    1802 RateLimited Exhausted:
        "budget {0} allows {1}: {2} are used, calls under way hold {3}, and this one needs {4}",
        "try again soon: it resets at {5@}, and an admin ({6}) can raise it",
        displayed "budget {0} allows {1}: {2} are used, {3} are reserved by running calls, and this call needs {4}";
    1803 NotInProject Denied:
        "{0} {1}",
        "choose one of your projects with `--project` or the header OpenAI-Project: `palyra project ls`";
    1804 ProjectHasBudget Precondition:
        "project {0} has the budget {1}",
        "remove the budget first: `palyra budget rm {1}`";
}

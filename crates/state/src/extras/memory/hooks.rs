//! The error codes, journal actions and hooks that memory registers with the core.

use crate::extras::Extra;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::reject::refusals;

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("memory.added", &[]),
        operators("memory.cleared", &[]),
        operators("memory.forgotten", &[]),
        operators("memory.model_set", &[]),
        operators("memory.swept", &[]),
    ],
    class: |noun, verb| match (noun, verb) {
        ("memory", "cleared" | "model_set") => Some(Class::Audit),
        ("memory", _) => Some(Class::Routine),
        _ => None,
    },
    // Vectors are derived data, and their model calls have journal rows. A sweep may only find a scope empty.
    unjournaled: &["memory.store_vectors", "memory.sweep"],
    invariants: super::invariants::check,
    on_restore: |_, _| {},
    on_time_reset: super::store::on_time_reset,
    on_rollout_end: |_, _| {},
    on_operator_removed: super::store::on_operator_removed,
};

refusals! {
    2300 NoSuchMemory NotFound:
        "there is no memory item {0}",
        "run `palyra memory ls`";
    2301 BadMemoryScope Invalid:
        "{0} is not a memory scope: {1}",
        "write operator:NAME or project:NAME; `palyra project ls` lists the projects";
    2302 MemoryDenied Denied:
        "{0} cannot use the memory of {1}: {2}",
        "check your role with `palyra whoami`, and the projects' members with `palyra project ls`";
    2303 MemoryFull Exhausted:
        "the memory items of {0} count as {1} bytes, and this one would exceed the share of {2} bytes",
        "delete items with `palyra memory rm ID`, or ask an admin for `palyra limit set {0} --share 100`";
    2304 MemoryTooLong Invalid:
        "the text has {0} bytes, and a memory item holds at most {1}",
        "split the text, and store each part with `palyra memory add`";
    2305 ProjectHasMemory Precondition:
        "project {0} has memory items: {1}",
        "delete them first: `palyra memory rm --all --project {0}`";
}

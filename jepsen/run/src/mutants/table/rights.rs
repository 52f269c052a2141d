//! The mutants of rights. Their checks are end-to-end tests.

use super::{Level, Mutant, Named, sim};

const fn right(named: Named, breaks: &'static str, checks: &'static [&'static str]) -> Mutant {
    Mutant {
        level: Level::E2e,
        ..sim(named, breaks, ("rights", "none"), checks)
    }
}

pub(super) const RIGHTS: &[Mutant] = &[
    right(
        ("G1", "rights-list-unread"),
        "Reads ignore a credential's list of rights",
        &["rights::calls.every_call_agrees_with_can_i_for_lists"],
    ),
    right(
        ("G2", "rights-objects-ignored"),
        "A right on one bundle, capability or port applies to all",
        &["rights::lists.right_on_one_object_does_not_reach_another"],
    ),
    right(
        ("G3", "rights-work-only-ignored"),
        "A credential that is limited to work can enrol machines, and can-i agrees",
        &["rights::calls.released_credentials_keep_what_they_may_do"],
    ),
];

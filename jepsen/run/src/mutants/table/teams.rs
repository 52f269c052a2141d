//! The mutants of teams. Their check is an end-to-end test.

use super::{Level, Mutant, Named, sim};

const fn team(named: Named, breaks: &'static str) -> Mutant {
    let checks = &["teams::isolation.team_neither_sees_nor_changes_anything_of_another"];
    Mutant {
        level: Level::E2e,
        ..sim(named, breaks, ("teams", "none"), checks)
    }
}

pub(super) const TEAMS: &[Mutant] = &[
    team(("T1", "teams-gate-open"), "Only reads are limited to teams"),
    team(("T2", "teams-jobs-shown"), "Every team sees all jobs"),
];

//! The mutants of the log archive, spares and replaced machines. They need workloads that `mix` does not include.

use super::{Mutant, Named, sim};

const fn archive(named: Named, breaks: &'static str) -> Mutant {
    Mutant {
        options: &["--workload", "archive"],
        ..sim(named, breaks, ("archive", "none"), &["archive.endings-kept"])
    }
}

const fn replacement(named: Named, breaks: &'static str, checks: &'static [&'static str]) -> Mutant {
    Mutant {
        options: &["--workload", "replacement"],
        ..sim(named, breaks, ("replacement", "none"), checks)
    }
}

pub(super) const DISASTERS: &[Mutant] = &[
    archive(
        ("A1", "archive-wait-skipped"),
        "A revocation is confirmed before it is archived",
    ),
    archive(
        ("A2", "segment-dropped"),
        "A segment that the store has refused counts as written",
    ),
    Mutant {
        options: &["--workload", "spare"],
        ..sim(
            ("A3", "demote-first"),
            "A dead voter loses its vote before the spare has one",
            ("spare", "kill"),
            &["spare.voters-kept"],
        )
    },
    replacement(
        ("A4", "upload-before-restore"),
        "A replacement may save its empty data before it has restored",
        &["replacement.data-kept"],
    ),
    replacement(
        ("A5", "copies-left-behind"),
        "A replacement does not get the saved data",
        &[
            "replacement.atomic",
            "replacement.data-kept",
            "replica.invariants",
        ],
    ),
];

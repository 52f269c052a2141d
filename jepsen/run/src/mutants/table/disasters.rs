//! The mutants of the log archive and of spares. They need simulator workloads that `mix` does not include.

use super::{Mutant, Named, sim};

const fn archive(named: Named, breaks: &'static str) -> Mutant {
    Mutant {
        options: &["--workload", "archive"],
        ..sim(named, breaks, ("archive", "none"), &["archive.endings-kept"])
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
];

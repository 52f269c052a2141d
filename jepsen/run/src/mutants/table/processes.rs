//! The mutants of the core that only real processes expose.

use super::{Mutant, real};

pub(super) const REAL: &[Mutant] = &[
    real(
        ("R1", "local-reads"),
        "Whoever believes that it leads answers reads alone",
        ("registry", "partition:peers-only"),
        &["registry.linearizable"],
    ),
    real(
        ("R2", "revoked-let-in"),
        "Whoever is revoked is let in",
        ("revocation", "kill"),
        &["revocation.answer-true", "revocation.bounded"],
    ),
    real(
        ("R3", "stale-serves-on"),
        "What a replica knew once is good for ever",
        ("revocation", "isolate-until-snapshot"),
        &["revocation.fail-closed", "revocation.bounded"],
    ),
    real(
        ("R4", "fence-ignored"),
        "Whoever held a run once may still speak for it",
        ("lease", "pause"),
        &["lease.fenced-control", "lease.one-result"],
    ),
    real(
        ("R5", "resume-off-by-one"),
        "A follower of the journal goes on too late after it moved",
        ("watch", "reset"),
        &["watch.gapless", "watch.bookmarks"],
    ),
    real(
        ("R6", "given-again"),
        "What a node was given is given again when it comes back",
        ("dispatch", "reset"),
        &["dispatch.delivered-once"],
    ),
];

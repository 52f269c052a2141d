//! The mutants of deployments. They need the simulator's `deployment` workload, which `mix` does not include.

use super::{Mutant, Named, sim};

const fn deployment(named: Named, breaks: &'static str, checks: &'static [&'static str]) -> Mutant {
    Mutant {
        options: &["--workload", "deployment"],
        ..sim(named, breaks, ("deployment", "none"), checks)
    }
}

pub(super) const DEPLOYMENTS: &[Mutant] = &[
    deployment(
        ("D1", "deployment-drift-ignored"),
        "A job's success counts, whatever the machine reports later",
        &["deployment.converges"],
    ),
    deployment(
        ("D2", "deployment-retries-unbounded"),
        "A machine is tried without end",
        &["deployment.bounded-tries"],
    ),
    deployment(
        ("D3", "deployment-secret-kept"),
        "A machine keeps a secret that it no longer matches",
        &["deployment.secret-held"],
    ),
    deployment(
        ("D4", "deployment-restore-continues"),
        "A deployment goes on after a restore",
        &["deployment.restore-pauses"],
    ),
    deployment(
        ("D5", "life-way-back-unchecked"),
        "A machine says that the old version runs again, without checking it",
        &["deployment.report-true"],
    ),
    deployment(
        ("D6", "life-crash-unnoticed"),
        "A bundle that has worked once is always reported as working",
        &["deployment.report-true"],
    ),
    deployment(
        ("D7", "life-undo-not-retried"),
        "A step of an undo that fails is not retried",
        &["deployment.works-or-says-why"],
    ),
    deployment(
        ("D8", "life-data-not-restored"),
        "The old version gets the data of the failed one",
        &["deployment.data-restored"],
    ),
];

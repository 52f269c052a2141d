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
];

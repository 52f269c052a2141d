//! Selects the checkers for a history and combines their results into a verdict; see [`judge`].
//!
//! The checker of the named workload always runs. Other checkers run if the history contains their operations. So `mix`
//! is checked by all of them, and a `lease` run that read the journal also gets the journal checks.
//!
//! A malformed history gets no verdict. A workload that did nothing gets *unknown*.

use crate::context::{Context, Facts};
use crate::history::{History, Problem, Process};
use crate::resolve::Canonical;
use crate::verdict::{Check, Verdict};
use crate::{dispatch, failover, journal, lease, membership, pairing, recover, registry, revocation};
use crate::{rollout, takeover, watch};

/// An error in the harness that prevents a verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoVerdict {
    /// The history is malformed.
    #[error("the history breaks its own rules in {} places; first: {}", .0.len(), .0[0])]
    Broken(Vec<Problem>),
    /// No checker exists for this workload.
    #[error("there is no workload {name:?}; there are {}", names().join(", "))]
    NoWorkload {
        /// The requested workload name.
        name: String,
    },
}

/// A workload's checker.
struct Module {
    name: &'static str,
    /// The checker runs if the history contains one of these operations.
    functions: &'static [&'static str],
    check: fn(&History, &Context) -> Vec<Check>,
}

const MODULES: &[Module] = &[
    Module {
        name: "registry",
        functions: &["read", "list", "cas", "delete"],
        check: registry::check,
    },
    Module {
        name: "journal",
        functions: &["tail", "head", "rows"],
        check: journal::check,
    },
    Module {
        name: "watch",
        functions: watch::FUNCTIONS,
        check: watch::check,
    },
    Module {
        name: "membership",
        functions: membership::FUNCTIONS,
        check: membership::check,
    },
    Module {
        name: "failover",
        functions: failover::FUNCTIONS,
        check: failover::check,
    },
    Module {
        name: "recover",
        functions: recover::FUNCTIONS,
        check: |history, _| recover::check(history),
    },
    Module {
        name: "takeover",
        functions: takeover::FUNCTIONS,
        check: |history, context| takeover::check(history, &context.facts.replicas),
    },
    Module {
        name: "lease",
        functions: &["accept", "renew", "start"],
        check: |history, context| lease::check(history, &context.facts.setting),
    },
    Module {
        name: "dispatch",
        functions: &["submit", "deliver", "complete"],
        check: |history, _| dispatch::check(history),
    },
    Module {
        name: "rollout",
        functions: &[rollout::START],
        check: |history, _| rollout::check(history),
    },
    Module {
        name: "pairing",
        functions: &["mint", "redeem", "approve"],
        check: |history, context| pairing::check(history, &context.facts.setting),
    },
    Module {
        name: "revocation",
        functions: &["revoke", "probe", "stream"],
        check: |history, context| {
            revocation::check(history, &context.facts.setting, &context.facts.revocation)
        },
    },
];

/// Returns the names of the workloads that can be checked.
#[must_use]
pub fn names() -> Vec<&'static str> {
    MODULES
        .iter()
        .map(|module| module.name)
        .chain(["replace", "upgrade", "zone-loss", "spare", "mix"])
        .collect()
}

/// Checks the history of a workload and returns the verdict.
///
/// # Errors
/// [`NoVerdict`]: the history is malformed, or the workload is unknown.
pub fn judge(workload: &str, history: &History, facts: &Facts) -> Result<Verdict, NoVerdict> {
    if !names().contains(&workload) {
        return Err(NoVerdict::NoWorkload {
            name: workload.to_owned(),
        });
    }
    let problems = history.problems();
    if !problems.is_empty() {
        return Err(NoVerdict::Broken(problems));
    }
    let mut context = Context {
        facts: facts.clone(),
        ..Context::default()
    };
    context.canonical = journal::canonical(history, &context);
    let called = |module: &Module| {
        let functions = module.functions;
        history
            .events
            .iter()
            .filter(|event| matches!(event.process, Process::Client(_)))
            .any(|event| functions.contains(&event.f.as_str()))
    };
    let mut verdict = Verdict::default();
    for module in MODULES {
        if called(module) {
            verdict.checks.extend((module.check)(history, &context));
        } else if module.name == workload {
            let name = format!("{workload}.coverage");
            let functions = module.functions.join(", ");
            let why = format!("the history has no operation of {workload}, such as {functions}");
            verdict.checks.push(Check::unknown(name, why));
        }
    }
    Ok(with_journal(verdict, context.canonical.as_ref()))
}

/// Records in the verdict whether the journal could resolve all, some or none of the unknown outcomes.
fn with_journal(mut verdict: Verdict, canonical: Option<&Canonical>) -> Verdict {
    let told = canonical.map_or(
        "nothing",
        |canonical| if canonical.whole { "all" } else { "what it has" },
    );
    if let Some(first) = verdict.checks.first_mut() {
        first.facts.insert("outcomes_by_journal".into(), told.into());
    }
    verdict
}

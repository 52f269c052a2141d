//! [`Isolation`]: how strongly a worker confines a tool, and the minimum that a run or the worker policy requires.
//!
//! All of this starts at feature level 5. Invariant: a run is leased only to a worker whose attested claim for the tool
//! meets both the run's minimum and the policy's.

pub use palyra_types::Isolation;

use super::events::change;
use super::store::{policy, workers};
use super::{Action, Attested, Policy};
use crate::read::Read;
use crate::runs::{self, StartRun};
use crate::txn::Txn;
use crate::{Command, Feature, approvals, limits};

impl Attested {
    /// The isolation that the worker claims for a tool.
    #[must_use]
    pub fn isolation_of(&self, tool: &str) -> Isolation {
        let mut claims = self.isolation.iter().zip(&self.tools);
        let claim = claims.find(|(_, name)| *name == tool);
        claim.map_or(Isolation::None, |(level, _)| {
            Isolation::try_from(*level).unwrap_or(Isolation::None)
        })
    }
}

/// The isolation that the worker policy requires for a tool.
#[must_use]
pub fn min_isolation(r: &dyn Read, tool: &str) -> Isolation {
    let required = policy(r).and_then(|policy| Some(policy.capability(tool)?.min_isolation()));
    required.unwrap_or(Isolation::None)
}

/// Whether the worker policy lets a tool's run continue after the egress proxy has refused a request.
#[must_use]
pub fn tolerates_refusals(r: &dyn Read, tool: &str) -> bool {
    policy(r).is_some_and(|policy| policy.capability(tool).is_some_and(|it| it.tolerate_refusals))
}

impl Policy {
    /// The feature level that the policy's fields need.
    fn field_level(&self) -> u32 {
        let tools = || self.capabilities.iter();
        let isolates = !self.wit_abi_min.is_empty()
            || !self.wit_abi_max.is_empty()
            || tools().any(|tool| tool.min_isolation != 0 || tool.tolerate_refusals);
        let has_schemas = tools().any(|tool| !tool.input_schema.is_empty());
        Feature::Isolation
            .level_if(isolates)
            .max(Feature::InputSchemas.level_if(has_schemas))
    }
}

impl StartRun {
    /// The feature level that the run's options need.
    pub(crate) fn field_level(&self) -> u32 {
        Feature::Isolation.level_if(self.min_isolation != 0 || self.prefer_local)
    }
}

/// The feature level that the fields of a run or of the worker policy need, because an older replica would ignore them.
pub(crate) fn field_level(command: &Command) -> u32 {
    match command {
        Command::Workers(super::Command {
            action: Some(Action::SetPolicy(set)),
        }) => set.policy.field_level(),
        Command::Runs(runs::Command {
            action: Some(runs::Action::StartRun(run)),
        }) => run.field_level(),
        Command::Approvals(approvals::Command {
            action: Some(approvals::Action::CreateGrant(create)),
        }) => create.run.as_ref().map_or(0, |run| run.field_level()),
        _ => 0,
    }
}

/// Called when the feature level reaches 5. Asks admitted workers to attest again, so that they can claim isolation.
pub(crate) fn ask_for_claims(txn: &mut Txn<'_>) {
    let (now, by) = (txn.now, txn.actor.to_string());
    // Quarantined workers are left out, because a requested attestation would lift the quarantine.
    let all = workers(txn, None, limits::WORKERS as usize);
    for found in all.iter().filter(|found| found.quarantine.is_none()) {
        let is_admitted = found.attested.as_ref().is_some_and(|it| it.policy_version != 0);
        change(txn, found.id, |worker| {
            // The response to an older challenge would claim nothing, and would count as the requested attestation.
            worker.challenge = None;
            if is_admitted && worker.reverify_at == 0 {
                worker.reverify_at = now;
                worker.reverify_by.clone_from(&by);
            }
        });
    }
}

//! [`Isolation`]: how strongly a worker confines a tool, and the minimum that a run or the worker policy requires.
//!
//! All of this starts at feature level 5. Invariant: a run is leased only to a worker whose attested claim for the tool
//! meets both the run's minimum and the policy's.

use super::events::change;
use super::store::{policy, workers};
use super::{Action, Attested, Policy};
use crate::read::Read;
use crate::runs::{self, StartRun};
use crate::txn::Txn;
use crate::{Command, limits};

/// How a tool is confined. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Isolation {
    /// Nothing is claimed or required.
    #[strum(serialize = "")]
    None = 0,
    /// The tool cannot start without the whole process sandbox.
    Process = 1,
    /// The tool is a Wasm component inside the process sandbox.
    Wasm = 2,
}

named!(Isolation);

impl Isolation {
    /// The level that a statement claims with this number; `None` if this version does not know the number.
    #[must_use]
    pub fn of_claim(number: u32) -> Option<Isolation> {
        Isolation::try_from(i32::try_from(number).ok()?).ok()
    }
}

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
    /// Whether the policy sets a field that a replica below feature level 5 would ignore.
    fn needs_level_5(&self) -> bool {
        let mut tools = self.capabilities.iter();
        !self.wit_abi_min.is_empty()
            || !self.wit_abi_max.is_empty()
            || tools.any(|tool| {
                tool.min_isolation != 0 || tool.tolerate_refusals || !tool.input_schema.is_empty()
            })
    }
}

impl StartRun {
    /// Whether the run sets an option that a replica below feature level 5 would ignore.
    pub(crate) fn needs_level_5(&self) -> bool {
        self.min_isolation != 0 || self.prefer_local
    }
}

/// Whether a command sets a field of a run or of the worker policy that a replica below feature level 5 would ignore.
/// A grant that contains a run needs that level anyway.
pub(crate) fn needs_level_5(command: &Command) -> bool {
    match command {
        Command::Workers(it) => {
            matches!(&it.action, Some(Action::SetPolicy(set)) if set.policy.needs_level_5())
        }
        Command::Runs(it) => matches!(&it.action, Some(runs::Action::StartRun(run)) if run.needs_level_5()),
        _ => false,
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

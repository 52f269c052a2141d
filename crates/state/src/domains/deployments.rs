//! Deployments: the nodes that match a selector keep one version of a bundle, with its settings and secrets.
//!
//! Each change is a [`Revision`] with a rollout of its own, which runs with the rights of its author. That rollout
//! brings the waves, the approval, the access policy and the end of a lost right, so a [`Deployment`] has few rules.
//!
//! Invariants: only the latest and the last completed revision have a rollout that can start targets; no rollout of a
//! paused deployment is running; a revision never changes, and neither do the versions of its secrets, but its
//! override for a replaced machine is read as one for the successor.

mod deliveries;
pub(crate) mod hooks;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use deliveries::Deliveries;
pub use deliveries::{Delivered, DeliveredSecret};
pub use rules::pins;
pub(crate) use rules::{apply, hand_over, on_complete, on_secret_changed};

pub use crate::commands::deployments::{Action, Command};
use crate::identity;
use crate::ids::Id;
pub use crate::limits::deployments as limits;
use crate::policy::{PolicyDecision, Principal};
use crate::read::Read;
use crate::rollouts::{self, Pace, Rollout};
use crate::tables::{DEPLOYMENTS, REVISIONS, Text};
use crate::txn::Txn;
use crate::vault::{self, ServiceScope};

/// The wanted state.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Spec {
    /// The bundle's name, which is the same in all revisions.
    #[prost(string, tag = "1")]
    pub bundle: String,
    /// The version, as the catalog spells it.
    #[prost(string, tag = "2")]
    pub version: String,
    /// The selector; empty for all nodes.
    #[prost(string, tag = "3")]
    pub selector: String,
    /// The pace. Its time limit has no effect.
    #[prost(message, required, tag = "4")]
    pub pace: Pace,
    /// The settings of all nodes. The proposing replica and each machine check them against the bundle's rules.
    #[prost(btree_map = "string, string", tag = "5")]
    pub settings: BTreeMap<String, String>,
    /// The settings of some nodes.
    #[prost(message, repeated, tag = "6")]
    pub overrides: Vec<Override>,
    /// The teams that the deployment belongs to, which are the same in all revisions. It reaches only their nodes.
    #[prost(message, optional, tag = "7")]
    pub teams: Option<crate::teams::Teams>,
}

/// Settings for one node, or for the nodes with some operator labels.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Override {
    /// The operator labels that a node must all have.
    #[prost(btree_map = "string, string", tag = "1")]
    pub labels: BTreeMap<String, String>,
    /// The only node.
    #[prost(message, optional, tag = "2")]
    pub device_id: Option<Id>,
    /// The settings.
    #[prost(btree_map = "string, string", tag = "3")]
    pub settings: BTreeMap<String, String>,
}

impl Spec {
    /// `NAME@VERSION`.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{}@{}", self.bundle, self.version)
    }

    /// The settings of a node with these operator labels: those of all nodes, then by label, then by node.
    #[must_use]
    pub fn settings_of(&self, device_id: Id, labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let by_label = self
            .overrides
            .iter()
            .filter(|layer| layer.device_id.is_none() && vault::has_all(labels, &layer.labels));
        let by_node = self
            .overrides
            .iter()
            .filter(|layer| layer.device_id == Some(device_id));
        let mut settings = self.settings.clone();
        settings.extend(by_label.chain(by_node).flat_map(|layer| layer.settings.clone()));
        settings
    }

    /// Lists the settings for an approver.
    pub(crate) fn settings_text(&self, r: &dyn Read) -> String {
        let mut text = palyra_types::quote_map(&self.settings);
        for layer in &self.overrides {
            let nodes = match layer.device_id {
                Some(id) => identity::device(r, id).map_or(id.to_string(), |device| device.name),
                None => palyra_types::quote_map(&layer.labels),
            };
            text += &format!("; for {nodes}: {}", palyra_types::quote_map(&layer.settings));
        }
        text
    }
}

/// One version of a secret that a revision delivers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Pinned {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// See [`vault::Secret::serial`].
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The version.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The version's scope.
    #[prost(message, required, tag = "4")]
    pub scope: ServiceScope,
    /// When the version was set. Machines know it by this time, because a restored cluster uses numbers again.
    #[prost(uint64, tag = "5")]
    pub set_at: u64,
}

/// One change of a deployment.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Revision {
    /// The number, from 1.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The wanted state.
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    /// The secrets that were current when the revision was made.
    #[prost(message, repeated, tag = "3")]
    pub secrets: Vec<Pinned>,
    /// The rollout, which may have been deleted since.
    #[prost(message, required, tag = "4")]
    pub rollout_id: Id,
    /// The operator or token whose rights the rollout uses.
    #[prost(message, required, tag = "5")]
    pub author: Principal,
    /// When the revision was made.
    #[prost(uint64, tag = "6")]
    pub created_at: u64,
    /// When it passed its waves; 0 if it has not.
    #[prost(uint64, tag = "7")]
    pub completed_at: u64,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "8")]
    pub reason: String,
    /// The operators who have changed its secrets since the last completed revision. They cannot approve it. Empty
    /// below feature level 7.
    #[prost(string, repeated, tag = "9")]
    pub rotated_by: Vec<String>,
}

/// A deployment. It repeats a few small fields of its revisions, which may be large.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Deployment {
    /// The deployment's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The bundle's name.
    #[prost(string, tag = "2")]
    pub bundle: String,
    /// The latest revision's selector, which decides the nodes that the deployment claims.
    #[prost(string, tag = "3")]
    pub selector: String,
    /// The operator who made the latest revision.
    #[prost(string, tag = "4")]
    pub operator: String,
    /// The number of the latest revision.
    #[prost(uint32, tag = "5")]
    pub latest: u32,
    /// The latest revision's rollout.
    #[prost(message, required, tag = "6")]
    pub latest_rollout: Id,
    /// The number of the last completed revision; 0 if there is none.
    #[prost(uint32, tag = "7")]
    pub completed: u32,
    /// The last completed revision's rollout.
    #[prost(message, optional, tag = "8")]
    pub completed_rollout: Option<Id>,
    /// Why an operator or a restore has paused the deployment; empty if neither has.
    #[prost(string, tag = "9")]
    pub paused: String,
    /// Whether nobody has resumed the deployment since a restore. Machines may have revisions that it does not know.
    #[prost(bool, tag = "10")]
    pub is_restored: bool,
    /// See [`Spec::teams`].
    #[prost(message, optional, tag = "70")]
    pub teams: Option<crate::teams::Teams>,
}

impl Deployment {
    /// The rollouts that can still start targets, the latest first.
    #[must_use]
    pub fn rollouts(&self, r: &dyn Read) -> Vec<Rollout> {
        let earlier = self.completed_rollout.filter(|id| *id != self.latest_rollout);
        let ids = [self.latest_rollout].into_iter().chain(earlier);
        let all = ids.filter_map(|id| rollouts::rollout(r, id));
        all.filter(|rollout| rollout.state() < rollouts::State::Stopping)
            .collect()
    }

    /// The latest revision's rollout, unless it has been stopped.
    #[must_use]
    pub fn active(&self, r: &dyn Read) -> Option<Rollout> {
        rollouts::rollout(r, self.latest_rollout)
            .filter(|rollout| rollout.state() < rollouts::State::Stopping)
    }
}

/// Makes a revision, unless the latest one is equal and in effect. Actor: any operator, whose rights its rollout uses.
/// Reply: `Counted`, with 0 if nothing changed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Set {
    /// The deployment's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The wanted state.
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
    /// The revision that must be the latest; 0 if the deployment must be new.
    #[prost(uint32, optional, tag = "4")]
    pub expected: Option<u32>,
    /// The access policy's decision about replacing another person's revision, if a policy is in force.
    #[prost(message, optional, boxed, tag = "5")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// Declares the commands that name a deployment.
macro_rules! changes {
    ($($(#[$doc:meta])* $name:ident $(with $decision:ident)?;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        pub struct $name {
            /// The deployment's name.
            #[prost(string, tag = "1")]
            pub name: String,
            /// The reason for the change; may be empty.
            #[prost(string, tag = "2")]
            pub reason: String,
            $(
                /// The access policy's decision for the caller, if a policy is in force.
                #[prost(message, optional, boxed, tag = "3")]
                pub $decision: Option<Box<PolicyDecision>>,
            )?
        }
    )*};
}

changes! {
    /// Pauses a deployment, with its later revisions. Actor: any operator. Reply: `Counted`.
    Pause;
    /// Resumes a deployment. Actor: the latest revision's author or an admin. If that revision has been stopped, any
    /// operator, who becomes the author of an equal one. Reply: `Counted`.
    Resume with policy_decision;
    /// Tries again on the nodes that have failed. Actor: the latest revision's author or an admin. Reply: `Counted`.
    Retry with policy_decision;
    /// Removes a deployment. Jobs that have started continue. Actor: any operator. Reply: `Counted`.
    Remove;
}

/// The deployment with this name.
#[must_use]
pub fn deployment(r: &dyn Read, name: &str) -> Option<Deployment> {
    DEPLOYMENTS.get(r, name)
}

/// All deployments, by name.
#[must_use]
pub fn all(r: &dyn Read) -> Vec<Deployment> {
    DEPLOYMENTS.list(r, (), usize::MAX)
}

/// One revision of a deployment.
#[must_use]
pub fn revision(r: &dyn Read, name: &str, number: u32) -> Option<Revision> {
    let stored = REVISIONS.get(r, (Text(name), number));
    stored.map(|revision| with_successors(r, revision))
}

/// The stored revisions of a deployment, the oldest first.
#[must_use]
pub fn revisions(r: &dyn Read, name: &str) -> Vec<Revision> {
    let stored = REVISIONS.list(r, Text(name), usize::MAX).into_iter();
    stored.map(|revision| with_successors(r, revision)).collect()
}

/// Gives each override for a replaced machine to the machine that has its place now.
fn with_successors(r: &dyn Read, mut revision: Revision) -> Revision {
    if identity::replacements(r) > 0 {
        for layer in &mut revision.spec.overrides {
            layer.device_id = layer.device_id.map(|id| identity::present_device(r, id));
        }
    }
    revision
}

/// The revisions of a deployment that can reach nodes: the latest, and the last completed one.
fn open_revisions(r: &dyn Read, deployment: &Deployment) -> Vec<Revision> {
    let numbers = BTreeSet::from([deployment.completed, deployment.latest]).into_iter();
    numbers
        .filter_map(|number| revision(r, &deployment.name, number))
        .collect()
}

/// The deployments that give this one device settings of its own.
#[must_use]
pub fn with_override_for(r: &dyn Read, device_id: Id) -> Vec<Deployment> {
    let mut found = all(r);
    found.retain(|deployment| {
        let revisions = open_revisions(r, deployment);
        let mut overrides = revisions.iter().flat_map(|revision| &revision.spec.overrides);
        overrides.any(|layer| layer.device_id == Some(device_id))
    });
    found
}

/// Writes the successors of replaced machines into all stored revisions, before a purge deletes a link to one.
pub(crate) fn store_successors(txn: &mut Txn<'_>) {
    for deployment in all(txn) {
        for revision in revisions(txn, &deployment.name) {
            let key = (Text(&deployment.name), revision.number);
            if REVISIONS.get(txn, key).as_ref() != Some(&revision) {
                txn.put(&REVISIONS, key, &revision);
            }
        }
    }
}

/// A deployment whose latest or last completed revision has this version.
pub(crate) fn user_of(r: &dyn Read, bundle: &str, version: &str) -> Option<Deployment> {
    let mut of_bundle = all(r)
        .into_iter()
        .filter(|deployment| deployment.bundle == bundle);
    of_bundle.find(|deployment| {
        let revisions = open_revisions(r, deployment);
        revisions.iter().any(|revision| revision.spec.version == version)
    })
}

/// The revision that a rollout belongs to, if it is still stored.
#[must_use]
pub fn revision_of(r: &dyn Read, rollout: &Rollout) -> Option<Revision> {
    let link = rollout.standing.as_ref()?;
    revision(r, &link.deployment, link.revision).filter(|found| found.rollout_id == rollout.id)
}

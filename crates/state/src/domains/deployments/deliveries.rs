//! Journals the secrets that a deployment's jobs take to machines, in the entry that starts those jobs.
//!
//! Invariant: a target's [`Delivered`] lists exactly the secrets that have a row `secret.delivered` for its last job.
//! A replica sends no other value with that job, whatever the machine's labels are by then.

use std::collections::BTreeSet;

use super::Pinned;
use crate::ids::Id;
use crate::rollouts::{Rollout, Target};
use crate::tables::{REVISIONS, Text};
use crate::txn::Txn;
use crate::{Feature, cluster, identity, vault};

/// The secrets that one job may take to its machine.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Delivered {
    /// The job's id, which also has the time at which the job started.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// At most one secret for each credential of the bundle.
    #[prost(message, repeated, tag = "2")]
    pub secrets: Vec<DeliveredSecret>,
}

/// One version of a secret.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DeliveredSecret {
    /// See [`vault::Secret::serial`].
    #[prost(uint64, tag = "1")]
    pub serial: u64,
    /// The version.
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

impl Delivered {
    /// Whether the job may have the value of this version of a secret.
    #[must_use]
    pub fn covers(&self, pin: &Pinned) -> bool {
        self.secrets.contains(&DeliveredSecret::of(pin))
    }
}

impl DeliveredSecret {
    fn of(pin: &Pinned) -> DeliveredSecret {
        DeliveredSecret {
            serial: pin.serial,
            version: pin.version,
        }
    }
}

/// The fields of a [`super::Revision`] that deliveries need. Its settings may be large, and are not decoded.
#[derive(Clone, PartialEq, prost::Message)]
struct RevisionSecrets {
    #[prost(message, repeated, tag = "3")]
    secrets: Vec<Pinned>,
}

/// The deliveries of one log entry.
pub(crate) struct Deliveries {
    deployment: String,
    revision: u32,
    pins: Vec<Pinned>,
    /// The names of the secrets that this entry has delivered so far.
    used: BTreeSet<String>,
}

impl Deliveries {
    /// Returns `None` unless the rollout belongs to a revision with secrets, and the cluster journals deliveries.
    pub(crate) fn of(txn: &Txn<'_>, rollout: &Rollout) -> Option<Deliveries> {
        let link = rollout.standing.as_ref()?;
        let revision = REVISIONS.part::<RevisionSecrets>(txn, (Text(&link.deployment), link.revision))?;
        if revision.secrets.is_empty() || !cluster::has(txn, Feature::SecretDeliveries) {
            return None;
        }
        Some(Deliveries {
            deployment: link.deployment.clone(),
            revision: link.revision,
            pins: revision.secrets,
            used: BTreeSet::new(),
        })
    }

    /// Journals the secrets for a target whose job has just started, and records them in the target.
    pub(crate) fn record(&mut self, txn: &mut Txn<'_>, target: &mut Target) {
        let device_id = target.device_id;
        let machine = vault::Recipient::of(txn, device_id);
        // The target has the name from when it was selected, which may be months ago.
        let name = identity::device(txn, device_id).map_or_else(|| target.name.clone(), |device| device.name);
        let mut secrets = Vec::new();
        for pin in self.pins.iter().filter(|pin| pin.scope.reaches(&machine)) {
            let secret = vault::may_hold(txn, (&pin.name, pin.serial), &pin.scope.bundle, &machine);
            let version = secret.as_ref().and_then(|secret| secret.version(pin.version));
            if version.is_none_or(|version| version.destroyed_at != 0) {
                continue;
            }
            let detail = [
                ("version", pin.version.to_string()),
                ("deployment", self.deployment.clone()),
                ("revision", self.revision.to_string()),
            ];
            txn.emit_for_device("secret.delivered", &pin.name, detail, (device_id, &name));
            if self.used.insert(pin.name.clone()) {
                vault::note_use(txn, &pin.name);
            }
            secrets.push(DeliveredSecret::of(pin));
        }
        target.delivered = target
            .dispatch_id
            .map(|dispatch_id| Box::new(Delivered { dispatch_id, secrets }));
    }

    /// Marks the rollout if this entry has delivered a secret.
    pub(crate) fn finish(self, rollout: &mut Rollout) {
        if let Some(link) = &mut rollout.standing {
            link.has_delivered |= !self.used.is_empty();
        }
    }
}

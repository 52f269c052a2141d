//! Gives a node its settings and secrets with a deployment's job, and tells it which secrets to delete.
//!
//! Invariants: a value is unsealed only for the message to one node, whose operator labels match at that moment, and
//! only if the entry that started the job has journaled it; it is in no log entry, job or result.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use palyra_bundle::{Delivery, Report, secret_of};
use palyra_state::dispatch::Dispatch;
use palyra_state::names::INSTALL;
use palyra_state::{Id, Read, backup, deployments, nodes, rollouts, teams, vault};

use super::wanted::Wanted;
use crate::base::sync::Mutex;
use crate::components::outbox::Waiting;
use crate::components::registry::Entry;
use crate::control::Control;

/// The revisions of the last deliveries. A revision may be large, and a wave delivers it many times. Each has the
/// number of replacements in the view that it was read from, because a replacement changes its overrides.
#[derive(Default)]
struct Recent(Mutex<VecDeque<(u64, Arc<Wanted>)>>);

const RECENT: usize = 8;

/// The sources of the secrets that a node reports for a bundle, and may no longer have.
pub(super) fn withdrawn_secrets(
    view: &dyn Read,
    device_id: Id,
    bundle: &str,
    report: &Report,
) -> Vec<String> {
    if report.secrets.is_empty() {
        return Vec::new();
    }
    let machine = vault::Recipient::of(view, device_id);
    let withdrawn = report
        .secrets
        .iter()
        .filter(|source| secret_of(source).is_none_or(|secret| is_withdrawn(view, secret, bundle, &machine)));
    withdrawn.cloned().collect()
}

/// Whether a machine must delete the secret with this name and serial, which it has for a bundle.
pub(super) fn is_withdrawn(
    view: &dyn Read,
    secret: (&str, u64),
    bundle: &str,
    machine: &vault::Recipient,
) -> bool {
    vault::may_hold(view, secret, bundle, machine).is_none() && !is_in_doubt(view, secret, bundle)
}

/// The names of the secrets that these machines may know: those that they report, and those that their labels match.
/// A caller learns of those outside their teams too, but not their names.
pub(crate) fn secrets_to_rotate(view: &dyn Read, devices: impl FnOnce() -> Vec<Id>) -> Vec<String> {
    const OUTSIDE: &str = "some outside your teams (tell an admin)";
    let limit = view.teams();
    let view = view.whole();
    let mut secrets = vault::secrets(view);
    secrets.retain(super::holders::is_for_services);
    // A removed secret stays on a machine that was away, which only a cluster with bundles can have.
    if secrets.is_empty() && palyra_state::bundles::names(view).is_empty() {
        return Vec::new();
    }
    let mut machines = BTreeSet::new();
    let mut sources = BTreeSet::new();
    for id in devices() {
        machines.insert(vault::Recipient::of(view, id));
        let facts = nodes::reported_facts(view, id);
        sources.extend(facts.states().flat_map(|(_, text)| Report::parse(text).secrets));
    }
    let reported = BTreeSet::from_iter(sources.iter().filter_map(|source| secret_of(source)));
    secrets.retain(|secret| {
        let mut scopes = secret
            .versions
            .iter()
            .filter_map(|version| version.binding.service.as_ref());
        reported.contains(&(secret.name.as_str(), secret.serial))
            || scopes.any(|scope| machines.iter().any(|machine| scope.reaches(machine)))
    });
    let mut names = BTreeSet::new();
    for (name, serial) in reported {
        if secrets.iter().all(|secret| secret.serial != serial) {
            names.insert(limit.map_or(format!("{name} (removed)"), |_| OUTSIDE.to_owned()));
        }
    }
    for secret in secrets {
        let owners = teams::Teams::of(secret.service().map(|scope| scope.team.clone()));
        if limit.is_none_or(|own| own.covers(owners.as_ref())) {
            names.insert(secret.name);
        } else {
            names.insert(OUTSIDE.to_owned());
        }
    }
    Vec::from_iter(names)
}

/// Whether a machine may have got this secret by a change that a restore has lost: the secret itself, or a label or
/// team that nobody has had the time to set again. Its services would fail on all such machines at once without it.
fn is_in_doubt(view: &dyn Read, (name, serial): (&str, u64), bundle: &str) -> bool {
    let Some(restoration) = backup::restoration(view) else {
        return false;
    };
    if restoration.has_lost(serial) {
        return true;
    }
    let Some(secret) = vault::secret(view, name).filter(|secret| secret.serial == serial) else {
        return false;
    };
    let team = secret.service().map_or("", |scope| scope.team.as_str());
    deployments::all(view)
        .iter()
        .filter(|deployment| deployment.teams.as_ref().is_none_or(|teams| teams.has(team)))
        .any(|deployment| deployment.is_restored && deployment.bundle == bundle)
}

impl Control {
    fn wanted_by(&self, view: &dyn Read, rollout_id: Id) -> Option<Arc<Wanted>> {
        let recent = self.handle().local::<Recent>();
        let replacements = palyra_state::identity::replacements(view);
        if let Some((_, found)) = recent
            .0
            .lock()
            .iter()
            .find(|(count, wanted)| *count == replacements && wanted.revision.rollout_id == rollout_id)
        {
            return Some(Arc::clone(found));
        }
        let revision = deployments::revision_of(view, &rollouts::rollout(view, rollout_id)?)?;
        let wanted = Arc::new(Wanted::new(view, revision));
        let mut recent = recent.0.lock();
        recent.truncate(RECENT - 1);
        recent.push_front((replacements, Arc::clone(&wanted)));
        Some(wanted)
    }

    /// The configuration that goes with a job; empty unless the job is a deployment's.
    pub(crate) fn configuration(&self, view: &dyn Read, job: &Dispatch) -> Bytes {
        let of = job.rollout.filter(|of| !of.is_check && job.capability == INSTALL);
        let Some(wanted) = of.and_then(|of| self.wanted_by(view, of.rollout_id)) else {
            return Bytes::new();
        };
        // The node's labels may have changed since its job started.
        let delivery = self
            .delivery(view, &wanted, job)
            .unwrap_or_else(|problem| Delivery {
                problem,
                ..Delivery::default()
            });
        serde_json::to_vec(&delivery).unwrap_or_default().into()
    }

    /// Errors: why the job cannot have a configuration.
    fn delivery(&self, view: &dyn Read, wanted: &Wanted, job: &Dispatch) -> Result<Delivery, String> {
        let (config, pins) = wanted.config(view, job.device_id)?;
        let mut delivery = Delivery {
            config,
            ..Delivery::default()
        };
        if pins.is_empty() {
            return Ok(delivery);
        }
        let target = rollouts::target(view, wanted.revision.rollout_id, job.device_id);
        let journaled = target
            .ok_or("the job's rollout has no target for this node")?
            .delivered;
        for pin in pins {
            let secret = vault::secret(view, &pin.name).map(|secret| vault::Secret {
                current: pin.version,
                ..secret
            });
            // Without a value, the job succeeds only if the machine has it already.
            let Some(opened) = secret.and_then(|secret| self.open_secret(view, &secret).ok()) else {
                continue;
            };
            // A job that started below feature level 7 has no such record.
            if journaled.as_ref().is_some_and(|delivered| !delivered.covers(pin)) {
                return Err(format!(
                    "the secret for the credential {} has changed with the node's labels since the job started; run \
                     `palyra deployment retry NAME`",
                    pin.scope.credential
                ));
            }
            let source = palyra_bundle::source(&pin.name, pin.serial, pin.set_at);
            let value = String::from_utf8_lossy(&opened.value).into_owned();
            delivery.values.insert(source, value);
        }
        Ok(delivery)
    }

    /// Tells a node to delete the secrets that it reports and may no longer have.
    pub(crate) fn withdraw_secrets(&self, entry: &Entry, view: &dyn Read) {
        if entry.epoch() == 0 {
            return;
        }
        let mut withdrawn = Vec::new();
        for (bundle, text) in nodes::reported_facts(view, entry.device_id).states() {
            withdrawn.extend(withdrawn_secrets(
                view,
                entry.device_id,
                bundle,
                &Report::parse(text),
            ));
        }
        // Deliberate bug for the fault harness: a node keeps a secret that it no longer matches.
        if !withdrawn.is_empty() && !palyra_fault::planted("deployment-secret-kept") {
            // A full outbox is harmless: the session will close, and the next one begins with this check.
            entry.outbox.put(Waiting::Forget(withdrawn));
        }
    }
}

//! Gives a node its settings and secrets with a deployment's job, and tells it which secrets to delete.
//!
//! Invariants: a value is unsealed only for the message to one node, whose operator labels match at that moment; it is
//! in no log entry, job or result.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use palyra_bundle::{Delivery, Report, secret_of};
use palyra_state::dispatch::Dispatch;
use palyra_state::names::INSTALL;
use palyra_state::{Id, Read, backup, deployments, nodes, rollouts, teams, vault};

use super::plan::Wanted;
use crate::base::sync::Mutex;
use crate::components::outbox::Waiting;
use crate::components::registry::Entry;
use crate::control::Control;

/// The revisions of the last deliveries. A revision may be large, and a wave delivers it many times.
#[derive(Default)]
struct Recent(Mutex<VecDeque<Arc<Wanted>>>);

const RECENT: usize = 8;

/// Each secret that a node reports, with its bundle.
fn held(view: &dyn Read, device_id: Id) -> Vec<(String, String)> {
    let facts = nodes::reported_facts(view, device_id);
    let of = |(bundle, text): (&str, &str)| {
        Vec::from_iter(
            Report::parse(text)
                .secrets
                .into_iter()
                .map(|it| (bundle.to_owned(), it)),
        )
    };
    facts.states().flat_map(of).collect()
}

/// The names of the secrets that these machines may know: those that they report, and those that their labels match.
/// A caller learns of those outside their teams too, but not their names.
pub(crate) fn secrets_to_rotate(view: &dyn Read, devices: impl FnOnce() -> Vec<Id>) -> Vec<String> {
    let (limit, view) = (view.teams(), view.whole());
    let mut secrets = vault::secrets(view);
    secrets.retain(|it| it.versions.iter().any(|it| it.binding.service.is_some()));
    if secrets.is_empty() {
        return Vec::new();
    }
    let (mut machines, mut sources) = (BTreeSet::new(), BTreeSet::new());
    for id in devices() {
        machines.insert(vault::Recipient::of(view, id));
        sources.extend(held(view, id).into_iter().map(|(_, source)| source));
    }
    let reported = BTreeSet::from_iter(sources.iter().filter_map(|it| secret_of(it)));
    secrets.retain(|it| {
        let mut scopes = it.versions.iter().filter_map(|it| it.binding.service.as_ref());
        reported.contains(&(it.name.as_str(), it.serial))
            || scopes.any(|scope| machines.iter().any(|it| scope.reaches(it)))
    });
    let shown = |it: vault::Secret| {
        let of = teams::Teams::of(it.service().map(|it| it.team.clone()));
        match limit.is_none_or(|own| own.covers(of.as_ref())) {
            true => it.name,
            false => "some outside your teams (tell an admin)".to_owned(),
        }
    };
    Vec::from_iter(BTreeSet::from_iter(secrets.into_iter().map(shown)))
}

/// Whether a machine may have got this secret by a change that a restore has lost: the secret itself, or a label or
/// team that nobody has had the time to set again. Its services would fail on all such machines at once without it.
fn is_in_doubt(view: &dyn Read, (name, serial): (&str, u64), bundle: &str) -> bool {
    let exists = || vault::secret(view, name).is_some_and(|it| it.serial == serial);
    let is_waiting = || {
        deployments::all(view)
            .iter()
            .any(|it| it.is_restored && it.bundle == bundle)
    };
    backup::restoration(view).is_some_and(|it| it.has_lost(serial) || (exists() && is_waiting()))
}

impl Control {
    fn wanted_by(&self, view: &dyn Read, rollout_id: Id) -> Option<Arc<Wanted>> {
        let recent = self.handle().local::<Recent>();
        if let Some(found) = recent
            .0
            .lock()
            .iter()
            .find(|it| it.revision.rollout_id == rollout_id)
        {
            return Some(Arc::clone(found));
        }
        let revision = deployments::revision_of(view, &rollouts::rollout(view, rollout_id)?)?;
        let (wanted, mut recent) = (Arc::new(Wanted::new(view, revision)), recent.0.lock());
        recent.truncate(RECENT - 1);
        recent.push_front(Arc::clone(&wanted));
        Some(wanted)
    }

    /// The configuration that goes with a job; empty unless the job is a deployment's.
    pub(crate) fn configuration(&self, view: &dyn Read, job: &Dispatch) -> Bytes {
        let of = job.rollout.filter(|of| !of.is_check && job.capability == INSTALL);
        let Some(wanted) = of.and_then(|of| self.wanted_by(view, of.rollout_id)) else {
            return Bytes::new();
        };
        let mut delivery = Delivery::default();
        match wanted.config(view, job.device_id) {
            // The node's labels have changed since its job started.
            Err(cause) => delivery.problem = cause,
            Ok((config, pins)) => {
                delivery.config = config;
                for pin in pins {
                    // Without a value, the job succeeds only if the machine has it already.
                    let secret = vault::secret(view, &pin.name).map(|it| vault::Secret {
                        current: pin.version,
                        ..it
                    });
                    let opened = secret.and_then(|it| self.open_secret(view, &it).ok());
                    let source = palyra_bundle::source(&pin.name, pin.serial, pin.set_at);
                    delivery
                        .values
                        .extend(opened.map(|it| (source, String::from_utf8_lossy(&it.value).into_owned())));
                }
            }
        }
        serde_json::to_vec(&delivery).unwrap_or_default().into()
    }

    /// Tells a node to delete the secrets that it reports and may no longer have.
    pub(crate) fn withdraw_secrets(&self, entry: &Entry, view: &dyn Read) {
        let mut held = held(view, entry.device_id);
        if held.is_empty() || entry.epoch() == 0 {
            return;
        }
        let machine = vault::Recipient::of(view, entry.device_id);
        held.retain(|(bundle, source)| {
            !secret_of(source).is_some_and(|it| {
                vault::may_hold(view, it, bundle, &machine).is_some() || is_in_doubt(view, it, bundle)
            })
        });
        // Deliberate bug for the fault harness: a node keeps a secret that it no longer matches.
        if !held.is_empty() && !palyra_fault::planted("deployment-secret-kept") {
            // A full outbox is harmless: the session will close, and the next one begins with this check.
            entry.outbox.put(Waiting::Forget(
                held.into_iter().map(|(_, source)| source).collect(),
            ));
        }
    }
}

//! [`Holder`]: a machine that has a value of a service's secret, and the [`Outlook`] for that value.
//!
//! Invariant: a machine is a holder if its facts say so, or if a job may have brought it the value since its last
//! report. Finding the holders reads the facts of every node, so callers use a blocking thread.

use std::collections::{BTreeMap, BTreeSet};

use palyra_bundle::{Report, secret_of, set_at};
use palyra_proto::vault::v1 as wire;
use palyra_state::identity::DeviceStatus;
use palyra_state::rollouts::{self, Target, TargetState, reasons};
use palyra_state::vault::{self, Secret};
use palyra_state::{Id, Read, deployments, identity, nodes};

use super::delivery::is_withdrawn;
use super::need::Need;
use super::plan::{Plan, Scene};
use super::preview::will_await_approval;
use super::{DeploymentState, state_of};
use crate::domains::work::rollouts::bundles::lines;
use crate::domains::work::rollouts::results::{Names, targets};
use crate::domains::work::rollouts::selection::fleet;
use crate::domains::work::rollouts::window;

/// The most machines that a response names for one version. With [`VERSIONS_LISTED`], it stays below 1 MiB.
const NODES_LISTED: usize = 100;
/// The most versions that a response lists. The vault keeps ten, and machines may report any number of older ones.
const VERSIONS_LISTED: usize = 20;

/// Identifies one value of a secret. The newest value sorts last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Value {
    /// The version; 0 if the vault no longer has the version that a machine reports.
    number: u64,
    /// When the version was set; 0 if the vault no longer has the version that a job has delivered.
    set_at: u64,
    /// See [`Secret::serial`].
    serial: u64,
}

/// A machine that has, or may have, one value of a secret.
struct Holder {
    device_id: Id,
    name: String,
    bundle: String,
    value: Value,
    /// Whether the machine has not reported the value.
    is_uncertain: bool,
    is_revoked: bool,
    /// When the machine was last connected; `None` if it is connected now.
    last_seen_at: Option<u64>,
}

impl Holder {
    /// Returns `None` if the device has been removed.
    fn new(view: &dyn Read, device_id: Id, bundle: &str, value: Value) -> Option<Holder> {
        let device = identity::device(view, device_id)?;
        let node = nodes::node(view, device_id)?;
        let last_seen_at = match node.last_seen_at {
            0 => node.status_since,
            recorded => recorded,
        };
        Some(Holder {
            device_id,
            is_revoked: device.status() == DeviceStatus::Revoked,
            name: device.name,
            bundle: bundle.to_owned(),
            value,
            is_uncertain: false,
            last_seen_at: node.session.is_none().then_some(last_seen_at),
        })
    }
}

/// Finds the holders of all values under a secret's name, also those of a removed secret with that name.
fn holders(view: &dyn Read, secret: &Secret) -> Vec<Holder> {
    let mut found = BTreeMap::new();
    for holder in reporting_holders(view, secret) {
        found.insert((holder.device_id, holder.value), holder);
    }
    for holder in uncertain_holders(view, secret) {
        found.entry((holder.device_id, holder.value)).or_insert(holder);
    }
    found.into_values().collect()
}

fn reporting_holders(view: &dyn Read, secret: &Secret) -> Vec<Holder> {
    let prefix = format!("{}@", secret.name);
    let mut found = Vec::new();
    for device_id in fleet(view, None) {
        let facts = nodes::reported_facts(view, device_id);
        for (bundle, text) in facts.states().filter(|(_, text)| text.contains(&prefix)) {
            let sources = Report::parse(text).secrets;
            let values = sources.iter().filter_map(|source| reported_value(secret, source));
            found.extend(values.filter_map(|value| Holder::new(view, device_id, bundle, value)));
        }
    }
    found
}

/// The value that a source in a machine's report names; `None` if it belongs to a secret with another name.
fn reported_value(secret: &Secret, source: &str) -> Option<Value> {
    let (_, serial) = secret_of(source).filter(|(name, _)| *name == secret.name)?;
    let set_at = set_at(source)?;
    let mut versions = secret.versions.iter().rev();
    let stored = versions.find(|version| serial == secret.serial && version.set_at == set_at);
    Some(Value {
        number: stored.map_or(0, |version| version.number),
        set_at,
        serial,
    })
}

fn uncertain_holders(view: &dyn Read, secret: &Secret) -> Vec<Holder> {
    let mut rollouts = rollouts::all(view);
    rollouts.retain(|rollout| rollout.standing.as_ref().is_some_and(|link| link.has_delivered));
    let mut found = Vec::new();
    for target in rollouts
        .iter()
        .flat_map(|rollout| targets(view, rollout.id, None))
    {
        let Some(delivered) = &target.delivered else {
            continue;
        };
        let Some(sent) = delivered.secrets.iter().find(|sent| sent.serial == secret.serial) else {
            continue;
        };
        if has_reported_outcome(view, &target, delivered.dispatch_id) {
            continue;
        }
        let stored = secret.version(sent.version);
        let scope = stored.and_then(|version| version.binding.service.as_ref());
        let bundle = scope.or(secret.service()).map_or("", |scope| &scope.bundle);
        let value = Value {
            number: sent.version,
            set_at: stored.map_or(0, |version| version.set_at),
            serial: sent.serial,
        };
        if let Some(mut holder) = Holder::new(view, target.device_id, bundle, value) {
            holder.is_uncertain = true;
            found.push(holder);
        }
    }
    found
}

/// Whether the machine's facts are recent enough to show what the target's last job has left there.
fn has_reported_outcome(view: &dyn Read, target: &Target, job: Id) -> bool {
    let is_refused = [reasons::ERROR, reasons::REJECTED].contains(&target.reason.as_str());
    let since = match target.state() {
        TargetState::Running => return false,
        // The machine has undone the installation, so its facts need not have changed.
        TargetState::Failed if is_refused => return true,
        TargetState::Unknown => target.ended_at,
        _ => job.time_ms(),
    };
    nodes::reported_facts(view, target.device_id).changed_at >= since
}

/// The deployments of the holders' bundles, which decide whether a machine gets a new value.
struct Updates<'a> {
    scene: &'a Scene<'a>,
    plans: Vec<Plan>,
}

impl<'a> Updates<'a> {
    fn new(scene: &'a Scene<'a>, holders: &[Holder]) -> Updates<'a> {
        let bundles = BTreeSet::from_iter(holders.iter().map(|holder| holder.bundle.as_str()));
        let plans = deployments::all(scene.view)
            .into_iter()
            .filter(|deployment| bundles.contains(deployment.bundle.as_str()))
            .filter_map(|deployment| Plan::of(scene.view, deployment).ok())
            .collect();
        Updates { scene, plans }
    }

    /// Why no deployment updates the machine; `None` if one does, at the latest when the machine connects.
    fn obstacle(&self, holder: &Holder) -> Option<String> {
        let mut obstacle = format!("no deployment of {} selects the machine", holder.bundle);
        for plan in &self.plans {
            let is_selected = plan.deployment.bundle == holder.bundle
                && plan
                    .latest
                    .wanted
                    .matcher
                    .matches(self.scene.view, holder.device_id);
            if is_selected {
                obstacle = self.obstacle_in(plan, holder.device_id)?;
            }
        }
        Some(obstacle)
    }

    fn obstacle_in(&self, plan: &Plan, device_id: Id) -> Option<String> {
        let view = self.scene.view;
        let name = &plan.deployment.name;
        match state_of(&plan.deployment, &plan.latest.rollout).0 {
            DeploymentState::Paused => return Some(format!("the deployment {name} is paused")),
            DeploymentState::Stopped => return Some(format!("the deployment {name} is stopped")),
            DeploymentState::AwaitingApproval => {
                return Some(format!("the deployment {name} awaits approval"));
            }
            DeploymentState::Rolling | DeploymentState::Complete => {}
        }
        let rollout = &plan.latest.rollout;
        if will_await_approval(view, rollout) {
            return Some(format!("the deployment {name} awaits approval"));
        } else if let Some(hours) = &rollout.pace.hours
            && window::opens_in(hours, self.scene.wall_ms).is_ok_and(|wait| wait > 0)
        {
            return Some(format!(
                "the deployment {name} waits for its window {}",
                window::describe(hours)
            ));
        }
        let target = plan.latest.target(view, device_id);
        let reported = plan.latest.wanted.reported(view, device_id);
        match plan.need(self.scene, &plan.latest, &target, &reported) {
            Need::Nothing
            | Need::Wave
            | Need::Choices
            | Need::JobResult
            | Need::Requeue
            | Need::RetryDelay => None,
            Need::Uncordon => Some("the machine is cordoned".to_owned()),
            Need::ManualRetry | Need::RetriesExhausted | Need::Blocked(_) | Need::Conflict(_) => {
                Some(format!("the deployment {name} is stuck on the machine"))
            }
        }
    }
}

/// Whether any version of the secret that the vault still has is for a service.
pub(crate) fn is_for_services(secret: &Secret) -> bool {
    secret
        .versions
        .iter()
        .any(|version| version.binding.service.is_some())
}

/// Lists the holders of a secret by version, the newest first.
pub(crate) fn describe(scene: &Scene<'_>, secret: &Secret) -> wire::SecretHolders {
    let holders = holders(scene.view, secret);
    let updates = Updates::new(scene, &holders);
    let machines = BTreeSet::from_iter(holders.iter().map(|holder| holder.device_id));
    let mut by_value = BTreeMap::<Value, Vec<wire::SecretHolder>>::new();
    for holder in holders {
        let not_updated = match holder.is_revoked {
            true => String::new(),
            false => updates.obstacle(&holder).unwrap_or_default(),
        };
        by_value
            .entry(holder.value)
            .or_default()
            .push(wire::SecretHolder {
                name: holder.name,
                device_id: holder.device_id.to_string(),
                bundle: holder.bundle,
                uncertain: holder.is_uncertain,
                revoked: holder.is_revoked,
                offline: holder.last_seen_at.is_some(),
                last_seen_at_ms: holder.last_seen_at.unwrap_or(0),
                not_updated,
            });
    }
    let newest = by_value.into_iter().rev().take(VERSIONS_LISTED);
    wire::SecretHolders {
        total: machines.len() as u32,
        versions: newest
            .map(|(value, nodes)| version_holders(secret, value, nodes))
            .collect(),
    }
}

fn version_holders(
    secret: &Secret,
    value: Value,
    mut nodes: Vec<wire::SecretHolder>,
) -> wire::VersionHolders {
    let total = nodes.len() as u32;
    // The machines that need attention come first, so that the limit leaves out the others.
    nodes.sort_by_cached_key(|node| {
        let is_updated = !node.offline && node.not_updated.is_empty();
        (!node.revoked, is_updated, node.name.clone())
    });
    nodes.truncate(NODES_LISTED);
    let status = secret
        .version(value.number)
        .map_or("deleted", |version| secret.status_of(version));
    wire::VersionHolders {
        version: value.number,
        status: status.to_owned(),
        set_at_ms: value.set_at,
        total,
        nodes,
    }
}

/// The effect of a change on a holder's value, if that deserves a warning.
enum Outlook {
    /// The machine keeps a value that is not the current one, for this cause.
    Keeps(String),
    /// The machine deletes the value, and gets no other value of this secret.
    Loses,
    /// Like [`Outlook::Loses`], but only once the machine connects.
    LosesWhenConnected,
}

impl Outlook {
    /// Returns `None` if the machine has the current value, or will get it. `secret` is `None` after a removal.
    fn of(updates: &Updates<'_>, name: &str, secret: Option<&Secret>, holder: &Holder) -> Option<Outlook> {
        let view = updates.scene.view;
        let machine = vault::Recipient::of(view, holder.device_id);
        let is_offline = holder.last_seen_at.is_some();
        let must_delete = is_withdrawn(view, (name, holder.value.serial), &holder.bundle, &machine);
        let current = secret.and_then(Secret::live);
        if !must_delete && current.is_some_and(|version| version.number == holder.value.number) {
            return None;
        }
        let cause = if holder.is_revoked {
            "the machine is revoked".to_owned()
        } else if must_delete && is_offline {
            return Some(Outlook::LosesWhenConnected);
        } else if must_delete {
            return Some(Outlook::Loses);
        } else if let Some(obstacle) = updates.obstacle(holder) {
            obstacle
        } else if current.is_none() {
            "no other version is active".to_owned()
        } else if is_offline {
            "the machine is offline".to_owned()
        } else {
            return None;
        };
        Some(Outlook::Keeps(cause))
    }

    /// The words that follow "2 nodes".
    fn text(&self, secret: &str, holder: &Holder) -> String {
        let verb = if holder.is_uncertain { "may" } else { "will" };
        let value = match holder.value.number {
            0 => format!("a deleted version of {secret}"),
            number => format!("version {number} of {secret}"),
        };
        let loss = format!("the services of {} restart without it", holder.bundle);
        match self {
            Outlook::Keeps(cause) => format!("{verb} keep {value}, because {cause}"),
            Outlook::Loses => format!("{verb} lose {secret}, and {loss}"),
            Outlook::LosesWhenConnected => {
                format!("{verb} keep {value} while offline, and then lose it, and {loss}")
            }
        }
    }
}

/// Names the machines that keep an old value of a secret after a change, and those that lose the secret.
///
/// `secret` is from the state `before` the change. With `only_version`, the holders of other versions are left out.
pub(crate) fn warnings(
    before: &dyn Read,
    after: &Scene<'_>,
    secret: &Secret,
    only_version: Option<u64>,
) -> Vec<String> {
    let mut holders = holders(before, secret);
    holders.retain(|holder| only_version.is_none_or(|number| number == holder.value.number));
    let updates = Updates::new(after, &holders);
    let changed = vault::secret(after.view, &secret.name);
    // A machine with two values loses both, and is named once.
    let mut outcomes = BTreeSet::new();
    for holder in holders {
        if let Some(outlook) = Outlook::of(&updates, &secret.name, changed.as_ref(), &holder) {
            outcomes.insert((outlook.text(&secret.name, &holder), holder.device_id, holder.name));
        }
    }
    let mut groups = BTreeMap::<String, Names>::new();
    for (outcome, _, name) in outcomes {
        groups.entry(outcome).or_default().add(name);
    }
    lines(groups)
}

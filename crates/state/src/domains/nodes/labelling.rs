//! Labels that operators set, and how they combine with the labels that a node claims and with its facts.
//!
//! Operator labels are stored in the device's record, which no command of a node changes. Invariants: an operator label
//! overrides the node's label of the same name; no label with the prefix of facts decides where work runs.

use std::collections::BTreeMap;

use palyra_types::facts::{BUNDLE, PREFIX};

use super::facts;
use crate::ids::Id;
use crate::labels::Selector;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{Feature, check, cluster, identity, limits, ownership, policy, runs, tables};

/// Sets and removes operator labels of a device, which need not have registered. Changes nothing if the labels are
/// already as requested. Actor: an operator, or an admin while an access policy is in force. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Label {
    /// The device to label.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The labels to add or replace.
    #[prost(btree_map = "string, string", tag = "2")]
    pub set: BTreeMap<String, String>,
    /// The names of the labels to remove.
    #[prost(string, repeated, tag = "3")]
    pub remove: Vec<String>,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "4")]
    pub reason: String,
}

impl Label {
    /// Validates the parts of the command that do not depend on the device.
    fn check(&self) -> Result<(), Reject> {
        check::text("the reason", &self.reason, limits::REASON_MAX)?;
        identity::check_labels(&self.set)?;
        check::count("the list of labels to remove", self.remove.len(), limits::LABELS)?;
        for name in &self.remove {
            identity::check_label_name(name)?;
            if self.set.contains_key(name) {
                let cause = format_args!("{} is both set and removed", check::quoted(name));
                return Err(check::invalid("a label", &cause));
            }
        }
        Ok(())
    }
}

pub(super) fn label(txn: &mut Txn<'_>, command: &Label) -> Result<Reply, Reject> {
    command.check()?;
    if policy::check_rename(txn).is_err() {
        return Err(Reject::new(Code::LabelNeedsAdmin, []));
    }
    let id = command.device_id;
    let mut device = identity::device(txn, id).ok_or_else(|| Reject::new(Code::NoSuchDevice, [&id]))?;
    let before = device.labels.clone();
    let is_only_claimed =
        |name: &&String| !before.contains_key(*name) && claimed_labels(txn, id).contains_key(*name);
    if let Some(name) = command.remove.iter().find(is_only_claimed) {
        return Err(Reject::new(Code::LabelOnlyClaimed, [name, &id]));
    }
    let mut gained = command.set.clone();
    gained.retain(|name, value| before.get(name) != Some(value));
    let team = crate::teams::of_device(txn, id);
    crate::vault::check_labelling(txn, &gained, &team)?;
    let mut labels = before.clone();
    labels.retain(|name, _| !command.remove.contains(name));
    labels.extend(command.set.clone());
    if labels.len() > limits::LABELS {
        let count = labels.len();
        return Err(Reject::new(Code::TooManyLabels, [&id, &count, &limits::LABELS]));
    }
    if labels == before {
        return Ok(Reply::done());
    }
    let after = crate::vault::Recipient { labels, team };
    super::check_losses(txn, id, &after)?;
    ownership::release_labels(txn, id, command.remove.iter());
    set_labels(txn, &mut device, after.labels, &command.reason);
    // A queued run may require the new labels.
    runs::fill(txn, id);
    Ok(Reply::done())
}

/// Stores a device with these operator labels, unless it has them.
pub(crate) fn set_labels(
    txn: &mut Txn<'_>,
    device: &mut identity::Device,
    labels: BTreeMap<String, String>,
    reason: &str,
) {
    if device.labels == labels {
        return;
    }
    let detail = [
        ("labels", differences(&labels, &device.labels)),
        ("before", differences(&device.labels, &labels)),
        ("reason", reason.to_owned()),
    ];
    device.labels = labels;
    txn.put(&tables::DEVICES, device.id, device);
    txn.emit("node.labelled", device.id, detail);
}

/// The labels of `these` that `others` lacks or has with another value, as `name=value` separated by commas.
fn differences(these: &BTreeMap<String, String>, others: &BTreeMap<String, String>) -> String {
    let differing = these
        .iter()
        .filter(|(name, value)| others.get(*name) != Some(value));
    let pairs: Vec<String> = differing.map(|(name, value)| format!("{name}={value}")).collect();
    pairs.join(",")
}

/// The one field of [`identity::Device`] that holds its labels.
#[derive(Clone, PartialEq, prost::Message)]
struct OperatorLabels {
    #[prost(btree_map = "string, string", tag = "50")]
    labels: BTreeMap<String, String>,
}

/// The one field of [`super::Node`] that holds its labels.
#[derive(Clone, PartialEq, prost::Message)]
struct ClaimedLabels {
    #[prost(btree_map = "string, string", tag = "5")]
    labels: BTreeMap<String, String>,
}

/// The labels that operators, or the enrolment key, gave a device.
#[must_use]
pub fn operator_labels(r: &dyn Read, device_id: Id) -> BTreeMap<String, String> {
    let device = tables::DEVICES.part::<OperatorLabels>(r, device_id);
    device.unwrap_or_default().labels
}

fn claimed_labels(r: &dyn Read, device_id: Id) -> BTreeMap<String, String> {
    let node = tables::NODES.part::<ClaimedLabels>(r, device_id);
    node.unwrap_or_default().labels
}

/// Combines the labels that a node claims with those that operators set, into the labels that lists show.
#[must_use]
pub fn merge_labels(
    mut claimed: BTreeMap<String, String>,
    by_operators: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    claimed.retain(|name, _| palyra_types::facts::named(name).is_none());
    claimed.extend(by_operators);
    claimed
}

/// A device's effective labels: those that its node claims, overridden by those that operators set.
#[must_use]
pub fn labels(r: &dyn Read, device_id: Id) -> BTreeMap<String, String> {
    labels_with(r, device_id, operator_labels(r, device_id))
}

fn labels_with(
    r: &dyn Read,
    device_id: Id,
    by_operators: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut claimed = claimed_labels(r, device_id);
    claimed.retain(|name, _| !name.starts_with(PREFIX) || cluster::has(r, Feature::LabelsNamedLikeFacts));
    merge_labels(claimed, by_operators)
}

/// The map that a selector is matched against: the effective labels, and each fact under its name with the prefix.
#[must_use]
pub fn selectable(r: &dyn Read, device_id: Id) -> BTreeMap<String, String> {
    selectable_with(r, device_id, operator_labels(r, device_id))
}

/// Like [`selectable`], if the device had these operator labels.
pub(super) fn selectable_with(
    r: &dyn Read,
    device_id: Id,
    by_operators: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut all = labels_with(r, device_id, by_operators);
    for (name, value) in facts(r, device_id) {
        let key = format!("{PREFIX}{name}");
        let yields_to_label =
            palyra_types::facts::added(&key).is_some() && cluster::has(r, Feature::Inventory);
        if !yields_to_label || !all.contains_key(&key) {
            all.insert(key, value.clone());
        }
        if name.starts_with(BUNDLE) {
            all.entry(name).or_insert(value);
        }
    }
    all
}

/// Whether a node has all the labels and facts that a run requires of its worker.
#[must_use]
pub fn has_labels(r: &dyn Read, device_id: Id, required: &BTreeMap<String, String>) -> bool {
    let has_all = |present: BTreeMap<String, String>| {
        required
            .iter()
            .all(|(name, value)| present.get(name) == Some(value))
    };
    let is_fact = |name: &String| {
        name.starts_with(PREFIX) || (name.starts_with(BUNDLE) && cluster::has(r, Feature::FactSelectors))
    };
    if !required.keys().any(is_fact) {
        required.is_empty() || has_all(labels(r, device_id))
    } else if cluster::has(r, Feature::FactSelectors) {
        Selector::from(required.clone()).matches(&selectable(r, device_id))
    } else {
        // Older replicas take the prefix for part of an ordinary label's name, and apply must agree with them.
        has_all(claimed_labels(r, device_id))
    }
}

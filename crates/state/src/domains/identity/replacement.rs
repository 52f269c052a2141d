//! [`ReplaceDevice`]: a new machine takes the place of an old one, in one entry.
//!
//! Revisions of deployments keep the ids that they were made with. The old device's record, or its ban, names its
//! successor, and readers of a revision follow that link with [`present_device`].
//!
//! Invariants: a device with a successor is not trusted, so the links form no cycle; only a caller who may give a
//! secret can replace a machine that has one, and only one who may move machines between teams can do so here.

use palyra_types::rights::areas::ACCESS;
use palyra_types::rights::permissions::CONFIGURE;

use super::rules::{revoke, set_name};
use super::{Device, DeviceStatus, ban, device, device_name, devices_by_name};
use crate::extras::{self, Extra};
use crate::ids::Id;
use crate::invariants::Findings;
use crate::journal::audience::operators;
use crate::read::Read;
use crate::reject::{Code, Reject, refusals};
use crate::reply::{Reply, Revoked};
use crate::tables::{BANS, DEVICES, REPLACEMENTS};
use crate::txn::Txn;
use crate::vault::{self, Recipient};
use crate::{check, deployments, limits, nodes, ownership, policy, rights, runs, saved_data, teams};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[operators("identity.device_replaced", &[])],
    class: |_, _| None,
    unjournaled: &[],
    invariants,
    on_restore: |_, _| {},
    on_time_reset: |_, _| {},
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    3300 AlreadyReplaced Precondition:
        "{0} has been replaced by {1}",
        "to replace that machine too, run `palyra node replace {1} NEW`";
    3301 UnfitReplacement Precondition:
        "{0} cannot replace another machine, because {1}",
        "check the order in `palyra node replace OLD NEW`, or enrol a machine and use that";
}

/// Revokes a device, and gives its name, operator labels, team, overrides, schedules and saved data to another. A
/// removed device has no labels left. Idempotent. Actor: operator. Reply: `Revoked`, for the old device's revocation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplaceDevice {
    /// The device to replace. It may be revoked or removed.
    #[prost(message, required, tag = "1")]
    pub old_id: Id,
    /// The trusted device that takes its place.
    #[prost(message, required, tag = "2")]
    pub new_id: Id,
    /// The reason for the replacement; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// The one field of [`Device`] and of [`super::Ban`] that names the successor.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Successor {
    #[prost(message, optional, tag = "55")]
    replaced_by: Option<Id>,
}

fn successor(r: &dyn Read, id: Id) -> Option<Id> {
    let record = DEVICES.part::<Successor>(r, id);
    record.or_else(|| BANS.part::<Successor>(r, id))?.replaced_by
}

/// The device that has this one's place now: the last of its successors, or else the device itself.
#[must_use]
pub fn present_device(r: &dyn Read, id: Id) -> Id {
    let line = std::iter::successors(Some(id), |id| successor(r.whole(), *id));
    line.last().unwrap_or(id)
}

/// How many replacements the cluster has had. A copy of a revision is out of date when this number changes.
#[must_use]
pub fn replacements(r: &dyn Read) -> u64 {
    REPLACEMENTS.get(r.whole(), ()).unwrap_or(0)
}

/// The name that a device gets when it is replaced, so that commands with its former name reach only its successor.
#[must_use]
pub fn name_after_replacement(name: &str, id: Id) -> String {
    let id = id.to_string().to_ascii_lowercase();
    let suffix = format!("-old-{}", &id[id.len() - 6..]);
    check::cut(name.to_owned(), limits::NAME_MAX - suffix.len()) + &suffix
}

impl ReplaceDevice {
    /// The operator labels and the team that the new device will have.
    #[must_use]
    pub fn recipient(&self, r: &dyn Read) -> Recipient {
        let labels_of = if DEVICES.has(r, self.old_id) {
            self.old_id
        } else {
            self.new_id
        };
        Recipient {
            labels: nodes::operator_labels(r, labels_of),
            team: teams::of_device(r, self.old_id),
        }
    }
}

pub(super) fn replace(txn: &mut Txn<'_>, command: &ReplaceDevice) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let ReplaceDevice { old_id, new_id, .. } = *command;
    let name = device_name(txn, old_id).ok_or_else(|| Reject::new(Code::NoSuchDevice, [&old_id]))?;
    match successor(txn, old_id) {
        Some(id) if id == new_id => return Ok(revocation(txn, old_id, true, 0)),
        Some(_) => {
            let present = present_device(txn, old_id);
            let shown = teams::shown(
                teams::limit_of(txn, txn.actor).as_ref(),
                teams::records::device(txn, present).as_ref(),
                device_name(txn, present).unwrap_or(present.to_string()),
            );
            return Err(Reject::new(Code::AlreadyReplaced, [&name, &shown]));
        }
        None => {}
    }
    let new = device(txn, new_id).ok_or_else(|| Reject::new(Code::NoSuchDevice, [&new_id]))?;
    check_fit(txn, &new, old_id, &name)?;
    let after = command.recipient(txn);
    policy::check_rename(txn)?;
    if teams::of_device(txn, new_id) != after.team {
        rights::require(txn, txn.actor, CONFIGURE.on(ACCESS))?;
    }
    vault::check_labelling(txn, &after.labels, &after.team)?;
    nodes::check_losses(txn, new_id, &after)?;
    saved_data::check_replacement(txn, old_id, &name)?;

    let detail = [
        ("old", old_id.to_string()),
        ("name", name.clone()),
        ("before", new.name.clone()),
        ("reason", command.reason.clone()),
    ];
    txn.emit("identity.device_replaced", new_id, detail);
    let count = replacements(txn) + 1;
    txn.put(&REPLACEMENTS, (), &count);
    let cancelled = retire(txn, command);
    take_over(txn, command, new, &name, after);
    Ok(revocation(txn, old_id, false, cancelled))
}

fn check_fit(txn: &Txn<'_>, new: &Device, old_id: Id, name: &str) -> Result<(), Reject> {
    let mut namesakes = devices_by_name(txn, name, None, usize::MAX);
    namesakes
        .retain(|other| other.status() == DeviceStatus::Trusted && ![old_id, new.id].contains(&other.id));
    let cause = if new.id == old_id {
        "it is the machine to replace".to_owned()
    } else if new.status() != DeviceStatus::Trusted {
        "it is revoked".to_owned()
    } else if !namesakes.is_empty() {
        format!("a third machine is called {name} too")
    } else if let Some(deployment) = deployments::with_override_for(txn, new.id).into_iter().next() {
        let limit = teams::limit_of(txn, txn.actor);
        let name = teams::shown(limit.as_ref(), deployment.teams.as_ref(), deployment.name);
        format!("it has settings of its own in the deployment {name}")
    } else if let Some(bundle) = saved_data::common_bundle(txn, old_id, new.id) {
        format!(
            "it has saved data of its own, which `palyra data rm {bundle} {}` deletes",
            new.name
        )
    } else {
        return Ok(());
    };
    Err(Reject::new(Code::UnfitReplacement, [&new.name, &cause]))
}

/// Revokes and renames the old device, and records its successor. Returns the number of cancelled dispatches.
fn retire(txn: &mut Txn<'_>, command: &ReplaceDevice) -> u32 {
    let id = command.old_id;
    let mut cancelled = 0;
    if let Some(mut old) = device(txn, id) {
        old.replaced_by = Some(command.new_id);
        if old.status() == DeviceStatus::Trusted {
            let reason = super::rules::use_of(&command.reason, "it was replaced");
            cancelled = revoke(txn, &mut old, &reason);
        }
        let name = name_after_replacement(&old.name, id);
        set_name(txn, &mut old, &name);
    } else if let Some(mut removed) = ban(txn, id) {
        removed.replaced_by = Some(command.new_id);
        txn.put(&BANS, id, &removed);
    }
    cancelled
}

fn take_over(txn: &mut Txn<'_>, command: &ReplaceDevice, mut new: Device, name: &str, after: Recipient) {
    let ReplaceDevice { old_id, new_id, .. } = *command;
    if DEVICES.has(txn, old_id) {
        ownership::release_labels(txn, new_id, new.labels.keys());
        ownership::move_labels(txn, old_id, new_id, after.labels.keys());
    }
    // Otherwise one night offline would remove the successor of a lasting machine, and later its saved data.
    if device(txn, old_id).is_none_or(|old| old.ephemeral_ms == 0) {
        new.ephemeral_ms = 0;
    }
    nodes::set_labels(txn, &mut new, after.labels, &command.reason);
    set_name(txn, &mut new, name);
    teams::move_device(txn, new, &after.team, &command.reason);
    if !palyra_fault::planted("copies-left-behind") {
        saved_data::hand_over(txn, old_id, new_id);
    }
    extras::on_device_replaced(txn, old_id, new_id);
    // A queued run may require the new labels, or have a permit for the new name.
    runs::fill(txn, new_id);
}

fn revocation(r: &dyn Read, id: Id, already: bool, cancelled: u32) -> Reply {
    let of_record = device(r, id).map(|old| old.revoked_index);
    let index = of_record.or_else(|| Some(ban(r, id)?.revoked_index));
    Reply::Revoked(Revoked {
        index: index.unwrap_or_default(),
        already,
        cancelled,
    })
}

fn invariants(r: &dyn Read, findings: &mut Findings) {
    if replacements(r) == 0 {
        return;
    }
    for old in super::devices(r, None, usize::MAX) {
        let is_out = old.replaced_by.is_none() || old.status() == DeviceStatus::Revoked;
        findings.expect("a replaced device is revoked", is_out, || old.name.clone());
    }
}

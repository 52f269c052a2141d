//! Records which configuration set created which object, so that the set may prune it later.
//!
//! Each domain calls `release` in the entry that removes an object. Invariant: a record exists only while the object
//! that its set created exists, so a later object with the same name belongs to no set.

use crate::ids::Id;
use crate::read::Read;
use crate::reject::Reject;
use crate::shares::{self, Pool, Pooled};
use crate::tables::{OWNED, OWNED_TOTAL};
use crate::txn::Txn;
use crate::{access, check};

/// The maximum number of records of all sets: ten labels on each of 10,000 nodes.
pub const OWNED_MAX: u64 = 100_000;

/// A kind of object, in the order of an export. The numbers are part of stored keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    /// The access policy.
    AccessPolicy = 0,
    /// The worker policy.
    WorkerPolicy = 1,
    /// The approval policy.
    ApprovalPolicy = 2,
    /// The policy for devices' certificates.
    DevicePolicy = 3,
    /// The egress policy.
    Egress = 4,
    /// A provider of models.
    Provider = 5,
    /// A project.
    Project = 6,
    /// A budget.
    Budget = 7,
    /// An enrolment key that is not revoked.
    EnrolmentKey = 8,
    /// The operator labels of a device. Each label has its own record, named by [`label_name`].
    Labels = 9,
    /// A schedule.
    Schedule = 10,
    /// A receiver of notifications.
    Receiver = 11,
    /// A deployment.
    Deployment = 12,
}

named!(Kind);

/// The record of an object that a configuration set created.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Owned {
    /// The object's kind.
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    /// The object's name; empty for a policy.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The name of the set.
    #[prost(string, tag = "3")]
    pub set: String,
    /// The operator who applied the set, and whose share holds this record.
    #[prost(string, tag = "4")]
    pub operator: String,
}

impl Owned {
    /// The device and the label's name, if the object is a label.
    #[must_use]
    pub fn label(&self) -> Option<(Id, &str)> {
        let (device, label) = self
            .name
            .split_once('/')
            .filter(|_| self.kind() == Kind::Labels)?;
        Some((Id::parse(device)?, label))
    }
}

impl Pooled for Owned {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        std::iter::once((Pool::ConfigObjects, self.operator.as_str(), 1))
    }
}

/// The name under which one label of a device is recorded.
#[must_use]
pub fn label_name(device_id: Id, label: &str) -> String {
    format!("{device_id}/{label}")
}

/// The record of this object, if a set created it.
#[must_use]
pub fn owned(r: &dyn Read, kind: Kind, name: &str) -> Option<Owned> {
    OWNED.get(r, (kind as u32, name))
}

/// The records of all sets, by kind and name.
#[must_use]
pub fn all_owned(r: &dyn Read) -> Vec<Owned> {
    OWNED.list(r, (), usize::MAX)
}

/// The number of records.
pub(crate) fn total(r: &dyn Read) -> u64 {
    OWNED_TOTAL.get(r, ()).unwrap_or(0)
}

/// Records that `set` has just created the object.
pub(crate) fn record(txn: &mut Txn<'_>, set: &str, kind: Kind, name: &str) -> Result<(), Reject> {
    let count = total(txn) + 1;
    check::count("the list of objects in sets", count as usize, OWNED_MAX as usize)?;
    shares::check(txn, Pool::ConfigObjects, 1)?;
    let new = Owned {
        kind: kind.into(),
        name: name.to_owned(),
        set: set.to_owned(),
        operator: access::owner::caller(txn)?.0.operator,
    };
    shares::track(txn, None, Some(&new));
    txn.put(&OWNED, (kind as u32, name), &new);
    txn.put(&OWNED_TOTAL, (), &count);
    Ok(())
}

/// Deletes the object's record. Writes nothing if it has none, as always below feature level 5.
pub(crate) fn release(txn: &mut Txn<'_>, kind: Kind, name: &str) {
    if let Some(old) = owned(txn, kind, name) {
        shares::track(txn, Some(&old), None);
        txn.delete(&OWNED, (kind as u32, name));
        let count = total(txn) - 1;
        txn.put(&OWNED_TOTAL, (), &count);
    }
}

/// Deletes the records of these labels of a device.
pub(crate) fn release_labels<'a>(txn: &mut Txn<'_>, device_id: Id, labels: impl Iterator<Item = &'a String>) {
    for label in labels {
        release(txn, Kind::Labels, &label_name(device_id, label));
    }
}

/// Moves the records of these labels to another device, so that their sets can still prune them.
pub(crate) fn move_labels<'a>(txn: &mut Txn<'_>, from: Id, to: Id, labels: impl Iterator<Item = &'a String>) {
    let kind = Kind::Labels;
    for label in labels {
        if let Some(mut record) = owned(txn, kind, &label_name(from, label)) {
            txn.delete(&OWNED, (kind as u32, record.name.as_str()));
            record.name = label_name(to, label);
            txn.put(&OWNED, (kind as u32, record.name.as_str()), &record);
        }
    }
}

//! Saved data: the [`Schedule`] on which a deployment's machines upload encrypted copies of a bundle's data, and each
//! machine's [`Saved`] copies. A copy is a blob of [`Holder::Saved`](crate::blobs::Holder::Saved).
//!
//! A replacement takes over the copies, with an open [`Restore`] of the newest one. Copies outlive their schedule,
//! their deployment and their machine, until an admin removes them or purges the device.
//!
//! Invariants: a machine with an open restore can upload nothing, so empty data never displace a copy that it needs; a
//! copy is deleted for its age only in the entry that stores a newer one; the copies take at most half of the quota.

pub(crate) mod hooks;
mod rules;

use bytes::Bytes;
use palyra_types::rights::Permission;
use palyra_types::rights::areas::SECRETS;
use palyra_types::rights::permissions::CONFIGURE;
pub(crate) use rules::{
    add_copy, apply, check_replacement, check_upload, common_bundle, forget, hand_over,
    on_deployment_removed, suspend_restore,
};

pub use crate::commands::saved_data::{Action, Command};
use crate::deployments::{self, Deployment};
use crate::ids::{Digest, Id};
pub use crate::limits::saved_data as limits;
use crate::nodes;
use crate::read::Read;
use crate::tables::{SAVE_SCHEDULES, SAVED_DATA, Text};

/// The right to read copies, and to decide where they go. An application's data are as private as its secrets.
pub const RIGHT: Permission<'static> = CONFIGURE.on(SECRETS);
/// The name under which the copies count against the quota of blobs. No operator can have it.
pub const OWNER: &str = "(saved data)";

/// How the machines of one deployment save their data.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Schedule {
    /// The deployment's name.
    #[prost(string, tag = "1")]
    pub deployment: String,
    /// The time between two copies; 0 in a command that ends the schedule.
    #[prost(uint64, tag = "2")]
    pub every_ms: u64,
    /// How many copies of each machine are kept.
    #[prost(uint32, tag = "3")]
    pub keep: u32,
    /// The size of the largest copy.
    #[prost(uint64, tag = "4")]
    pub max_bytes: u64,
    /// When the deployment began to save. Ignored in a command.
    #[prost(uint64, tag = "5")]
    pub since: u64,
}

/// One copy of a bundle's data.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SavedCopy {
    /// The blob.
    #[prost(message, required, tag = "1")]
    pub digest: Digest,
    /// Its size.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// When the upload was committed.
    #[prost(uint64, tag = "3")]
    pub saved_at: u64,
    /// The machine that made it, whose key encrypts it.
    #[prost(message, required, tag = "4")]
    pub saved_by: Id,
    /// The version of the bundle that the machine reported.
    #[prost(string, tag = "5")]
    pub version: String,
}

/// A copy that a machine must put in the place of its data.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Restore {
    /// The copy.
    #[prost(message, required, tag = "1")]
    pub digest: Digest,
    /// The log index of the entry that asked for it.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// Set if the cluster was itself restored, or if the requester has lost the right. A machine that already runs the
    /// bundle then keeps its data, until an admin repeats or cancels the restore. A new machine still needs the copy.
    #[prost(bool, tag = "3")]
    pub is_suspended: bool,
}

impl Restore {
    /// The text by which a machine knows that it has done this restore. A restored cluster uses indexes again.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{}-{}", self.index, self.digest)
    }
}

/// The copies of one bundle's data that belong to one machine.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Saved {
    /// The machine.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The bundle's name.
    #[prost(string, tag = "2")]
    pub bundle: String,
    /// The copies, the newest first; at least one.
    #[prost(message, repeated, tag = "3")]
    pub copies: Vec<SavedCopy>,
    /// The restore that the machine has not confirmed.
    #[prost(message, optional, tag = "4")]
    pub restore: Option<Restore>,
}

impl Saved {
    /// The id under which [`crate::rights`] records who has asked for the open restore.
    #[must_use]
    pub fn origin_id(&self) -> String {
        format!("{}/{}", self.device_id, self.bundle)
    }

    /// The copy with this digest.
    #[must_use]
    pub fn copy(&self, digest: Digest) -> Option<&SavedCopy> {
        self.copies.iter().find(|copy| copy.digest == digest)
    }
}

/// Starts, changes or ends a deployment's schedule. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetSchedule {
    /// The schedule.
    #[prost(message, required, tag = "1")]
    pub schedule: Schedule,
    /// A new seed for the keys. It is stored in [`crate::vault::Keks::seed_sealed`] only if that is empty.
    #[prost(bytes = "bytes", tag = "2")]
    pub seed_sealed: Bytes,
}

/// Opens a [`Restore`] of one of a machine's copies, or cancels the open one. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RequestRestore {
    /// The machine.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The bundle's name.
    #[prost(string, tag = "2")]
    pub bundle: String,
    /// The copy.
    #[prost(message, required, tag = "3")]
    pub digest: Digest,
    /// Ends the open restore instead, whichever copy it has.
    #[prost(bool, tag = "4")]
    pub cancel: bool,
}

/// Ends a [`Restore`], if it is still the open one. Actor: that node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ConfirmRestore {
    /// The machine.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The bundle's name.
    #[prost(string, tag = "2")]
    pub bundle: String,
    /// The restore.
    #[prost(message, required, tag = "3")]
    pub restore: Restore,
}

/// Deletes a machine's copies of one bundle. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveCopies {
    /// The machine.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The bundle's name.
    #[prost(string, tag = "2")]
    pub bundle: String,
}

/// The schedule of the deployment with this name.
#[must_use]
pub fn schedule(r: &dyn Read, deployment: &str) -> Option<Schedule> {
    SAVE_SCHEDULES.get(r, deployment)
}

/// All schedules, each with its deployment.
#[must_use]
pub fn schedules(r: &dyn Read) -> Vec<(Schedule, Deployment)> {
    let all = SAVE_SCHEDULES.list(r, (), usize::MAX).into_iter();
    all.filter_map(|schedule| {
        let deployment = deployments::deployment(r, &schedule.deployment)?;
        Some((schedule, deployment))
    })
    .collect()
}

/// The schedule on which a machine saves a bundle's data: that of the first deployment which selects it.
#[must_use]
pub fn schedule_for(r: &dyn Read, device_id: Id, bundle: &str) -> Option<Schedule> {
    let mut all = schedules(r).into_iter();
    let found = all.find(|(_, deployment)| {
        deployment.bundle == bundle && nodes::is_selected_by(r, device_id, deployment)
    });
    found.map(|(schedule, _)| schedule)
}

/// A machine's copies of one bundle.
#[must_use]
pub fn saved(r: &dyn Read, device_id: Id, bundle: &str) -> Option<Saved> {
    SAVED_DATA.get(r, (device_id, Text(bundle)))
}

/// A machine's copies of all bundles.
#[must_use]
pub fn of_device(r: &dyn Read, device_id: Id) -> Vec<Saved> {
    SAVED_DATA.list(r, device_id, usize::MAX)
}

/// The copies of all machines.
#[must_use]
pub fn all(r: &dyn Read) -> Vec<Saved> {
    SAVED_DATA.list(r, (), usize::MAX)
}

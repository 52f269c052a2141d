//! The index of the devices that are suspected of being cloned, so that a status need not read every device.

use std::ops::ControlFlow;

use super::{Device, DeviceStatus, device};
use crate::ids::Id;
use crate::read::Read;
use crate::tables::{DEVICES, SUSPECTED_CLONES};
use crate::txn::Txn;
use crate::{Feature, cluster};

fn is_suspected(device: &Device) -> bool {
    device.suspicion.is_some() && device.status() == DeviceStatus::Trusted
}

/// The trusted devices that are suspected of being cloned.
#[must_use]
pub fn suspected_clones(r: &dyn Read) -> Vec<Device> {
    let indexed = SUSPECTED_CLONES.ids(r, (), None, usize::MAX).into_iter();
    // Pairing a device again ends its suspicion, and leaves it in the index.
    indexed
        .filter_map(|id| device(r, id))
        .filter(is_suspected)
        .collect()
}

pub(super) fn add(txn: &mut Txn<'_>, id: Id) {
    if cluster::has(txn, Feature::SuspectedClones) {
        txn.mark(&SUSPECTED_CLONES, id);
    }
}

pub(super) fn remove(txn: &mut Txn<'_>, id: Id) {
    if SUSPECTED_CLONES.has(txn, id) {
        txn.delete(&SUSPECTED_CLONES, id);
    }
}

/// Indexes the suspicions that arose below the feature level of the index.
pub(crate) fn index_existing(txn: &mut Txn<'_>) {
    let mut found = Vec::new();
    DEVICES.visit(txn, (), None, &mut |_, value| {
        let device = DEVICES.decode(value);
        if is_suspected(&device) {
            found.push(device.id);
        }
        ControlFlow::Continue(())
    });
    for id in found {
        txn.mark(&SUSPECTED_CLONES, id);
    }
}

//! Moves the schedules of a replaced machine to its successor.

use std::ops::ControlFlow;

use super::store::put;
use super::{Schedule, Spec, Target};
use crate::ids::Id;
use crate::read::Read;
use crate::tables::SCHEDULES;
use crate::txn::Txn;

/// The devices of the schedule's job, or of the jobs that its task may start.
fn devices(spec: &mut Spec) -> impl Iterator<Item = &mut Id> {
    let tools = spec.task.iter_mut().flat_map(|task| task.spec.targets());
    let targets = spec.target.iter_mut().chain(tools);
    targets.filter_map(|target| match target {
        Target::Job(job) => Some(&mut job.device_id),
        Target::Run(_) => None,
    })
}

/// The schedules that start jobs on this one device, and not on a selection.
#[must_use]
pub fn of_device(r: &dyn Read, device_id: Id) -> Vec<Schedule> {
    let mut found = Vec::new();
    SCHEDULES.visit(r, (), None, &mut |_, value| {
        let mut schedule = SCHEDULES.decode(value);
        if devices(&mut schedule.spec).any(|id| *id == device_id) {
            found.push(schedule);
        }
        ControlFlow::Continue(())
    });
    found
}

/// The schedules keep their owners, whose rights on the new device are checked at each occurrence.
pub(crate) fn on_device_replaced(txn: &mut Txn<'_>, old_id: Id, new_id: Id) {
    for mut schedule in of_device(txn, old_id) {
        for id in devices(&mut schedule.spec).filter(|id| **id == old_id) {
            *id = new_id;
        }
        // A firing that is on its way was judged for the old device.
        schedule.revision = txn.index;
        schedule.failures = 0;
        txn.emit("schedule.moved", &schedule.name, [("device", new_id.to_string())]);
        put(txn, &schedule.name, Some(&schedule));
    }
}

//! Applies the commands about saved data, and its part of an upload, a replacement and a purge.

use super::{
    Action, ConfirmRestore, OWNER, RIGHT, RemoveCopies, RequestRestore, Restore, Saved, SavedCopy, Schedule,
    SetSchedule, limits, of_device, saved, schedule, schedule_for,
};
use crate::blobs::{self, Holder, size_text};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::{self, Kind};
use crate::shares::Pool;
use crate::tables::{SAVE_SCHEDULES, SAVED_DATA, Text};
use crate::txn::Txn;
use crate::{Actor, check, deployments, duration, identity, nodes, vault};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::SetSchedule(command) => set_schedule(txn, command)?,
        Action::RequestRestore(command) => request_restore(txn, command)?,
        Action::ConfirmRestore(command) => confirm_restore(txn, command)?,
        Action::RemoveCopies(RemoveCopies { device_id, bundle }) => {
            let record = find(txn, *device_id, bundle)?;
            remove_copies(txn, &record);
        }
    }
    Ok(Reply::done())
}

fn check_bundle(bundle: &str) -> Result<(), Reject> {
    if check::is_short_name(bundle) {
        return Ok(());
    }
    Err(check::invalid("the bundle", &"it is not a name"))
}

fn find(r: &dyn Read, device_id: Id, bundle: &str) -> Result<Saved, Reject> {
    check_bundle(bundle)?;
    saved(r, device_id, bundle).ok_or_else(|| no_copy(r, device_id, bundle))
}

fn no_copy(r: &dyn Read, device_id: Id, bundle: &str) -> Reject {
    let name = identity::device_name(r, device_id).unwrap_or(device_id.to_string());
    Reject::new(Code::NoSavedCopy, [&name, &bundle])
}

fn store(txn: &mut Txn<'_>, record: &Saved) {
    txn.put(&SAVED_DATA, (record.device_id, Text(&record.bundle)), record);
}

fn release(txn: &mut Txn<'_>, bundle: &str, copies: &[SavedCopy]) {
    for copy in copies {
        blobs::release_one(txn, &Holder::Saved(bundle.to_owned()), copy.digest);
    }
}

fn remove_copies(txn: &mut Txn<'_>, record: &Saved) {
    let detail = [
        ("bundle", record.bundle.clone()),
        ("copies", record.copies.len().to_string()),
    ];
    txn.emit("data.removed", record.device_id, detail);
    release(txn, &record.bundle, &record.copies);
    rights::release(txn, Kind::DataRestore, record.origin_id());
    txn.delete(&SAVED_DATA, (record.device_id, Text(&record.bundle)));
}

fn check_schedule(new: &Schedule) -> Result<(), Reject> {
    if !(limits::EVERY_MIN..=limits::EVERY_MAX).contains(&new.every_ms) {
        let [given, least, most] = [new.every_ms, limits::EVERY_MIN, limits::EVERY_MAX].map(duration);
        let cause = format_args!("{given} is not between {least} and {most}");
        Err(check::invalid("the interval", &cause))
    } else if !(1..=limits::KEEP_MAX).contains(&new.keep) {
        let cause = format_args!("a machine can have 1 to {} copies", limits::KEEP_MAX);
        Err(check::invalid("the number of copies", &cause))
    } else if !(1..=blobs::SIZE_MAX).contains(&new.max_bytes) {
        let cause = format_args!("a copy can have up to {}", size_text(blobs::SIZE_MAX));
        Err(check::invalid("the size", &cause))
    } else {
        Ok(())
    }
}

fn set_schedule(txn: &mut Txn<'_>, command: &SetSchedule) -> Result<(), Reject> {
    let name = command.schedule.deployment.as_str();
    let found = check::is_short_name(name)
        .then(|| deployments::deployment(txn, name))
        .flatten();
    found.ok_or_else(|| Reject::new(Code::NoSuchDeployment, [&check::quoted(name)]))?;
    let before = schedule(txn, name);
    if command.schedule.every_ms == 0 {
        if before.is_some() {
            txn.delete(&SAVE_SCHEDULES, name);
            txn.emit("data.unscheduled", name, []);
        }
        return Ok(());
    }
    let after = Schedule {
        since: before.as_ref().map_or(txn.now, |before| before.since),
        ..command.schedule.clone()
    };
    check_schedule(&after)?;
    check::bytes("the sealed seed", &command.seed_sealed, crate::limits::SEALED_MAX)?;
    if before.as_ref() == Some(&after) {
        return Ok(());
    }
    vault::store_first_seed(txn, &command.seed_sealed);
    txn.put(&SAVE_SCHEDULES, name, &after);
    let detail = [
        ("every", duration(after.every_ms)),
        ("keep", after.keep.to_string()),
        ("max_size", size_text(after.max_bytes)),
    ];
    txn.emit("data.scheduled", name, detail);
    Ok(())
}

fn open_restore(txn: &mut Txn<'_>, mut record: Saved, digest: Digest, is_suspended: bool) {
    record.restore = Some(Restore {
        digest,
        index: txn.index,
        is_suspended,
    });
    store(txn, &record);
    let detail = [("bundle", record.bundle), ("digest", digest.to_string())];
    txn.emit("data.restore_requested", record.device_id, detail);
}

fn request_restore(txn: &mut Txn<'_>, command: &RequestRestore) -> Result<(), Reject> {
    let mut record = find(txn, command.device_id, &command.bundle)?;
    if command.cancel {
        if record.restore.take().is_some() {
            rights::release(txn, Kind::DataRestore, record.origin_id());
            store(txn, &record);
            txn.emit(
                "data.restore_cancelled",
                command.device_id,
                [("bundle", record.bundle)],
            );
        }
        return Ok(());
    } else if record.copy(command.digest).is_none() {
        return Err(no_copy(txn, command.device_id, &command.bundle));
    }
    rights::release(txn, Kind::DataRestore, record.origin_id());
    rights::record(txn, Kind::DataRestore, record.origin_id());
    open_restore(txn, record, command.digest, false);
    Ok(())
}

fn confirm_restore(txn: &mut Txn<'_>, command: &ConfirmRestore) -> Result<(), Reject> {
    let mut record = find(txn, command.device_id, &command.bundle)?;
    // The restore may have been suspended while the machine performed it.
    if record
        .restore
        .take()
        .is_some_and(|open| open.id() == command.restore.id())
    {
        rights::release(txn, Kind::DataRestore, record.origin_id());
        store(txn, &record);
        let detail = [
            ("bundle", record.bundle),
            ("digest", command.restore.digest.to_string()),
        ];
        txn.emit("data.restored", command.device_id, detail);
    }
    Ok(())
}

/// Checks that a machine may upload this copy now. A copy that it has already always passes.
pub(crate) fn check_upload(
    r: &dyn Read,
    device_id: Id,
    bundle: &str,
    (digest, size): (Digest, u64),
) -> Result<(), Reject> {
    let refuse = |cause: &str| Err(Reject::new(Code::SavingRefused, [&bundle, &cause]));
    let record = saved(r, device_id, bundle).unwrap_or_default();
    if record.copy(digest).is_some() {
        return Ok(());
    }
    let Some(schedule) = schedule_for(r, device_id, bundle) else {
        return refuse("no deployment with a schedule selects the machine");
    };
    if record.restore.is_some() && !palyra_fault::planted("upload-before-restore") {
        return refuse("the machine must restore a copy first");
    } else if size > schedule.max_bytes {
        return refuse(&format!(
            "the copy is larger than {}",
            size_text(schedule.max_bytes)
        ));
    } else if blobs::reference(r, &Holder::Saved(bundle.to_owned()), digest).is_some() {
        return refuse("the copy is that of another machine");
    }
    // The copies that this one displaces make room, so a full quota does not stop the machines that are within it.
    let displaced = record.copies.iter().skip(schedule.keep as usize - 1);
    let growth = [
        (
            Pool::BlobBytes,
            size.saturating_sub(displaced.clone().map(|copy| copy.size).sum()),
        ),
        (
            Pool::BlobReferences,
            1_u64.saturating_sub(displaced.count() as u64),
        ),
    ];
    for (pool, more) in growth.into_iter().filter(|(_, more)| *more > 0) {
        let quota = pool.capacity(r);
        if pool.held(r, OWNER, 0) + more > quota / 2 || pool.used(r, 0) + more > quota {
            return refuse("the quota of blobs is full, or saved data take half of it");
        }
    }
    Ok(())
}

/// Records a copy that has passed [`check_upload`], and deletes those that the schedule no longer keeps.
///
/// Rejects a copy that comes long before its time, so that a machine cannot displace all its copies at once.
pub(crate) fn add_copy(
    txn: &mut Txn<'_>,
    device_id: Id,
    bundle: &str,
    (digest, size): (Digest, u64),
) -> Result<(), Reject> {
    let mut record = saved(txn, device_id, bundle).unwrap_or_default();
    let Some(schedule) = schedule_for(txn, device_id, bundle).filter(|_| record.copy(digest).is_none())
    else {
        return Ok(());
    };
    if record
        .copies
        .first()
        .is_some_and(|newest| txn.now < newest.saved_at + schedule.every_ms / 2)
    {
        return Err(Reject::new(
            Code::SavingRefused,
            [&bundle, &"the next copy is not due yet"],
        ));
    }
    let mut facts = nodes::reported_facts(txn, device_id).values;
    let version = facts
        .remove(&palyra_types::facts::bundle(bundle))
        .unwrap_or_default();
    let new = SavedCopy {
        digest,
        size,
        saved_at: txn.now,
        saved_by: device_id,
        version: check::cut(version, crate::limits::SHORT_NAME_MAX),
    };
    record.device_id = device_id;
    bundle.clone_into(&mut record.bundle);
    record.copies.insert(0, new);
    let displaced = record
        .copies
        .split_off(record.copies.len().min(schedule.keep as usize));
    release(txn, bundle, &displaced);
    store(txn, &record);
    Ok(())
}

/// Refuses to give a machine's copies to another, unless the actor could read them.
pub(crate) fn check_replacement(txn: &Txn<'_>, old_id: Id, name: &str) -> Result<(), Reject> {
    if of_device(txn, old_id).is_empty() || txn.may(RIGHT) {
        return Ok(());
    }
    Err(Reject::new(Code::SavedDataGuardsMachine, [&name]))
}

/// A bundle of which both machines have copies.
pub(crate) fn common_bundle(r: &dyn Read, old_id: Id, new_id: Id) -> Option<String> {
    let mut bundles = of_device(r, old_id).into_iter().map(|record| record.bundle);
    bundles.find(|bundle| saved(r, new_id, bundle).is_some())
}

impl Saved {
    /// The copy that a replacement of the machine restores: the one that an admin has chosen, or else the newest.
    #[must_use]
    pub fn copy_for_successor(&self) -> Option<&SavedCopy> {
        let chosen = self.restore.filter(|restore| !restore.is_suspended);
        chosen
            .and_then(|restore| self.copy(restore.digest))
            .or(self.copies.first())
    }

    /// Whether the machine has saved nothing since the cluster was restored. The lost cluster may then have replaced
    /// it already, and its successor may have newer data.
    #[must_use]
    pub fn may_be_outdated(&self, r: &dyn Read) -> bool {
        let saved_at = self.copies.first().map_or(0, |newest| newest.saved_at);
        crate::backup::restoration(r.whole()).is_some_and(|restoration| saved_at <= restoration.at)
    }
}

/// Gives the copies of a replaced machine to its successor, and has it restore one.
pub(crate) fn hand_over(txn: &mut Txn<'_>, old_id: Id, new_id: Id) {
    for mut record in of_device(txn, old_id) {
        let is_suspended = record.may_be_outdated(txn);
        txn.delete(&SAVED_DATA, (old_id, Text(&record.bundle)));
        rights::release(txn, Kind::DataRestore, record.origin_id());
        record.device_id = new_id;
        if let Some(digest) = record.copy_for_successor().map(|copy| copy.digest) {
            open_restore(txn, record, digest, is_suspended);
        }
    }
}

/// Suspends the restore with this [`Saved::origin_id`], and describes it. Cancelling the restore instead could start
/// a new machine without its data.
pub(crate) fn suspend_restore(txn: &mut Txn<'_>, id: &str, reason: &str) -> Option<String> {
    let (device, bundle) = id.split_once('/')?;
    let mut record = saved(txn, Id::parse(device)?, bundle)?;
    let restore = record.restore.as_mut().filter(|restore| !restore.is_suspended)?;
    restore.is_suspended = true;
    store(txn, &record);
    let detail = [("bundle", bundle.to_owned()), ("reason", reason.to_owned())];
    txn.emit("data.restore_suspended", record.device_id, detail);
    let node = identity::device_name(txn, record.device_id).unwrap_or(device.to_owned());
    Some(format!("{bundle} on {node}"))
}

/// Suspends the open restores of a restored cluster, because the lost cluster may have ended them.
pub(super) fn on_restore(txn: &mut Txn<'_>, _: &str) {
    txn.change_all(&SAVED_DATA, |record| {
        if let Some(restore) = &mut record.restore {
            restore.is_suspended = true;
        }
    });
}

/// Ends the saving of a deployment that is being removed. That needs the same right as `palyra data save --off`.
pub(crate) fn on_deployment_removed(txn: &mut Txn<'_>, name: &str) -> Result<(), Reject> {
    if schedule(txn, name).is_some() {
        rights::require(txn, txn.actor, RIGHT)?;
        txn.delete(&SAVE_SCHEDULES, name);
        txn.emit("data.unscheduled", name, []);
    }
    Ok(())
}

/// Deletes the copies of a purged device. An operator needs the same right as for `palyra data rm`.
pub(crate) fn forget(txn: &mut Txn<'_>, device_id: Id) -> Result<(), Reject> {
    for record in of_device(txn, device_id) {
        if matches!(txn.actor, Actor::Operator { .. }) {
            rights::require(txn, txn.actor, RIGHT)?;
        }
        remove_copies(txn, &record);
    }
    Ok(())
}

//! Applies the backup commands.

use super::{Action, Record, Schedule, SetSchedule, backups, hold, readmit};
use crate::limits::{self, BACKUP_TEXT_MAX};
use crate::reject::Reject;
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{Feature, check, cluster, tables};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::SetSchedule(command) => set_schedule(txn, command)?,
        Action::Export(_) => export(txn),
        Action::Record(command) => record(txn, command)?,
        Action::Readmit(command) => readmit::readmit(txn, command)?,
        Action::Open(command) => hold::open(txn, command)?,
    }
    Ok(Reply::done())
}

fn set_schedule(txn: &mut Txn<'_>, command: &SetSchedule) -> Result<(), Reject> {
    let mut known = backups(txn);
    match (&command.schedule, &known.schedule) {
        (Some(new), _) => {
            check_schedule(new)?;
            let detail = [
                ("every_ms", new.every.to_string()),
                ("keep", new.keep.to_string()),
                ("endpoint", new.s3_endpoint.clone()),
            ];
            if new.log || new.blobs {
                let [every, keep, endpoint] = detail;
                let log = ("log", new.log.to_string());
                let blobs = ("blobs", new.blobs.to_string());
                txn.emit(
                    "backup.schedule_set",
                    &new.target,
                    [every, keep, endpoint, log, blobs],
                );
            } else {
                txn.emit("backup.schedule_set", &new.target, detail);
            }
        }
        (None, Some(old)) => txn.emit("backup.schedule_removed", &old.target, []),
        (None, None) => return Ok(()),
    }
    known.schedule.clone_from(&command.schedule);
    (known.revision, known.scheduled_at) = (txn.index, 0);
    (known.failure, known.failed_step) = Default::default();
    txn.put(&tables::BACKUPS, (), &known);
    Ok(())
}

/// Makes a backup due after the root CAs or the KEK change. A backup that started before the change does not count.
pub(crate) fn make_due(txn: &mut Txn<'_>) {
    let mut known = backups(txn);
    if known.schedule.is_some() {
        (known.revision, known.scheduled_at) = (txn.index, 0);
        txn.put(&tables::BACKUPS, (), &known);
    }
}

/// Requests a backup when a new KEK comes into use, and records whether that KEK has been exported.
pub(crate) fn on_rekey(txn: &mut Txn<'_>, is_exported: bool) {
    make_due(txn);
    if is_exported {
        on_kek_exported(txn);
    } else if cluster::has(txn, Feature::KekExportWarning) {
        let mut known = backups(txn);
        if known.unexported_since == 0 {
            known.unexported_since = txn.index;
            txn.put(&tables::BACKUPS, (), &known);
        }
    }
}

/// Clears `unexported_since` when the current KEK is exported.
pub(crate) fn on_kek_exported(txn: &mut Txn<'_>) {
    let mut known = backups(txn);
    if std::mem::take(&mut known.unexported_since) != 0 {
        txn.put(&tables::BACKUPS, (), &known);
    }
}

fn check_schedule(schedule: &Schedule) -> Result<(), Reject> {
    if !limits::BACKUP_EVERY.contains(&schedule.every) {
        return Err(check::invalid(
            "the interval",
            &"from a minute to a year are allowed",
        ));
    }
    check::filled("the target", &schedule.target, limits::REASON_MAX)?;
    check::text("the endpoint", &schedule.s3_endpoint, limits::REASON_MAX)?;
    check::text("the region", &schedule.s3_region, limits::SHORT_NAME_MAX)?;
    check::text("the access key", &schedule.s3_access_key, limits::REASON_MAX)?;
    let mut is_for_a_store =
        !schedule.s3_endpoint.is_empty() || !schedule.s3_secret_sealed.is_empty() || schedule.s3_virtual_host;
    for (field, value, max) in [
        (
            "the session token",
            &schedule.s3_token_sealed[..],
            limits::SEALED_MAX,
        ),
        (
            "the CA certificate",
            schedule.s3_ca.as_bytes(),
            limits::BACKUP_CA_MAX,
        ),
    ] {
        if !value.is_empty() {
            check::bytes(field, value, max)?;
            is_for_a_store = true;
        }
    }
    match schedule.bucket() {
        Some((bucket, _)) => {
            check::filled("the bucket", bucket, limits::SHORT_NAME_MAX)?;
            check::filled("the access key", &schedule.s3_access_key, limits::REASON_MAX)?;
            check::bytes("the secret key", &schedule.s3_secret_sealed, limits::SEALED_MAX)
        }
        None if is_for_a_store => Err(check::invalid(
            "the target",
            &"an endpoint and keys need s3://BUCKET/PREFIX",
        )),
        None if schedule.target.starts_with('/') => Ok(()),
        None => Err(check::invalid(
            "the target",
            &"it is neither an absolute folder nor s3://BUCKET/PREFIX",
        )),
    }
}

fn export(txn: &mut Txn<'_>) {
    let mut known = backups(txn);
    known.exported_at = txn.now;
    txn.put(&tables::BACKUPS, (), &known);
    txn.emit("backup.exported", txn.index, []);
}

fn record(txn: &mut Txn<'_>, command: &Record) -> Result<(), Reject> {
    check::text("the failure", &command.failure, BACKUP_TEXT_MAX)?;
    let mut known = backups(txn);
    if let Some(backup) = &command.backup {
        check::filled("the location", &backup.location, BACKUP_TEXT_MAX)?;
        if backup.index >= txn.index {
            return Err(check::invalid("the index", &"the log has not come so far"));
        }
        let mut backup = backup.clone();
        backup.taken_at = backup.taken_at.min(txn.now);
        let detail = [
            ("location", backup.location.clone()),
            ("size", backup.size.to_string()),
        ];
        if command.tried {
            known.tried_at = txn.now;
            txn.emit("backup.verified", backup.index, detail);
        } else if !command.is_retry {
            txn.emit("backup.saved", backup.index, detail);
        }
        if known
            .newest
            .as_ref()
            .is_none_or(|newest| newest.index < backup.index)
        {
            known.newest = Some(backup);
        }
    } else if command.failure.is_empty() {
        return Err(check::invalid("the backup", &"it is missing"));
    }
    if !command.failure.is_empty() {
        txn.emit("backup.failed", "schedule", [("cause", command.failure.clone())]);
    }
    if command.revision != 0 && command.revision == known.revision {
        if !command.is_retry {
            known.scheduled_at = txn.now;
        }
        known.failed_step = command.failed_step;
        known.failure.clone_from(&command.failure);
    }
    txn.put(&tables::BACKUPS, (), &known);
    Ok(())
}

//! The work on a key's devices that takes many entries: revoking them all, and removing ephemeral ones.
//!
//! The state records what is left to do, so a new leader continues it. An ephemeral device is checked at the earliest
//! time at which it could have been offline for long enough, so attaching and detaching cost nothing extra.

use super::rules::known;
use super::{EnrolmentKey, KEY_SWEEP_BATCH, key_devices};
use crate::duration;
use crate::identity::{self, Device, PurgeDevice, RemoveDevice, RevokeDevice};
use crate::ids::Id;
use crate::nodes::{self, NodeStatus};
use crate::read::Read;
use crate::reject::Reject;
use crate::reply::{Counted, Reply};
use crate::txn::Txn;
use crate::{Command, backup, check, limits, tables};

/// The number of bans above which an ephemeral device's ban is purged at once. The rest are left for operators.
const BANS_KEPT: u64 = limits::BANS / 2;

/// Whether [`super::SweepKeys`] has work at `now`.
#[must_use]
pub fn keys_need_sweep(r: &dyn Read, now: u64) -> bool {
    let now = crate::clock::deletion_time(r, now);
    revoking(r).is_some() || tables::EPHEMERAL_DUE.next_due(r).is_some_and(|at| at <= now)
}

fn revoking(r: &dyn Read) -> Option<Id> {
    tables::KEYS_REVOKING.ids(r, (), None, 1).pop()
}

pub(crate) fn sweep(txn: &mut Txn<'_>) -> Result<Reply, Reject> {
    let count = match revoking(txn) {
        Some(id) => {
            let key = known(txn, id)?;
            revoke_batch(txn, &key)?
        }
        None => {
            let now = crate::clock::deletion_time(txn, txn.now);
            let due = tables::EPHEMERAL_DUE.due_keys(txn, now, KEY_SWEEP_BATCH);
            for &(at, id) in &due {
                txn.delete(&tables::EPHEMERAL_DUE, (at, id));
                if let Some(next) = check_ephemeral(txn, id)? {
                    txn.mark(&tables::EPHEMERAL_DUE, (next, id));
                }
            }
            due.len()
        }
    };
    Ok(Reply::Counted(Counted { count: count as u32 }))
}

/// Revokes the next batch of a key's devices, and returns their number.
pub(super) fn revoke_batch(txn: &mut Txn<'_>, key: &EnrolmentKey) -> Result<usize, Reject> {
    let mut reason = format!("{} revoked enrolment key {}", key.revoked_by, key.name);
    if !key.reason.is_empty() {
        reason = format!("{reason}: {}", key.reason);
    }
    let reason = check::cut(reason, limits::REASON_MAX);
    let ids = key_devices(txn, key.id, None, KEY_SWEEP_BATCH);
    for &device_id in &ids {
        let reason = reason.clone();
        Command::from(RevokeDevice { device_id, reason }).apply(txn)?;
    }
    Ok(ids.len())
}

/// Removes an ephemeral device or purges its ban, if that is due. Returns when to check it again.
fn check_ephemeral(txn: &mut Txn<'_>, device_id: Id) -> Result<Option<u64>, Reject> {
    let is_crowded = nodes::totals(txn).bans > BANS_KEPT;
    if let Some(ban) = identity::ban(txn, device_id) {
        if ban.expires_at > crate::clock::deletion_time(txn, txn.now) && !is_crowded {
            return Ok(Some(ban.expires_at));
        }
        let purge = PurgeDevice {
            device_id,
            reason: "the device was ephemeral".to_owned(),
            force: true,
        };
        return Command::from(purge).apply(txn).map(|_| None);
    }
    let Some(device) = identity::device(txn, device_id).filter(|device| device.ephemeral_ms != 0) else {
        return Ok(None);
    };
    let due = offline_since(txn, &device) + device.ephemeral_ms;
    if due > crate::clock::deletion_time(txn, txn.now) {
        return Ok(Some(due));
    }
    let reason = format!(
        "the ephemeral device was offline for {}",
        duration(device.ephemeral_ms)
    );
    if nodes::totals(txn).bans >= limits::BANS {
        Command::from(RevokeDevice { device_id, reason }).apply(txn)?;
        return Ok(Some(txn.now + limits::DAY));
    }
    let remove = RemoveDevice {
        device_id,
        reason,
        revoke: true,
    };
    Command::from(remove).apply(txn)?;
    let expires_at = identity::ban(txn, device_id).map_or(0, |ban| ban.expires_at);
    Ok(Some(if is_crowded { txn.now } else { expires_at }))
}

/// When a device went offline; now if it is connected or may still reconnect. A restored cluster does not know what
/// happened before the restore.
fn offline_since(txn: &Txn<'_>, device: &Device) -> u64 {
    let since = nodes::node(txn, device.id).map_or(0, |node| match node.status() {
        NodeStatus::Online | NodeStatus::Suspect => txn.now,
        NodeStatus::Offline => node.status_since,
        NodeStatus::Gone => node.last_seen_at,
    });
    let restored_at = backup::restoration(txn).map_or(0, |restored| restored.serves_nodes_since(txn.now));
    since.max(device.paired_at).max(restored_at)
}

//! [`Hold`]: a restored cluster admits only its new admin and starts no work, until that admin opens it.
//!
//! A backup does not know what was revoked after it. The hold gives the admin time to repeat those revocations.
//! Invariants: only a restore begins a hold, so no caller or background loop can have passed an earlier check; a
//! restore of a held state is held too; the hold always has an active admin.

use super::restoration;
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;
use crate::{check, limits, tables};

/// The hold of a restored cluster. From feature level 7.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Hold {
    /// The only operator who is admitted.
    #[prost(string, tag = "1")]
    pub admin: String,
    /// The id of the lost cluster, under which its audit export has the later rows.
    #[prost(message, required, tag = "2")]
    pub former_cluster_id: Id,
    /// The last log index of that cluster in the restored state.
    #[prost(uint64, tag = "3")]
    pub last_index: u64,
}

/// Ends the hold. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Open {
    /// The reason, for the journal.
    #[prost(string, tag = "1")]
    pub reason: String,
}

/// The hold, while the cluster is held.
#[must_use]
pub fn hold(r: &dyn Read) -> Option<Hold> {
    restoration(r)?.hold
}

/// Refuses whatever a held cluster does not do for anyone.
///
/// # Errors
/// [`Code::ClusterHeld`].
pub fn check_open(r: &dyn Read) -> Result<(), Reject> {
    hold(r).map_or(Ok(()), |hold| Err(hold.refusal()))
}

/// Refuses every operator of a held cluster but its admin.
///
/// # Errors
/// [`Code::ClusterHeld`].
pub fn check_open_to(r: &dyn Read, operator: &str) -> Result<(), Reject> {
    match hold(r) {
        Some(hold) if hold.admin != operator => Err(hold.refusal()),
        _ => Ok(()),
    }
}

impl Hold {
    /// The error for a caller who must wait.
    #[must_use]
    pub fn refusal(&self) -> Reject {
        Reject::new(Code::ClusterHeld, [&self.admin])
    }
}

/// Refuses the removal of the only operator who could open the cluster.
pub(crate) fn check_removal(r: &dyn Read, operator: &str) -> Result<(), Reject> {
    match hold(r) {
        Some(hold) if hold.admin == operator => Err(hold.refusal()),
        _ => Ok(()),
    }
}

/// Passes the hold to an admin that was recovered on a replica's machine, so that a lost credential is no lockout.
pub(crate) fn pass_hold(txn: &mut Txn<'_>, admin: &str) {
    if let Some(mut restored) = restoration(txn)
        && let Some(hold) = &mut restored.hold
    {
        admin.clone_into(&mut hold.admin);
        txn.put(&tables::RESTORATION, (), &restored);
    }
}

pub(super) fn open(txn: &mut Txn<'_>, command: &Open) -> Result<(), Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let Some(mut restored) = restoration(txn).filter(|restored| restored.hold.is_some()) else {
        return Ok(());
    };
    restored.hold = None;
    restored.opened_at = txn.now;
    txn.put(&tables::RESTORATION, (), &restored);
    txn.emit(
        "cluster.opened",
        restored.cluster_id,
        [("reason", command.reason.clone())],
    );
    Ok(())
}

//! Waits for the background writes that a replica makes at startup.

use palyra_replica::Replica;
use palyra_state::ca;

use crate::support::until;

/// Waits for the replica's startup entries (rotation step and CRLs), so that tests can count log entries exactly.
pub(crate) async fn spoken(replica: &Replica) {
    until(replica, |view| {
        ca::replica_step(view, 1) > 0 && ca::crl(view, 0, 1).is_some() && ca::crl(view, 1, 1).is_some()
    })
    .await;
}

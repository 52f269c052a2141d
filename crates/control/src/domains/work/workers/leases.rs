//! Operator handlers that list, get and revoke leases.

use palyra_proto::run::v1 as wire;
use palyra_state::runs::{self as records, Cleanup, Lease, RevokeLease};
use palyra_state::{Code, Id, Read, Reject, tables};

use crate::base::caller::Caller;
use crate::base::convert::run::scope;
use crate::base::error::Error;
use crate::base::selector;
use crate::base::selector::device_name;
use crate::components::lists::{Query, kinds};
use crate::control::Control;

impl Control {
    /// Returns one lease, by id or id prefix.
    pub async fn get_lease(
        &self,
        _caller: &Caller,
        request: wire::GetLeaseRequest,
    ) -> Result<wire::GetLeaseResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::lease_id(&view, &request.id)?;
        Ok(wire::GetLeaseResponse {
            lease: Some(lease_of(&view, id)?),
            read: Some(info),
        })
    }

    /// Returns one page of the matching leases. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_leases(
        &self,
        caller: &Caller,
        request: wire::ListLeasesRequest,
    ) -> Result<wire::ListLeasesResponse, Error> {
        let mut query = Query::new(
            &kinds::LEASES,
            request.query,
            request.page.as_ref(),
            &request.state,
        )?;
        crate::base::viewer::check_selector(caller, &query.selector)?;
        let (view, info) = self.read(request.read).await?;
        query.node = selector::node_if_named(&view, &request.worker_id)?;
        let mut found = self.search(&view, query).await;
        let records = found.records(&view, &tables::LEASES).into_iter();
        let leases = records.map(|record| lease_info(&view, record)).collect();
        Ok(wire::ListLeasesResponse {
            leases,
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// Revokes a lease. Requires the operator role. Rejected if the lease is unknown or has ended.
    pub async fn revoke_lease(
        &self,
        caller: &Caller,
        request: wire::RevokeLeaseRequest,
    ) -> Result<wire::RevokeLeaseResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let lease_id = self.resolve(&request.id, selector::lease_id).await?;
        let revoke = RevokeLease {
            lease_id,
            reason: request.reason,
        };
        let written = self.write(request_id, caller.actor(), revoke).await?;
        Ok(wire::RevokeLeaseResponse {
            lease: Some(lease_of(&self.replica().view(), lease_id)?),
            write: Some(written.info),
        })
    }
}

fn lease_of(view: &dyn Read, id: Id) -> Result<wire::LeaseInfo, Error> {
    let record = records::lease(view, id).ok_or_else(|| Reject::new(Code::NoSuchLease, [&id]))?;
    Ok(lease_info(view, record))
}

/// Converts a lease to the wire message for operators.
pub(crate) fn lease_info(view: &dyn Read, lease: Lease) -> wire::LeaseInfo {
    wire::LeaseInfo {
        id: lease.id.to_string(),
        run_id: lease.run_id.to_string(),
        attempt: lease.attempt,
        worker_id: lease.worker_id.to_string(),
        worker_name: device_name(view, lease.worker_id),
        slot: lease.slot,
        fence: lease.fence,
        state: lease.state().as_str().to_owned(),
        granted_at_ms: lease.granted_at,
        deadline_at_ms: lease.deadline_at,
        ttl_ms: lease.ttl,
        renewals: lease.renewals,
        renewed_at_ms: lease.renewed_at,
        ended_at_ms: lease.ended_at,
        end_reason: lease.end_reason().as_str().to_owned(),
        epoch: lease.epoch,
        scope: records::run(view, lease.run_id)
            .and_then(|run| run.scope)
            .map(scope),
        tool: lease.tool,
        ended_by: lease.ended_by,
        cleanup: lease.cleanup.map(cleanup_info),
    }
}

fn cleanup_info(cleanup: Cleanup) -> wire::CleanupInfo {
    wire::CleanupInfo {
        at_ms: cleanup.at,
        ok: cleanup.ok,
        message: cleanup.message,
        removed_files: cleanup.removed_files,
        removed_bytes: cleanup.removed_bytes,
        by: cleanup.by,
    }
}

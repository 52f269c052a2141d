//! The call that tries a request to change a setting, without changing it.
//!
//! Only handlers whose one effect is a single proposal may be listed here.

use palyra_proto::dry_run::v1::dry_run_request::Change;
use palyra_proto::dry_run::v1::{DryRunRequest, DryRunResponse, PlannedRow};
use palyra_state::access::Role;
use palyra_state::{Code, Reject, Row};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::Control;
use crate::control::settings::Planned;

impl Control {
    /// Returns the journal rows that a request would write. Fails as the request's own call would.
    pub async fn try_setting(
        &self,
        caller: &Caller,
        request: DryRunRequest,
    ) -> Result<DryRunResponse, Error> {
        let Some(change) = request.change else {
            return Err(Error::invalid(
                "change",
                "it is missing",
                "give one request, such as `budget`",
            ));
        };
        // Handlers read secrets before apply checks the role, so check it here.
        if let Caller::Operator { role, .. } = caller
            && *role < Role::Admin
            && !matches!(change, Change::Schedule(_))
        {
            let (who, needed) = (caller.actor(), Role::Admin.as_str());
            let refusal = Reject::new(Code::RoleTooLow, [&who, &role.as_str(), &needed]);
            return Err(refusal
                .naming_credential(&self.replica().view(), who.credential())
                .into());
        }
        let planned = Planned::default();
        let outcome = Box::pin(call(self.without_proposals(&planned), caller, change)).await;
        let rows = match planned.rows.get() {
            Some(rows) => rows.clone(),
            None => outcome.map(|()| Vec::new())?,
        };
        let shown = |row: Row| PlannedRow {
            action: row.action,
            subject: row.subject,
            detail: row.detail,
        };
        Ok(DryRunResponse {
            changes: rows.into_iter().map(shown).collect(),
            warnings: planned.warnings.get().cloned().unwrap_or_default(),
            read: Some(self.read_info(self.replica().view().index())),
        })
    }
}

async fn call(control: Control, caller: &Caller, change: Change) -> Result<(), Error> {
    macro_rules! handlers {
        ($($variant:ident $handler:ident,)*) => {
            match change {$(
                Change::$variant(mut request) => {
                    // A known request id would return an earlier response instead of checking this request.
                    request.request_id.clear();
                    Box::pin(control.$handler(caller, request)).await.map(drop)
                }
            )*}
        };
    }
    handlers! {
        Budget set_budget,
        Project set_project,
        Provider set_provider,
        Secret set_secret,
        UseSecretVersion use_secret_version,
        DestroySecretVersion destroy_secret_version,
        RemoveSecret remove_secret,
        Limit set_limit,
        ApprovalPolicy set_approval_policy,
        CertificatePolicy set_certificate_policy,
        Retention set_retention,
        BlobQuota set_blob_quota,
        MemoryModel set_memory_model,
        Schedule create_schedule,
        Operator set_operator,
        Replica set_replica,
    }
}

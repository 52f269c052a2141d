//! The call that tries a request to change a setting, without changing it.
//!
//! Only handlers whose one effect is a single proposal may be listed here.

use palyra_proto::calls;
use palyra_proto::dry_run::v1::dry_run_request::Change;
use palyra_proto::dry_run::v1::{DryRunRequest, DryRunResponse, PlannedRow};
use palyra_state::{Read, Row, rights};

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

/// Checks the right of the call that is tried, because its handler may read secrets before apply checks anything.
fn authorise(control: &Control, caller: &Caller, path: &str) -> Result<(), Error> {
    let (_, access) = super::row(path).ok_or_else(|| Error::Internal(format!("there is no call {path}")))?;
    let actor = caller.actor();
    let check = |state: &dyn Read| {
        let decided = rights::require(state, &actor, access.permission);
        decided.map_err(|reject| reject.naming_credential(state, actor.credential()))
    };
    Ok(control.replica().look(check)?)
}

async fn call(control: Control, caller: &Caller, change: Change) -> Result<(), Error> {
    macro_rules! handlers {
        ($($variant:ident $handler:ident $call:ident,)*) => {
            match change {$(
                Change::$variant(mut request) => {
                    authorise(&control, caller, calls::$call.path)?;
                    // A known request id would return an earlier response instead of checking this request.
                    request.request_id.clear();
                    Box::pin(control.$handler(caller, request)).await.map(drop)
                }
            )*}
        };
    }
    handlers! {
        Budget set_budget SET_BUDGET,
        Project set_project SET_PROJECT,
        Provider set_provider SET_PROVIDER,
        Secret set_secret SET_SECRET,
        UseSecretVersion use_secret_version USE_SECRET_VERSION,
        DestroySecretVersion destroy_secret_version DESTROY_SECRET_VERSION,
        RemoveSecret remove_secret REMOVE_SECRET,
        Limit set_limit SET_LIMIT,
        ApprovalPolicy set_approval_policy SET_APPROVAL_POLICY,
        CertificatePolicy set_certificate_policy SET_CERTIFICATE_POLICY,
        Retention set_retention SET_RETENTION,
        BlobQuota set_blob_quota SET_BLOB_QUOTA,
        MemoryModel set_memory_model SET_MEMORY_MODEL,
        Schedule create_schedule CREATE_SCHEDULE,
        Operator set_operator SET_OPERATOR,
        Replica set_replica SET_REPLICA,
    }
}

//! The hold of a restored cluster: its warning, and the call that ends it. `palyra_state::backup` has the rules.
//!
//! Admission refuses everyone but the hold's admin, and the loops that start work ask [`Control::runs_work`].

use palyra_proto::backup::v1 as wire;
use palyra_state::{Read, backup};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::Control;

impl Control {
    pub(crate) async fn open_cluster(
        &self,
        caller: &Caller,
        request: wire::OpenClusterRequest,
    ) -> Result<wire::OpenClusterResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = backup::Open {
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        self.applied(written.receipt).await?;
        Ok(wire::OpenClusterResponse {
            write: Some(written.info),
        })
    }
}

pub(super) fn describe(view: &dyn Read) -> Option<wire::Hold> {
    let restored = backup::restoration(view)?;
    let hold = restored.hold?;
    Some(wire::Hold {
        admin: hold.admin,
        former_cluster_id: hold.former_cluster_id.to_string(),
        last_index: hold.last_index,
        cluster_id: restored.cluster_id.to_string(),
    })
}

/// The warning in the status of a held cluster.
pub(super) fn warning(view: &dyn Read) -> Option<String> {
    let refusal = Error::from(backup::hold(view)?.refusal());
    Some(format!("{}: {refusal}; {}", refusal.code(), refusal.next()))
}

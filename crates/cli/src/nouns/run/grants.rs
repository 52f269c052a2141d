//! Requests the grant for `palyra run start`, waits for its approval, and explains a denial.

use palyra_client::{Class, Client, new_ulid};
use palyra_proto::approval::v1::{CreateGrantRequest, GetGrantRequest, GrantInfo};
use palyra_state::Code;
use tokio::time::Instant;

use crate::shared::failure::{Failure, Result};
use crate::shared::output::note;
use crate::shared::output::table::prefixed;
use crate::shared::wait::next_poll_ms;

/// Fetches the grant with this id.
pub(super) async fn get(client: &Client, id: &str) -> Result<GrantInfo> {
    let request = GetGrantRequest {
        id: id.to_owned(),
        read: None,
    };
    Ok(client.get_grant(request).await?.grant.unwrap_or_default())
}

/// Requests a grant for exactly this run. Below feature level 5, gets an unrestricted grant and prints a warning.
pub(super) async fn create(client: &Client, request: CreateGrantRequest) -> Result<GrantInfo> {
    let answer = match client.create_grant(request.clone()).await {
        Err(error) if error.code == Code::FeatureMissing.to_string() => {
            let unbound = CreateGrantRequest {
                request_id: new_ulid(),
                run: None,
                ..request
            };
            client.create_grant(unbound).await
        }
        answer => answer,
    };
    let grant = answer?.grant.unwrap_or_default();
    if grant.digest.is_empty() {
        note(
            "warning: this grant is for any parameters and any network, because the cluster is below feature level 5",
        );
    }
    Ok(grant)
}

/// The message for an interrupt while the grant's approval is still pending.
pub(super) fn left_open(grant: &GrantInfo) -> String {
    let (id, approval, tool) = (&grant.id, &grant.approval_id, &grant.tool);
    format!(
        "interrupted; nothing was started, and approval {approval} is still pending\n  \
         to withdraw it: palyra grant revoke {id} --reason \"not needed\"\n  \
         to continue: palyra run start --grant {id} --tool {tool}, with the same other options"
    )
}

/// Waits for the approval decision, and returns the id of the run that may start.
///
/// Fails if the grant was denied, has expired or was revoked, or if nobody decided in time.
pub(super) async fn wait_active(client: &Client, mut grant: GrantInfo, until: Instant) -> Result<String> {
    if grant.state == "pending" {
        note(&format!(
            "waiting for approval {}; an approver can run: palyra approval decide {} --allow\n  \
             to withdraw it: palyra grant revoke {} --reason \"not needed\"",
            grant.approval_id, grant.approval_id, grant.id
        ));
    }
    while grant.state == "pending" {
        let Some(wait_ms) = next_poll_ms(until) else { break };
        let decided = client.wait_approval(&grant.approval_id, wait_ms).await?;
        let index = decided.read.map_or(0, |read| read.index);
        grant = get(&client.clone().at_least(index), &grant.id).await?;
    }
    verdict(grant)
}

fn verdict(grant: GrantInfo) -> Result<String> {
    let (id, run) = (&grant.id, &grant.run_id);
    let (class, message, next) = match grant.state.as_str() {
        // A used grant is acceptable here: the cluster deduplicates a repeated start and rejects a different one.
        "active" | "used" => return Ok(grant.run_id),
        // The grant was revoked automatically because its approval became invalid. Continue, so that the cluster says
        // why.
        "revoked" if grant.ended_by.is_empty() => return Ok(grant.run_id),
        "pending" => (
            Class::Precondition,
            format!("approval {} was not decided in time", grant.approval_id),
            format!(
                "once it is decided: palyra run start --grant {id} --tool {}, with the same other options",
                grant.tool
            ),
        ),
        state => {
            let by = prefixed(" by ", &grant.ended_by);
            let reason = prefixed(": ", &grant.reason);
            (
                Class::Denied,
                format!("grant {id} of run {run} is {state}{by}{reason}"),
                format!("palyra approval show {}", grant.approval_id),
            )
        }
    };
    Err(Failure::local(class, message, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_does_not_start_while_its_grant_is_denied_or_pending() {
        let grant = |state: &str| GrantInfo {
            id: "G".to_owned(),
            run_id: "R".to_owned(),
            state: state.to_owned(),
            ended_by: "operator:anna".to_owned(),
            reason: "not today".to_owned(),
            ..GrantInfo::default()
        };
        assert_eq!(verdict(grant("active")).unwrap(), "R");
        let denied = verdict(grant("denied")).unwrap_err();
        assert_eq!(
            denied.words(),
            "grant G of run R is denied by operator:anna: not today"
        );
        assert_eq!(denied.exit_code(), 3);
        assert_eq!(verdict(grant("pending")).unwrap_err().exit_code(), 7);
    }
}

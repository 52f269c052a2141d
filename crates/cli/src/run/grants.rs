//! The grant that a run is started with: asked for, waited for, and what is said when it is not given.

use palyra_client::{Class, Client, MAX_WAIT_MS, new_ulid};
use palyra_proto::approval::v1::{CreateGrantRequest, GetGrantRequest, GrantInfo};
use palyra_state::Code;
use tokio::time::Instant;

use crate::failure::{Failure, Result};
use crate::output::note;
use crate::output::time::millis;

/// The grant with this id.
pub(super) async fn get(client: &Client, id: &str) -> Result<GrantInfo> {
    let request = GetGrantRequest {
        id: id.to_owned(),
        read: None,
    };
    Ok(client.get_grant(request).await?.grant.unwrap_or_default())
}

/// Asks for a bound grant. A cluster below feature level 5 gives an unbound one, with a warning.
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

/// What is left of a grant when nobody waits for its approval any more.
pub(super) fn left_open(grant: &GrantInfo) -> String {
    let (id, approval, tool) = (&grant.id, &grant.approval_id, &grant.tool);
    format!(
        "interrupted; nothing was started, and approval {approval} is open\n  to take it back: \
            palyra grant revoke {id} \
         --reason \"not needed\"\n  to go on: palyra run start --grant {id} --tool {tool}, with the rest as before"
    )
}

/// Waits until it is decided; answers the run that may be started.
///
/// Errors: it was denied, has expired, or was used; nobody decided in time.
pub(super) async fn wait_active(client: &Client, mut grant: GrantInfo, until: Instant) -> Result<String> {
    if grant.state == "pending" {
        note(&format!(
            "waits for approval {}; who may decide: palyra approval decide {} --allow\n  \
             to take it back: palyra grant revoke {} --reason \"not needed\"",
            grant.approval_id, grant.approval_id, grant.id
        ));
    }
    while grant.state == "pending" {
        let left = millis(until.saturating_duration_since(Instant::now()));
        if left == 0 {
            break;
        }
        let wait_ms = u32::try_from(left.min(MAX_WAIT_MS.into())).unwrap_or(MAX_WAIT_MS);
        let decided = client.wait_approval(&grant.approval_id, wait_ms).await?;
        let index = decided.read.map_or(0, |read| read.index);
        grant = get(&client.clone().at_least(index), &grant.id).await?;
    }
    verdict(grant)
}

fn verdict(grant: GrantInfo) -> Result<String> {
    let (id, run) = (&grant.id, &grant.run_id);
    let (class, message, next) = match grant.state.as_str() {
        // A used one: the same start again is answered, and another one is refused by the cluster.
        "active" | "used" => return Ok(grant.run_id),
        // Nobody revoked it: its approval no longer counts, and the cluster's refusal says why.
        "revoked" if grant.ended_by.is_empty() => return Ok(grant.run_id),
        "pending" => (
            Class::Precondition,
            format!("nobody decided approval {} in time", grant.approval_id),
            format!(
                "once it is decided: palyra run start --grant {id} --tool {}, with the rest as before",
                grant.tool
            ),
        ),
        state => {
            let by = match grant.ended_by.as_str() {
                "" => String::new(),
                by => format!(" by {by}"),
            };
            let reason = match grant.reason.as_str() {
                "" => String::new(),
                reason => format!(": {reason}"),
            };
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
    fn only_a_given_grant_starts_a_run() {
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

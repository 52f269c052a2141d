//! Checks that a cluster has a [`Feature`] before a command uses it, because an older replica would drop the option.

use palyra_client::{Class, Client};
use palyra_proto::approval::v1::ApprovalPolicy;
use palyra_proto::notify::v1::CreateReceiverRequest;
use palyra_types::Feature;

use crate::shared::failure::{Failure, Result};

/// Whether every replica understands `feature`.
pub(crate) async fn has(client: &Client, feature: Feature) -> Result<bool> {
    let status = client.status().await?;
    // The cluster's level rises shortly after the last replica is upgraded, and the request waits for that.
    let mut replicas = status.replicas.iter();
    Ok(feature.is_in(status.feature_level) || replicas.all(|replica| feature.is_in(replica.feature_level)))
}

/// Fails unless every replica understands `feature`. `option` names the setting that needs it.
pub(crate) async fn require(client: &Client, feature: Feature, option: &str) -> Result {
    if has(client, feature).await? {
        return Ok(());
    }
    Err(too_old(feature, option))
}

/// Fails if a receiver has headers or `proxy_resolves`, and a replica would send its messages without them.
pub(crate) async fn require_for_receiver(client: &Client, request: &CreateReceiverRequest) -> Result {
    if request.headers.is_empty() && !request.spec.as_ref().is_some_and(|spec| spec.proxy_resolves) {
        return Ok(());
    }
    require(
        client,
        Feature::ReceiverHeaders,
        "a receiver with headers or --proxy-resolves",
    )
    .await
}

/// Fails if an approval policy requires a second person for connections, and a replica would store it without that.
pub(crate) async fn require_for_approvals(client: &Client, policy: &ApprovalPolicy) -> Result {
    if policy
        .connections
        .as_ref()
        .is_none_or(|ports| ports == palyra_types::names::NO_PORTS)
    {
        return Ok(());
    }
    require(client, Feature::Ports, "the approval of connections").await
}

/// The error for an option that the cluster does not know.
pub(crate) fn too_old(feature: Feature, option: &str) -> Failure {
    let level = feature.level();
    Failure::local(
        Class::Precondition,
        format!(
            "{option} needs feature level {level}, and this cluster runs an older version or pins its level"
        ),
        "upgrade all replicas; see `palyra cluster upgrade status`",
    )
}

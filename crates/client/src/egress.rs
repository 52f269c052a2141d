//! Calls about the egress policy and its proxies.

use std::time::Duration;

use palyra_proto::egress::v1 as wire;
use palyra_proto::egress::v1::egress_service_client::EgressServiceClient;

use crate::client::{Client, Mutation};
use crate::error::Error;

impl Mutation for wire::SetEgressPolicyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::TrustProxyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::RemoveProxyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// The egress policy in force.
    pub async fn get_egress_policy(
        &self,
        mut request: wire::GetEgressPolicyRequest,
    ) -> Result<wire::GetEgressPolicyResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| async move { EgressServiceClient::new(channel).get_egress_policy(request).await })
            .await
    }

    /// The devices that are trusted as egress proxies.
    pub async fn list_proxies(
        &self,
        mut request: wire::ListProxiesRequest,
    ) -> Result<wire::ListProxiesResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| async move { EgressServiceClient::new(channel).list_proxies(request).await })
            .await
    }

    /// Replaces the egress policy.
    pub async fn set_egress_policy(
        &self,
        request: wire::SetEgressPolicyRequest,
    ) -> Result<wire::SetEgressPolicyResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            EgressServiceClient::new(channel).set_egress_policy(request).await
        })
        .await
    }

    /// Trusts a device as an egress proxy, or replaces its builds.
    pub async fn trust_proxy(
        &self,
        request: wire::TrustProxyRequest,
    ) -> Result<wire::TrustProxyResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            EgressServiceClient::new(channel).trust_proxy(request).await
        })
        .await
    }

    /// Ends the trust in an egress proxy.
    pub async fn remove_proxy(
        &self,
        request: wire::RemoveProxyRequest,
    ) -> Result<wire::RemoveProxyResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            EgressServiceClient::new(channel).remove_proxy(request).await
        })
        .await
    }
}

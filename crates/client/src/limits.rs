//! Calls about the limits of operators and tokens, and about the places of operators.

use std::time::Duration;

use palyra_proto::access::v1::access_service_client::AccessServiceClient;
use palyra_proto::access::v1::{ForgetOperatorRequest, ForgetOperatorResponse};
use palyra_proto::limit::v1 as wire;
use palyra_proto::limit::v1::limit_service_client::LimitServiceClient;

use crate::client::{Client, Mutation};
use crate::error::Error;

impl Mutation for wire::SetLimitRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for ForgetOperatorRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// The limits that were set, the defaults, and the use of each pool.
    pub async fn list_limits(&self) -> Result<wire::ListLimitsResponse, Error> {
        let request = wire::ListLimitsRequest {
            read: Some(self.read_options()),
        };
        self.read(|channel| async move { LimitServiceClient::new(channel).list_limits(request).await })
            .await
    }

    /// Replaces the settings of one principal; a request without any removes its limit.
    pub async fn set_limit(&self, request: wire::SetLimitRequest) -> Result<wire::SetLimitResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            LimitServiceClient::new(channel).set_limit(request).await
        })
        .await
    }

    /// Frees the place of a removed person of the company sign-in, who stays locked out.
    pub async fn forget_operator(
        &self,
        request: ForgetOperatorRequest,
    ) -> Result<ForgetOperatorResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            AccessServiceClient::new(channel).forget_operator(request).await
        })
        .await
    }
}

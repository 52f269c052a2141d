//! Calls about the access policy.

use std::time::Duration;

use palyra_proto::policy::v1 as wire;
use palyra_proto::policy::v1::policy_service_client::PolicyServiceClient;

use crate::client::{Client, Mutation};
use crate::error::Error;

/// The time that a replica may spend on the journal in a dry run.
const REPLAY: Duration = Duration::from_secs(5);

impl Mutation for wire::SetAccessPolicyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::RemoveAccessPolicyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// The access policy in force, or an earlier version.
    pub async fn get_access_policy(
        &self,
        mut request: wire::GetAccessPolicyRequest,
    ) -> Result<wire::GetAccessPolicyResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| async move { PolicyServiceClient::new(channel).get_access_policy(request).await })
            .await
    }

    /// Validates an access policy and puts it in force, or tries it on the last week's journal.
    pub async fn set_access_policy(
        &self,
        request: wire::SetAccessPolicyRequest,
    ) -> Result<wire::SetAccessPolicyResponse, Error> {
        self.mutate(request, REPLAY, |channel, request| async move {
            PolicyServiceClient::new(channel).set_access_policy(request).await
        })
        .await
    }

    /// Removes the access policy, so that roles alone decide.
    pub async fn remove_access_policy(
        &self,
        request: wire::RemoveAccessPolicyRequest,
    ) -> Result<wire::RemoveAccessPolicyResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            PolicyServiceClient::new(channel)
                .remove_access_policy(request)
                .await
        })
        .await
    }

    /// The versions of the access policy, newest first.
    pub async fn list_policy_versions(
        &self,
        mut request: wire::ListPolicyVersionsRequest,
    ) -> Result<wire::ListPolicyVersionsResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| async move {
            PolicyServiceClient::new(channel)
                .list_policy_versions(request)
                .await
        })
        .await
    }

    /// The Cedar schema of access policies.
    pub async fn get_policy_schema(
        &self,
        request: wire::GetPolicySchemaRequest,
    ) -> Result<wire::GetPolicySchemaResponse, Error> {
        self.read(|channel| async move { PolicyServiceClient::new(channel).get_policy_schema(request).await })
            .await
    }

    /// Decides a request without making it, and names the rules.
    pub async fn explain_policy(
        &self,
        mut request: wire::ExplainPolicyRequest,
    ) -> Result<wire::ExplainPolicyResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| {
            let request = request.clone();
            async move { PolicyServiceClient::new(channel).explain_policy(request).await }
        })
        .await
    }
}

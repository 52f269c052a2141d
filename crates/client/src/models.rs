//! Calls of models, and about their providers, projects and budgets.

use std::time::Duration;

use palyra_proto::model::v1 as wire;
use palyra_proto::model::v1::model_service_client::ModelServiceClient;

use crate::client::{Client, Mutation};
use crate::error::{Class, Error, Failure, classify};
use crate::pool::Repeat;

/// The longest that a replica lets a model call take.
const CALL_MAX: Duration = Duration::from_secs(3_600);
/// A replica that cannot serve says so within this time.
const QUICK: Duration = Duration::from_millis(500);

/// The pieces of a model's response. Dropping them ends the call.
#[derive(Debug)]
pub struct ModelResponse(tonic::Streaming<wire::CallModelResponse>);

impl ModelResponse {
    /// The next piece; none after the last. A response that breaks off cannot be continued at another replica.
    pub async fn next(&mut self) -> Result<Option<wire::CallModelResponse>, Error> {
        self.0.message().await.map_err(|status| match classify(&status) {
            Failure::Answered(error) => error,
            Failure::Lost { cause, .. } => Error::local(
                Class::Unavailable,
                format!("the answer broke off: {cause}"),
                "ask again",
            ),
        })
    }
}

impl Mutation for wire::RemoveSettingRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::SetBudgetRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::SetProjectRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::SetProviderRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// Makes or replaces a provider.
    pub async fn set_provider(
        &self,
        request: wire::SetProviderRequest,
    ) -> Result<wire::SettingChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ModelServiceClient::new(channel).set_provider(request).await
        })
        .await
    }

    /// Deletes a provider.
    pub async fn remove_provider(
        &self,
        request: wire::RemoveSettingRequest,
    ) -> Result<wire::SettingChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ModelServiceClient::new(channel).remove_provider(request).await
        })
        .await
    }

    /// Makes or replaces a project.
    pub async fn set_project(&self, request: wire::SetProjectRequest) -> Result<wire::SettingChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ModelServiceClient::new(channel).set_project(request).await
        })
        .await
    }

    /// Deletes a project.
    pub async fn remove_project(
        &self,
        request: wire::RemoveSettingRequest,
    ) -> Result<wire::SettingChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ModelServiceClient::new(channel).remove_project(request).await
        })
        .await
    }

    /// Makes or replaces a budget.
    pub async fn set_budget(&self, request: wire::SetBudgetRequest) -> Result<wire::SettingChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ModelServiceClient::new(channel).set_budget(request).await
        })
        .await
    }

    /// Deletes a budget.
    pub async fn remove_budget(
        &self,
        request: wire::RemoveSettingRequest,
    ) -> Result<wire::SettingChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ModelServiceClient::new(channel).remove_budget(request).await
        })
        .await
    }

    /// All providers.
    pub async fn list_providers(&self) -> Result<wire::ListProvidersResponse, Error> {
        let request = wire::ListSettingsRequest {
            read: Some(self.read_options()),
        };
        self.read(|channel| async move { ModelServiceClient::new(channel).list_providers(request).await })
            .await
    }

    /// All projects.
    pub async fn list_projects(&self) -> Result<wire::ListProjectsResponse, Error> {
        let request = wire::ListSettingsRequest {
            read: Some(self.read_options()),
        };
        self.read(|channel| async move { ModelServiceClient::new(channel).list_projects(request).await })
            .await
    }

    /// All budgets.
    pub async fn list_budgets(&self) -> Result<wire::ListBudgetsResponse, Error> {
        let request = wire::ListSettingsRequest {
            read: Some(self.read_options()),
        };
        self.read(|channel| async move { ModelServiceClient::new(channel).list_budgets(request).await })
            .await
    }

    /// Sends a request of the OpenAI API, to one replica after the other until the first byte of a response.
    pub async fn call_model(&self, request: wire::CallModelRequest) -> Result<ModelResponse, Error> {
        // A model may take long, and a cluster that cannot serve must not: the time limit holds between two long tries.
        let (trying, mut seen) = tokio::sync::watch::channel(false);
        let send = |channel| {
            let (request, trying) = (request.clone(), &trying);
            async move {
                let mut client = ModelServiceClient::new(channel);
                let mut call = std::pin::pin!(client.call_model(request));
                if let Ok(quick) = tokio::time::timeout(QUICK, &mut call).await {
                    return quick;
                }
                trying.send_replace(true);
                call.await.inspect_err(|_| {
                    trying.send_replace(false);
                })
            }
        };
        let unserved = async {
            while tokio::time::timeout(self.timeout() + QUICK, seen.wait_for(|is_long| *is_long))
                .await
                .is_ok()
            {
                let _ = seen.wait_for(|is_long| !is_long).await;
            }
            Error::local(
                Class::Unavailable,
                "no replica takes the call",
                "palyra cluster status",
            )
        };
        tokio::select! {
            pieces = self.pool().call(Repeat::Read, self.limits(CALL_MAX), send) => pieces.map(ModelResponse),
            error = unserved => Err(error),
        }
    }
}

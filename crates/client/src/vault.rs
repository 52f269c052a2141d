//! Calls about secrets and the key encryption key.

use std::time::Duration;

use palyra_proto::vault::v1 as wire;
use palyra_proto::vault::v1::secret_service_client::SecretServiceClient;
use palyra_proto::vault::v1::vault_service_client::VaultServiceClient;

use crate::client::{Client, Mutation};
use crate::error::Error;

impl Mutation for wire::SetSecretRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::UseSecretVersionRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::DestroySecretVersionRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::RemoveSecretRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::BeginRekeyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::AdvanceRekeyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::AbortRekeyRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// Makes a secret, or a new version that is used from now on.
    pub async fn set_secret(
        &self,
        request: wire::SetSecretRequest,
    ) -> Result<wire::SetSecretResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            SecretServiceClient::new(channel).set_secret(request).await
        })
        .await
    }

    /// All secrets by name, each with its version in use.
    pub async fn list_secrets(
        &self,
        mut request: wire::ListSecretsRequest,
    ) -> Result<wire::ListSecretsResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| async move { SecretServiceClient::new(channel).list_secrets(request).await })
            .await
    }

    /// A secret with its last ten versions.
    pub async fn get_secret(
        &self,
        mut request: wire::GetSecretRequest,
    ) -> Result<wire::GetSecretResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| {
            let request = request.clone();
            async move { SecretServiceClient::new(channel).get_secret(request).await }
        })
        .await
    }

    /// Puts another version in use, with the hosts, header and tools that it was set with.
    pub async fn use_secret_version(
        &self,
        request: wire::UseSecretVersionRequest,
    ) -> Result<wire::UseSecretVersionResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            SecretServiceClient::new(channel)
                .use_secret_version(request)
                .await
        })
        .await
    }

    /// Deletes a version's value for good.
    pub async fn destroy_secret_version(
        &self,
        request: wire::DestroySecretVersionRequest,
    ) -> Result<wire::DestroySecretVersionResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            SecretServiceClient::new(channel)
                .destroy_secret_version(request)
                .await
        })
        .await
    }

    /// Deletes a secret with all its versions.
    pub async fn remove_secret(
        &self,
        request: wire::RemoveSecretRequest,
    ) -> Result<wire::RemoveSecretResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            SecretServiceClient::new(channel).remove_secret(request).await
        })
        .await
    }

    /// Which key encryption key seals, and how far a rekey is.
    pub async fn get_vault(
        &self,
        mut request: wire::GetVaultRequest,
    ) -> Result<wire::GetVaultResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| async move { VaultServiceClient::new(channel).get_vault(request).await })
            .await
    }

    /// Draws a new key encryption key, which the replicas then fetch from each other.
    pub async fn begin_rekey(
        &self,
        request: wire::BeginRekeyRequest,
    ) -> Result<wire::BeginRekeyResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            VaultServiceClient::new(channel).begin_rekey(request).await
        })
        .await
    }

    /// Puts the new key in use; the replicas then seal everything anew.
    pub async fn advance_rekey(
        &self,
        request: wire::AdvanceRekeyRequest,
    ) -> Result<wire::AdvanceRekeyResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            VaultServiceClient::new(channel).advance_rekey(request).await
        })
        .await
    }

    /// Gives up a new key that is not in use yet.
    pub async fn abort_rekey(
        &self,
        request: wire::AbortRekeyRequest,
    ) -> Result<wire::AbortRekeyResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            VaultServiceClient::new(channel).abort_rekey(request).await
        })
        .await
    }

    /// Hands out the key encryption key, and records that. A token must be one that may issue credentials.
    pub async fn export_kek(
        &self,
        request: wire::ExportKekRequest,
    ) -> Result<wire::ExportKekResponse, Error> {
        self.read(|channel| async move { VaultServiceClient::new(channel).export_kek(request).await })
            .await
    }
}

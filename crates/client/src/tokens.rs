//! Calls about API tokens, join tokens, browser sessions and signing in.

use std::time::Duration;

use palyra_proto::access::v1::access_service_client::AccessServiceClient;
use palyra_proto::access::v1::login_service_client::LoginServiceClient;
use palyra_proto::access::v1::session_service_client::SessionServiceClient;
use palyra_proto::access::v1::token_service_client::TokenServiceClient;
use palyra_proto::access::v1::{
    CreateSignInRequest, CreateSignInResponse, CreateTokenRequest, CreateTokenResponse, ListSessionsRequest,
    ListSessionsResponse, ListTokensRequest, ListTokensResponse, PollLoginRequest, PollLoginResponse,
    RestoreOperatorRequest, RestoreOperatorResponse, RevokeSessionRequest, RevokeSessionResponse,
    RevokeTokenRequest, RevokeTokenResponse,
};
use palyra_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use palyra_proto::cluster::v1::{
    ListJoinTokensRequest, ListJoinTokensResponse, RevokeJoinTokenRequest, RevokeJoinTokenResponse,
};

use crate::client::{Client, Mutation};
use crate::error::Error;

impl Mutation for CreateTokenRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for RevokeTokenRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for CreateSignInRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for RevokeSessionRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for RestoreOperatorRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// The join tokens, without their secrets.
    pub async fn list_join_tokens(
        &self,
        request: ListJoinTokensRequest,
    ) -> Result<ListJoinTokensResponse, Error> {
        let request = ListJoinTokensRequest {
            read: request.read.or(Some(self.read_options())),
        };
        self.read(|channel| async move { ClusterServiceClient::new(channel).list_join_tokens(request).await })
            .await
    }

    /// Revokes a join token.
    pub async fn revoke_join_token(
        &self,
        request: RevokeJoinTokenRequest,
    ) -> Result<RevokeJoinTokenResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ClusterServiceClient::new(channel)
                .revoke_join_token(request)
                .await
        })
        .await
    }

    /// Whether this client's token was approved in a browser. The client learns the other replicas from the answer.
    pub async fn poll_login(&self) -> Result<PollLoginResponse, Error> {
        let poll = |channel| async move {
            LoginServiceClient::new(channel)
                .poll_login(PollLoginRequest {})
                .await
        };
        let answer = self.read(poll).await?;
        self.pool().learn(&answer.http_addrs);
        Ok(answer)
    }

    /// Lets a removed person of the company sign-in sign in again.
    pub async fn restore_operator(
        &self,
        request: RestoreOperatorRequest,
    ) -> Result<RestoreOperatorResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            AccessServiceClient::new(channel).restore_operator(request).await
        })
        .await
    }

    /// Makes a token that acts as the caller. Its secret is shown this once.
    pub async fn create_token(&self, request: CreateTokenRequest) -> Result<CreateTokenResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            TokenServiceClient::new(channel).create_token(request).await
        })
        .await
    }

    /// The caller's tokens; an admin sees everybody's.
    pub async fn list_tokens(&self, request: ListTokensRequest) -> Result<ListTokensResponse, Error> {
        let request = ListTokensRequest {
            read: request.read.or(Some(self.read_options())),
        };
        self.read(|channel| async move {
            TokenServiceClient::new(channel)
                .max_decoding_message_size(crate::MAX_ANSWER)
                .list_tokens(request)
                .await
        })
        .await
    }

    /// Ends a token before its time.
    pub async fn revoke_token(&self, request: RevokeTokenRequest) -> Result<RevokeTokenResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            TokenServiceClient::new(channel).revoke_token(request).await
        })
        .await
    }

    /// Makes the sign-in secret of a browser session. It is shown this once.
    pub async fn create_sign_in(&self, request: CreateSignInRequest) -> Result<CreateSignInResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            SessionServiceClient::new(channel).create_sign_in(request).await
        })
        .await
    }

    /// The caller's sessions; an admin sees everybody's.
    pub async fn list_sessions(&self, request: ListSessionsRequest) -> Result<ListSessionsResponse, Error> {
        let request = ListSessionsRequest {
            read: request.read.or(Some(self.read_options())),
        };
        self.read(|channel| async move {
            SessionServiceClient::new(channel)
                .max_decoding_message_size(crate::MAX_ANSWER)
                .list_sessions(request)
                .await
        })
        .await
    }

    /// Ends a session before its time.
    pub async fn revoke_session(
        &self,
        request: RevokeSessionRequest,
    ) -> Result<RevokeSessionResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            SessionServiceClient::new(channel).revoke_session(request).await
        })
        .await
    }
}

//! The only gRPC call that needs no credential: `palyra login` polls whether its secret has been approved.
//!
//! A pending secret is not treated as an invalid token: it is not counted or logged, and the leader is not contacted.

use palyra_control::{Control, TokenSecret};
use palyra_proto::access::v1::login_service_server::{LoginService, LoginServiceServer};
use palyra_proto::access::v1::{PollLoginRequest, PollLoginResponse};
use palyra_state::access::TokenKind;
use tonic::{Request, Response, Status};

use super::text_of;
use crate::base::status::status;

pub(super) const POLL: &str = "/palyra.access.v1.LoginService/PollLogin";
/// The maximum request size. It is small because the request is empty and unauthenticated.
const REQUEST_MAX: usize = 1_024;

pub(super) struct Logins(Control);

pub(super) fn service(control: Control) -> LoginServiceServer<Logins> {
    LoginServiceServer::new(Logins(control)).max_decoding_message_size(REQUEST_MAX)
}

#[tonic::async_trait]
impl LoginService for Logins {
    async fn poll_login(
        &self,
        request: Request<PollLoginRequest>,
    ) -> Result<Response<PollLoginResponse>, Status> {
        let shown = text_of(request.metadata().as_ref(), "authorization").unwrap_or_default();
        let secret = TokenSecret::parse(TokenKind::Api, shown.trim_start_matches("Bearer "));
        self.0
            .poll_login(secret)
            .map(Response::new)
            .map_err(|error| status(&error, self.0.replica_id()))
    }
}

//! The sign-in of a CI job, which exchanges its ID token for an API token: as JSON at [`PATH`], and as gRPC at [`RPC`].
//!
//! Invariants: without a valid signature, a caller gets the same response whether or not the operator exists, and
//! proposes nothing; a valid ID token is never rate-limited, whatever else its address sends.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::{Extensions, header};
use palyra_control::{Error, VerifiedJob, pipeline_refused};
use palyra_proto::pipeline::v1::pipeline_service_server::{PipelineService, PipelineServiceServer};
use palyra_proto::pipeline::v1::{SignInPipelineRequest, SignInPipelineResponse};
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tonic::Status;
use tower::ServiceExt as _;

use super::json::BadRequest;
use super::oidc::id_token::Signed;
use super::oidc::job;
use super::problem::Problem;
use super::request::json_text;
use super::{Api, openapi};
use crate::base::status;
use crate::net::listener::Peer;

pub(super) const PATH: &str = "/v1/login/oidc";
pub(super) const RPC: &str = "/palyra.pipeline.v1.PipelineService/SignInPipeline";
/// The maximum request size. It is small because the request is unauthenticated. A job's ID token has about 2 KiB.
const REQUEST_MAX: usize = 32 * 1_024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRequest {
    operator: String,
    id_token: String,
    #[serde(default)]
    secret: String,
}

/// Why a job got no token.
enum SignInError {
    /// The keys of the ID token's issuer could not be fetched.
    IssuerUnusable,
    Cluster(Error),
}

impl From<Error> for SignInError {
    fn from(error: Error) -> SignInError {
        SignInError::Cluster(error)
    }
}

/// Serves the exchange as JSON.
pub(super) async fn over_json(State(api): State<Arc<Api>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let body = api.body(body, REQUEST_MAX).await?;
    // The parser's own message is not shown, because it may quote the ID token.
    let asked: JsonRequest = serde_json::from_slice(json_text(&body)).map_err(|_| {
        let cause = r#"its body is not {"operator": "...", "id_token": "..."}"#;
        api.refuse(&BadRequest::new("", cause))
    })?;
    let request = SignInPipelineRequest {
        operator: asked.operator,
        id_token: asked.id_token,
        secret: asked.secret,
    };
    let token = api.exchange(&parts.extensions, &request).await;
    let token = token.map_err(|status| Problem::from_status(&status, api.control.replica_id()))?;
    let body = json!({ "secret": token.secret, "name": token.name, "expires_at_ms": token.expires_at_ms });
    Ok(([(header::CACHE_CONTROL, "no-store")], axum::Json(body)).into_response())
}

/// Serves the exchange as gRPC.
pub(super) async fn over_grpc(State(api): State<Arc<Api>>, request: Request) -> Response {
    let service = PipelineServiceServer::new(Exchange(api)).max_decoding_message_size(REQUEST_MAX);
    let Ok(response) = service.oneshot(request).await;
    response.into_response()
}

struct Exchange(Arc<Api>);

#[tonic::async_trait]
impl PipelineService for Exchange {
    async fn sign_in_pipeline(
        &self,
        request: tonic::Request<SignInPipelineRequest>,
    ) -> Result<tonic::Response<SignInPipelineResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let token = self.0.exchange(&extensions, &request).await?;
        Ok(tonic::Response::new(token))
    }
}

impl Api {
    /// Signs a job in, and records a denial. An address with too many refusals no longer reaches the leader or the
    /// replica's log, unless its ID token is valid.
    async fn exchange(
        &self,
        extensions: &Extensions,
        request: &SignInPipelineRequest,
    ) -> Result<SignInPipelineResponse, Status> {
        let served_by = self.control.replica_id();
        let Some(connection) = extensions.get::<Arc<Peer>>() else {
            let error = Error::Internal("a request without a connection".to_owned());
            return Err(status::status(&error, served_by));
        };
        let source = connection.source.ip().to_canonical();
        let is_limited = self.guesses.is_over(source);
        let error = match self.sign_in_job(request, source, is_limited).await {
            Ok(token) => return Ok(token),
            Err(SignInError::IssuerUnusable) => {
                self.guesses.note(source);
                return Err(issuer_unusable(served_by));
            }
            Err(SignInError::Cluster(error)) => error,
        };
        if matches!(error, Error::Rejected(_)) {
            self.guesses.note(source);
            let call = "PipelineService/SignInPipeline";
            self.control.note_denial(None, &source.to_string(), call, &error);
            if is_limited {
                let what = "invalid tokens from this address";
                return Err(status::status(&Error::Busy { what }, served_by));
            }
            tracing::info!(%source, "an ID token was refused: {error}");
        }
        Err(status::status(&error, served_by))
    }

    async fn sign_in_job(
        &self,
        request: &SignInPipelineRequest,
        source: IpAddr,
        is_limited: bool,
    ) -> Result<SignInPipelineResponse, SignInError> {
        let operator = trimmed(&request.operator);
        if !palyra_pki::identity::is_name(operator) {
            let next = "send its name as `palyra operator ls` shows it";
            return Err(Error::invalid("operator", "it is not the name of an operator", next).into());
        }
        let job = self
            .verify_job(operator, trimmed(&request.id_token), is_limited)
            .await?;
        Ok(self
            .control
            .sign_in_pipeline(job, trimmed(&request.secret), source)
            .await?)
    }

    async fn verify_job(
        &self,
        operator: &str,
        id_token: &str,
        is_limited: bool,
    ) -> Result<VerifiedJob, SignInError> {
        let token = Signed::parse(id_token).map_err(|cause| unacceptable(operator, &cause))?;
        let issuer = token.unverified_issuer();
        let known = self
            .control
            .pipeline_issuer(operator, issuer, !is_limited)
            .await?;
        let known = known.ok_or_else(|| untrusted(operator, issuer))?;
        let keys = self
            .issuers
            .keys(&known.identity, |keys| token.has_key_in(keys))
            .await;
        let keys = keys.ok_or(SignInError::IssuerUnusable)?;
        let claims = token.verify(&keys).ok().filter(|_| known.is_of_named_operator);
        let claims = claims.ok_or_else(|| untrusted(operator, issuer))?;
        let required = job::Required {
            operator,
            identity: &known.identity,
            audience: &self.control.trust_domain().audience(),
            now: Duration::from_millis(palyra_platform::wall_ms()).as_secs_f64(),
        };
        let job = job::check(&claims, token.digest(), &required);
        Ok(job.map_err(|cause| unacceptable(operator, &cause))?)
    }
}

/// Removes the byte order mark and the white space that files and shells add.
fn trimmed(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}

fn unacceptable(operator: &str, cause: &anyhow::Error) -> Error {
    pipeline_refused(operator, &cause.to_string().replace(char::is_control, " "))
}

/// The one refusal for an unknown operator, another issuer and a wrong signature.
fn untrusted(operator: &str, issuer: &str) -> Error {
    let cause = format!(
        "no operator of this name is bound to the issuer \"{}\", or that issuer did not sign it",
        job::shown(issuer)
    );
    pipeline_refused(operator, &cause)
}

/// The cause is only logged, because it describes the replica's network to a caller who is not authenticated.
fn issuer_unusable(served_by: u64) -> Status {
    let unavailable = Error::Unavailable { leader_hint: None };
    let mut detail = status::detail(&unavailable, served_by);
    "E3230".clone_into(&mut detail.code);
    detail.message = format!("replica {served_by} cannot fetch the keys of the ID token's issuer");
    "try again; the replica's log has the cause".clone_into(&mut detail.next);
    status::with_detail(unavailable.class(), &detail)
}

/// Describes the exchange for the OpenAPI document.
pub(super) fn operation() -> Json {
    let text = |description: &str| json!({ "type": "string", "description": description });
    let request = json!({
        "type": "object",
        "properties": {
            "operator": text("An operator that is bound to the ID token's issuer and claims"),
            "id_token": text("A signed JWT whose only audience is `spiffe://` and the cluster's trust domain"),
            "secret": text(
                "The secret of the new token: `palyra_` and 64 random hex digits in lower case. A request that has \
                 it can be repeated after a lost response. Default: the replica generates the secret"
            ),
        },
        "required": ["operator", "id_token"],
        "additionalProperties": false,
    });
    let response = json!({
        "type": "object",
        "properties": {
            "secret": text("The bearer token"),
            "name": text("The token's name"),
            "expires_at_ms": { "type": "integer", "format": "int64", "minimum": 0 },
        },
        "required": ["secret", "name", "expires_at_ms"],
    });
    let done = json!({ "description": "Done", "content": { "application/json": { "schema": response } } });
    json!({
        "operationId": "Pipeline_SignInPipeline",
        "tags": ["Pipeline"],
        "description": "Exchanges a CI job's ID token for a short-lived API token. Each ID token works once.",
        "security": [],
        "requestBody": { "required": true, "content": { "application/json": { "schema": request } } },
        "responses": openapi::responses("200", done),
    })
}

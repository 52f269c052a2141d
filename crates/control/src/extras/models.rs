//! The gateway for language model calls. A caller starts or joins a call here and streams its response; `relay` talks
//! to the providers.
//!
//! The handler returns only after the first chunk has arrived, so until then a client can retry on another replica.

pub(super) mod budgets;
pub(crate) mod in_flight;
mod output;
pub(super) mod providers;
mod relay;
mod settings;
pub(super) mod upkeep;
mod upstream;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use palyra_openai::{ApiError, Request, front};
use palyra_platform as platform;
use palyra_proto::model::v1::{CallModelRequest, CallModelResponse};
use palyra_state::rights::permissions::MODELS;
use palyra_state::{Actor, Code, Digest, Id, Read, Reject, models};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::base::caller::{Answers, Origin};
use crate::base::error::Error;
use crate::base::selector::name_of;
use crate::control::handle::Handle;
use crate::control::{Control, WeakControl};
use crate::extras::models::in_flight::{Progress, ProviderClient};

/// How often the caller of a running model call is authorised again, so that a revoked token stops using the budget.
const RECHECK: Duration = Duration::from_secs(1);

/// The control plane that relays the calls of [`call`]. It is set together with the client for providers.
type Gateway = OnceLock<WeakControl>;

/// A model request, with the caller and project that it is charged to.
pub(crate) struct CallSpec {
    pub(crate) request: Request,
    pub(crate) actor: Actor,
    pub(crate) project: String,
    pub(crate) task_id: Option<Id>,
    /// The principal who is charged for a call that the cluster itself makes. Empty for any other call.
    pub(crate) payer: String,
    /// The client's headers, by lower-case name.
    pub(crate) headers: BTreeMap<String, String>,
}

/// Makes a call that does not stream, for a domain that has a [`Handle`]. The response is not cached for retries.
///
/// Returns the first chunk, which has the status and headers, and the whole body.
pub(crate) async fn call(handle: &Handle, order: CallSpec) -> Result<(CallModelResponse, Vec<u8>), Error> {
    let control = handle.local::<Gateway>().get().and_then(WeakControl::upgrade);
    let control = control.ok_or(Error::Unavailable { leader_hint: None })?;
    let key = Digest::of(control.fresh_id().to_string().as_bytes());
    let pieces: Vec<_> = control.join_call(key, false, order)?.try_collect().await?;
    control.model_calls().forget(key);
    let body = pieces
        .iter()
        .map(|piece| &piece.body[..])
        .collect::<Vec<_>>()
        .concat();
    Ok((pieces.into_iter().next().unwrap_or_default(), body))
}

impl Control {
    pub(crate) fn model_calls(&self) -> std::sync::Arc<in_flight::ModelCalls> {
        self.handle().local()
    }

    /// Installs the HTTP client for providers. Later calls have no effect.
    pub fn call_providers_with(&self, client: ProviderClient) {
        let _ = self.model_calls().client.set(client);
        let _ = self.handle().local::<Gateway>().set(self.downgrade());
    }

    /// Returns the number of model calls that this replica is currently relaying.
    #[must_use]
    pub fn model_calls_running(&self) -> usize {
        self.model_calls().running()
    }

    /// Serves a request of the OpenAI API. A refusal that every replica would give is returned as an HTTP response.
    ///
    /// Returns an error only if the caller is not admitted, or if another replica may succeed.
    pub async fn call_model(
        &self,
        origin: Origin,
        call: CallModelRequest,
    ) -> Result<Answers<CallModelResponse>, Error> {
        let actor = self.admit_operator(&origin.peer, MODELS)?.actor();
        let only = |response| Ok(stream::iter([Ok(response)]).boxed());
        if let Some(name) = call.path.strip_prefix("models") {
            return only(listing(&self.read(None).await?.0, name.trim_start_matches('/')));
        }
        let request = match Request::parse(&call.path, &call.body) {
            Ok(request) => request,
            Err(error) => return only(error.into()),
        };
        let key = format!(
            "{:?} {}",
            (&actor, &call.project, &call.path, &call.idempotency_key),
            Digest::of(&call.body)
        );
        let order = CallSpec {
            request,
            actor,
            project: name_of(&call.project),
            task_id: None,
            payer: String::new(),
            headers: call.headers,
        };
        let pieces = self.join_call(
            Digest::of(key.as_bytes()),
            call.is_retry || !call.idempotency_key.is_empty(),
            order,
        )?;
        let mut pieces = self.clone().while_admitted(origin, pieces);
        let first = pieces.next().await.transpose()?;
        Ok(stream::iter(first.map(Ok)).chain(pieces).boxed())
    }

    /// Passes the response chunks on while the caller stays authorised. The first error ends the stream.
    fn while_admitted(
        self,
        origin: Origin,
        pieces: Answers<CallModelResponse>,
    ) -> Answers<CallModelResponse> {
        let admitted = stream::try_unfold(
            (self, origin, pieces),
            |(control, origin, mut pieces)| async move {
                loop {
                    let waited = platform::timeout(RECHECK, pieces.next()).await;
                    control.admit_operator(&origin.peer, MODELS)?;
                    if let Ok(piece) = waited {
                        return Ok(piece.transpose()?.map(|piece| (piece, (control, origin, pieces))));
                    }
                }
            },
        );
        admitted.fuse().boxed()
    }

    /// Returns the response stream of a call. Starts the call, unless this is a retry of one with the same key.
    pub(crate) fn join_call(
        &self,
        key: Digest,
        is_retry: bool,
        order: CallSpec,
    ) -> Result<Answers<CallModelResponse>, Error> {
        if self.is_draining() {
            return Err(Error::Unavailable { leader_hint: None });
        }
        let (reader, writer) = self.model_calls().join(key, is_retry);
        if let Some(writer) = writer {
            platform::spawn(Box::pin(relay::run(self.clone(), key, order, writer))).detach();
        }
        Ok(read_along(reader))
    }

    /// Converts an error to the format of the OpenAI API.
    #[must_use]
    pub fn api_error(&self, error: &Error) -> ApiError {
        let told = ApiError::of_class(
            error.class().as_str(),
            &error.code(),
            &error.to_string(),
            &error.next(),
        );
        let Error::Rejected(reject) = error else {
            return told;
        };
        match (reject.kind(), reject.args.as_slice()) {
            (Code::BudgetSpent, _) => ApiError::new(429, "insufficient_quota", told.message),
            (Code::RateLimited, [.., until, _]) => {
                // Suggest a short retry delay if only other calls' reservations are in the way, as they may end soon.
                let left = until
                    .parse()
                    .unwrap_or(0u64)
                    .saturating_sub(self.wall_time_estimate());
                let seconds = if is_only_held(reject) {
                    2
                } else {
                    left.div_ceil(1_000).max(1)
                };
                ApiError {
                    retry_after: Some(seconds),
                    ..ApiError::new(429, "rate_limit_exceeded", told.message)
                }
            }
            (Code::NotConfigured, _) => ApiError::new(404, "model_not_found", told.message),
            (Code::TokenUnknown | Code::TokenExpired | Code::OperatorRemoved, _) => {
                ApiError::new(401, "invalid_api_key", told.message)
            }
            _ => told,
        }
    }
}

/// Whether the budget refusal was caused only by other calls' token reservations.
fn is_only_held(refusal: &Reject) -> bool {
    let number = |at: usize| {
        refusal
            .args
            .get(at)
            .and_then(|arg| arg.split(' ').next()?.parse().ok())
            .unwrap_or(0u64)
    };
    let (limit, used, needed) = (number(1), number(2), number(4));
    used + needed <= limit
}

fn read_along(reader: watch::Receiver<Progress>) -> Answers<CallModelResponse> {
    let pieces = stream::unfold(Some((reader, 0)), |place| async move {
        let (mut reader, at) = place?;
        let piece = match reader
            .wait_for(|progress| progress.pieces.len() > at || progress.end.is_some())
            .await
        {
            Ok(progress) if at < progress.pieces.len() => Ok(progress.pieces[at].clone()),
            Ok(progress) => Err(progress.end.clone()?.err()?),
            Err(_) => Err(Error::Unavailable { leader_hint: None }),
        };
        let next = piece.is_ok().then_some((reader, at + 1));
        Some((piece, next))
    });
    pieces.fuse().boxed()
}

/// Lists all models, or returns the named one.
fn listing(view: &dyn Read, name: &str) -> CallModelResponse {
    let mut all = BTreeMap::new();
    for provider in models::providers(view) {
        for offer in provider.models {
            let model = json!({"id": offer.name, "object": "model", "created": 0, "owned_by": provider.name});
            all.entry(offer.name).or_insert(model);
        }
    }
    match all.remove(name) {
        Some(model) => front::json(200, &model),
        None if name.is_empty() => front::json(
            200,
            &json!({"object": "list", "data": Value::from_iter(all.into_values())}),
        ),
        None => ApiError::new(
            404,
            "model_not_found",
            "there is no such model; GET /v1/models lists them",
        )
        .into(),
    }
}

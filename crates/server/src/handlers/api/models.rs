//! The OpenAI-compatible routes. They accept API tokens but not cookies, and return errors in OpenAI's format.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{get, post};
use futures::{StreamExt as _, TryStreamExt as _};
use palyra_control::Origin;
use palyra_openai::ApiError;
use palyra_openai::front::{self, Pieces};

use super::{Api, auth};

pub(super) fn routes() -> Router<Arc<Api>> {
    let router = front::GET
        .iter()
        .fold(Router::new(), |router, path| router.route(path, get(answer)));
    front::POST
        .iter()
        .fold(router, |router, path| router.route(path, post(answer)))
}

async fn answer(State(api): State<Arc<Api>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    front::respond(&path, call(api, request).await)
        .await
        .map(Body::from_stream)
}

async fn call(api: Arc<Api>, request: Request) -> Result<Pieces, ApiError> {
    let ((parts, body), told) = (request.into_parts(), |error| api.control.api_error(&error));
    let principal = api
        .authenticate(&parts, auth::bearer(&parts).map_err(told)?)
        .await
        .map_err(told)?;
    let upload = api.control.enter_upload(&principal.identity).map_err(told)?;
    let body = api.body(body, api.largest).await.map_err(|problem| {
        let message = format!(
            "{}; `limits.message` in palyrad.toml sets the size",
            problem.into_detail().message
        );
        ApiError::new(413, "request_too_large", message)
    })?;
    drop(upload);
    let origin = Origin {
        peer: principal.identity,
        connection: 0,
    };
    let pieces = api
        .control
        .call_model(origin, front::call_of(&parts, body))
        .await
        .map_err(told)?;
    Ok(pieces.map_err(move |error| api.control.api_error(&error)).boxed())
}

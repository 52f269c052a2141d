//! Parses and validates a client's [`Request`], and estimates its tokens and memory.

use serde_json::Value;

use crate::events::without_mark;
use crate::{ApiError, items, responses, text, tokens};

/// Tokens that a chat template may add to a prompt, such as a default system message.
const TEMPLATE: usize = 32;
/// The number of copies of a request in memory at once: parsed, translated, serialised, and echoed in the response.
const COPIES: usize = 4;
/// Estimated bytes of memory for one parsed JSON value and its key.
const VALUE: usize = 128;

/// The API endpoints that call a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// `chat/completions`.
    Chat,
    /// `responses`, which is translated to a chat completion for the provider.
    Responses,
    /// `embeddings`.
    Embeddings,
}

impl Route {
    /// The route of a path that follows `/v1/`.
    #[must_use]
    pub fn of(path: &str) -> Option<Route> {
        match path {
            "chat/completions" => Some(Route::Chat),
            "responses" => Some(Route::Responses),
            "embeddings" => Some(Route::Embeddings),
            _ => None,
        }
    }
}

/// A validated model request from a client.
#[derive(Clone, Debug)]
pub struct Request {
    /// The endpoint that the request was sent to.
    pub route: Route,
    /// The model, as the client wrote it.
    pub model: String,
    /// Whether the client wants a stream.
    pub streams: bool,
    /// The estimated number of prompt tokens.
    pub prompt_tokens: u32,
    /// The maximum number of tokens in the answer.
    pub answer_tokens: u32,
    /// Estimated bytes of memory for the request and its copies.
    pub footprint: usize,
    /// The JSON body, as a chat or embeddings request.
    pub(crate) body: Value,
    /// The request settings that the Responses API echoes back.
    pub(crate) settings: Value,
}

impl Request {
    /// Parses the body of a request to `path`, the part of the URL after `/v1/`.
    ///
    /// # Errors
    /// The path is unknown or the body is invalid.
    pub fn parse(path: &str, body: &[u8]) -> Result<Request, ApiError> {
        let route = Route::of(path).ok_or_else(|| {
            ApiError::new(
                404,
                "unknown_url",
                "use chat/completions, responses, embeddings or models",
            )
        })?;
        let footprint = COPIES * (body.len() + VALUE * values_in(body));
        let mut body: Value = serde_json::from_slice(without_mark(body))
            .map_err(|cause| ApiError::invalid(format!("the body is not valid JSON: {cause}")))?;
        let model = text(&body["model"]).trim().to_owned();
        if model.is_empty() {
            return Err(ApiError::invalid(
                "the body names no `model`; GET /v1/models lists them",
            ));
        }
        if !matches!(body["stream"], Value::Null | Value::Bool(_)) {
            return Err(ApiError::invalid(
                "`stream` must be true or false, without quotes",
            ));
        }
        let settings = if route == Route::Responses {
            responses::into_chat(&mut body)?
        } else {
            Value::Null
        };
        let (prompt, answer) = match route {
            Route::Embeddings if text(&body["input"]).is_empty() && items(&body["input"]).is_empty() => {
                return Err(ApiError::invalid("`input` must be a non-empty string or list"));
            }
            Route::Embeddings => (tokens::of_embeddings(&body) + 2 * items(&body["input"]).len(), 0),
            _ if items(&body["messages"]).is_empty() => {
                return Err(ApiError::invalid("`messages` must be a non-empty list"));
            }
            _ => (
                tokens::of_chat(&body) + TEMPLATE,
                max_tokens(&body).saturating_mul(body["n"].as_u64().unwrap_or(1).max(1)),
            ),
        };
        Ok(Request {
            footprint,
            route,
            model,
            streams: route != Route::Embeddings && body["stream"] == true,
            prompt_tokens: prompt.try_into().unwrap_or(u32::MAX),
            answer_tokens: answer.try_into().unwrap_or(u32::MAX),
            body,
            settings,
        })
    }
}

/// Returns an upper bound on the number of values in JSON text, by counting commas and brackets outside strings.
pub(crate) fn values_in(json: &[u8]) -> usize {
    let (mut values, mut in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => values += 1,
            _ => {}
        }
    }
    values
}

pub(crate) fn max_tokens(chat: &Value) -> u64 {
    chat["max_completion_tokens"]
        .as_u64()
        .or(chat["max_tokens"].as_u64())
        .filter(|most| *most > 0)
        .unwrap_or(u64::MAX)
}

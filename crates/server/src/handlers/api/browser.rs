//! Browser sessions: sign-in, sign-out, the session cookie, and protection against cross-site writes (CSRF).
//!
//! A session's secret travels only in an `HttpOnly` cookie or encrypted in a hand-over ticket.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{HeaderMap, HeaderName, StatusCode, header};
use palyra_control::{Error, TokenSecret};
use palyra_state::access::TokenKind;
use serde::Deserialize;

use super::json::BadRequest;
use super::problem::Problem;
use super::request::json_text;
use super::{Api, text_of};

pub(super) const SIGN_IN: &str = "/v1/auth/sign-in";
pub(super) const SIGN_OUT: &str = "/v1/auth/sign-out";
/// The session cookie's name. With the `__Host-` prefix, browsers do not let plain HTTP or other subdomains set it.
pub(super) const COOKIE: &str = "__Host-palyra-session";
/// The maximum size of a sign-in body. It is small because the body is read before authentication.
const SIGN_IN_BODY: usize = 1_024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SignIn {
    secret: String,
}

/// Exchanges a sign-in secret for a session cookie.
pub(super) async fn sign_in(State(api): State<Arc<Api>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    // Prevent login CSRF: another site could sign its visitor in to a session that the site controls.
    api.check_origin(&parts)?;
    let body = api.body(body, SIGN_IN_BODY).await?;
    let asked: SignIn = serde_json::from_slice(json_text(&body))
        .map_err(|_| api.refuse(&BadRequest::new("", r#"its body is not {"secret": "..."}"#)))?;
    let (cookie, life) = api
        .open_session(&parts, &asked.secret)
        .await
        .map_err(|error| api.fail(&error))?;
    Ok(set_cookie(&cookie, life.as_secs().max(1)))
}

/// Ends the session and clears its cookie. Succeeds even if the session has already ended.
pub(super) async fn sign_out(State(api): State<Arc<Api>>, parts: Parts) -> Result<Response, Problem> {
    api.check_origin(&parts)?;
    if let Some(secret) = session(&parts.headers) {
        let ended = async {
            api.authenticate(&parts, secret).await?;
            api.control.sign_out(secret).await
        };
        match ended.await {
            Ok(()) | Err(Error::Rejected(_)) => {}
            Err(error) => return Err(api.fail(&error)),
        }
    }
    Ok(set_cookie("", 0))
}

/// Builds the session cookie's headers. With `SameSite=Lax`, a link from another site opens signed in but cannot write.
pub(super) fn session_cookie(value: &str, seconds: u64) -> [(HeaderName, String); 2] {
    let cookie = format!("{COOKIE}={value}; Path=/; Max-Age={seconds}; Secure; HttpOnly; SameSite=Lax");
    [
        (header::SET_COOKIE, cookie),
        (header::CACHE_CONTROL, "no-store".to_owned()),
    ]
}

fn set_cookie(value: &str, seconds: u64) -> Response {
    (StatusCode::NO_CONTENT, session_cookie(value, seconds)).into_response()
}

/// Extracts the session secret from the request's cookie.
pub(super) fn session(headers: &HeaderMap) -> Option<TokenSecret> {
    cookie(headers, COOKIE).map(|value| TokenSecret::parse(TokenKind::Session, value))
}

/// Returns a cookie's value. Tolerates several `Cookie` headers, and other cookies that are not UTF-8.
pub(super) fn cookie<'a>(headers: &'a HeaderMap, wanted: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .find_map(|pair| {
            let (name, value) = str::from_utf8(pair.trim_ascii()).ok()?.split_once('=')?;
            (name == wanted).then_some(value)
        })
}

/// The host and port that the request was sent to.
pub(super) fn host(parts: &Parts) -> Option<&str> {
    let authority = parts.uri.authority().map(http::uri::Authority::as_str);
    authority.or_else(|| text_of(&parts.headers, "host"))
}

impl Api {
    /// Redeems a single-use sign-in secret. Returns the session's secret and lifetime.
    pub(super) async fn open_session(
        &self,
        parts: &Parts,
        secret: &str,
    ) -> Result<(String, Duration), Error> {
        let secret = TokenSecret::parse(TokenKind::SignIn, secret);
        let principal = self.authenticate(parts, secret).await?;
        self.control
            .sign_in(secret, principal.peer.source.ip().to_canonical())
            .await
    }

    /// Rejects a write that a browser sent on behalf of an untrusted origin.
    pub(super) fn check_origin(&self, parts: &Parts) -> Result<(), Problem> {
        let origin = parts.headers.get(header::ORIGIN);
        let is_from = |other: &String| {
            origin.is_some_and(|origin| origin.as_bytes().eq_ignore_ascii_case(other.as_bytes()))
        };
        let is_own = match parts.headers.get("sec-fetch-site") {
            Some(site) => site == "same-origin" || site == "none",
            // Browsers send `Sec-Fetch-Site` or `Origin` with every write, so this client is not a browser.
            None if origin.is_none() => true,
            None => host(parts).is_some_and(|host| is_from(&format!("https://{host}"))),
        };
        if parts.method.is_safe() || is_own || self.trusted_origins.iter().any(is_from) {
            return Ok(());
        }
        Err(Problem::cross_site(self.control.replica_id()))
    }
}

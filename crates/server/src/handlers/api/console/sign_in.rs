//! Console sign-out, and sign-in with a `palyra console` link or a hand-over ticket from another replica.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::request::Parts;
use palyra_console::{Params, SignIn};
use palyra_control::{Error, HAND_OVER_LIFE, Refusal, TokenSecret};
use palyra_state::access::TokenKind;
use palyra_state::{Code, Digest, Reject};

use super::SMALL_FORM;
use crate::handlers::api::auth::Principal;
use crate::handlers::api::problem::Problem;
use crate::handlers::api::{Api, browser};

/// The prefix that distinguishes a hand-over ticket (from another replica) from the secret of a sign-in link.
pub(super) const TICKET: &str = "palyra_handover_";
/// The maximum number of used tickets to remember. Further tickets are rejected until old ones expire.
const SPENT_MAX: usize = 10_000;

/// Used tickets that have not expired. A ticket is valid at only one replica, so local memory is enough.
#[derive(Default)]
pub(super) struct SpentTickets(Mutex<HashMap<[u8; 32], Instant>>);

impl SpentTickets {
    /// Marks the ticket as used. Returns true if this is its first use.
    fn spend(&self, ticket: &[u8]) -> bool {
        let mut spent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        spent.retain(|_, at| at.elapsed() < 2 * HAND_OVER_LIFE);
        spent.len() < SPENT_MAX
            && spent
                .insert(Digest::of(ticket).to_bytes(), Instant::now())
                .is_none()
    }
}

pub(super) async fn form(State(api): State<Arc<Api>>, parts: Parts) -> Response {
    api.sign_in_page(&parts, StatusCode::OK, "", "")
}

pub(super) async fn sign_in(State(api): State<Arc<Api>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    api.check_origin(&parts)?;
    let given = Params::parse(&api.body(body, SMALL_FORM).await?);
    // Users may paste the whole link instead of the secret.
    let secret = given.get("secret").rsplit("secret=").next().unwrap_or_default();
    let session = match secret.strip_prefix(TICKET) {
        Some(ticket) => api.take_over(&parts, ticket).await,
        None => api.follow_link(&parts, secret).await,
    };
    Ok(match session {
        Ok((cookie, life)) => (
            browser::session_cookie(&cookie, life.as_secs().max(1)),
            api.redirect(given.get("next")),
        )
            .into_response(),
        Err(error) => api.signed_out(&parts, &error, given.get("next")),
    })
}

pub(super) async fn sign_out(State(api): State<Arc<Api>>, parts: Parts) -> Result<Response, Problem> {
    browser::sign_out(State(Arc::clone(&api)), parts).await?;
    Ok((browser::session_cookie("", 0), api.redirect("sign-in")).into_response())
}

impl Api {
    /// Authenticates a sign-in secret. Fails if another operator is signed in, because any site can open a sign-in
    /// link.
    async fn newcomer(&self, parts: &Parts, secret: TokenSecret) -> Result<Principal, Error> {
        let principal = self.authenticate(parts, secret).await?;
        let present =
            browser::session(&parts.headers).and_then(|session| self.control.identify(session).ok());
        match present.filter(|present| present.id != principal.identity.id) {
            None => Ok(principal),
            Some(present) => {
                let cause = format!(
                    "it is for {}, and you are signed in as {}",
                    principal.identity.id.id(),
                    present.id.id()
                );
                Err(Error::invalid(
                    "link",
                    cause,
                    "sign out first, or open it in a private window",
                ))
            }
        }
    }

    async fn follow_link(&self, parts: &Parts, secret: &str) -> Result<(String, Duration), Error> {
        self.newcomer(parts, TokenSecret::parse(TokenKind::SignIn, secret))
            .await?;
        self.open_session(parts, secret).await
    }

    /// Redeems a hand-over ticket. Returns the session's secret and remaining lifetime.
    async fn take_over(&self, parts: &Parts, ticket: &str) -> Result<(String, Duration), Error> {
        let ticket = hex::decode(ticket).unwrap_or_default();
        let cookie = self
            .control
            .open_hand_over(&ticket)
            .filter(|_| self.console.spent.spend(&ticket));
        let cookie = cookie.ok_or_else(|| Reject::new(Code::SignInUnknown, []))?;
        let principal = self
            .newcomer(parts, TokenSecret::parse(TokenKind::Session, &cookie))
            .await?;
        let left = principal
            .identity
            .not_after_ms
            .saturating_sub(self.control.standing().now_ms);
        Ok((cookie, Duration::from_millis(left)))
    }

    /// Shows the sign-in page with an explanation of `error`. The browser continues to `next` after sign-in.
    pub(super) fn signed_out(&self, parts: &Parts, error: &Error, next: &str) -> Response {
        let notice = match error {
            Error::Refused(Refusal::NoToken) if parts.method.is_safe() => String::new(),
            Error::Rejected(reject) if reject.kind() == Code::SignInUnknown => {
                "This link has already been used, or is more than a minute old.".to_owned()
            }
            Error::Rejected(_) | Error::Refused(Refusal::NoToken) => {
                "Your session has ended. Sign in to continue where you left off.".to_owned()
            }
            _ => format!("{}: {error}; {}", error.code(), error.next()),
        };
        self.sign_in_page(parts, StatusCode::UNAUTHORIZED, &notice, next)
    }

    pub(super) fn sign_in_page(
        &self,
        parts: &Parts,
        status: StatusCode,
        notice: &str,
        next: &str,
    ) -> Response {
        let page = SignIn {
            root: &self.console.root,
            settings: &super::settings(parts),
            notice,
            next,
            company: self
                .console
                .provider
                .as_ref()
                .map(|_| Params::of("next", next).at("oidc/start")),
        };
        super::html(parts, status, page.to_string(), "")
    }
}

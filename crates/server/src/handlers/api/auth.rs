//! Authenticates HTTP requests by bearer token or session cookie, producing a [`Principal`].
//!
//! A valid secret is never rate-limited, whatever else its address sends. A secret is reported as unknown only after
//! this replica has caught up with the leader. A stream closes when its secret becomes invalid.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::request::Parts;
use palyra_control::{Error, Refusal, TokenSecret};
use palyra_pki::PeerIdentity;
use palyra_state::access::TokenKind;

use super::problem::Problem;
use super::{Api, browser, text_of};
use crate::net::listener::Peer;

/// How often an open stream polls for token expiry and quorum loss. No journal row announces these events.
const RECHECK: Duration = Duration::from_secs(1);

/// The authenticated sender of one request.
pub(super) struct Principal {
    pub(super) secret: TokenSecret,
    pub(super) identity: PeerIdentity,
    /// The connection as the gRPC services see it.
    pub(super) peer: Arc<Peer>,
}

/// Extracts the bearer token from the `Authorization` header.
pub(super) fn bearer(parts: &Parts) -> Result<TokenSecret, Error> {
    match text_of(&parts.headers, "authorization").and_then(|shown| shown.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok(TokenSecret::parse(TokenKind::Api, token))
        }
        _ => Err(Refusal::NoToken.into()),
    }
}

impl Api {
    /// Authenticates an HTTP request. A bearer token takes precedence over a cookie.
    pub(super) async fn principal(&self, parts: &Parts) -> Result<Principal, Problem> {
        let secret = match (bearer(parts), browser::session(&parts.headers)) {
            (Ok(token), _) => token,
            (Err(_), Some(session)) => {
                self.check_origin(parts)?;
                session
            }
            (Err(error), None) => return Err(self.fail(&error)),
        };
        self.authenticate(parts, secret)
            .await
            .map_err(|error| self.fail(&error))
    }

    /// Authenticates a token. If an address has sent too many invalid tokens, further ones skip the leader and the log.
    pub(super) async fn authenticate(&self, parts: &Parts, secret: TokenSecret) -> Result<Principal, Error> {
        let connection = parts.extensions.get::<Arc<Peer>>();
        let connection =
            connection.ok_or_else(|| Error::Internal("a request without a connection".to_owned()))?;
        let source = connection.source.ip();
        let identity = match self.control.identify(secret) {
            Ok(identity) => identity,
            Err(error) if self.guesses.is_over(source) => {
                self.control
                    .note_denial(None, &source.to_string(), "authenticate", &error);
                return Err(Error::Busy {
                    what: "invalid tokens from this address",
                });
            }
            Err(_) => self
                .control
                .identify_confirmed(secret)
                .await
                .inspect_err(|error| {
                    if matches!(error, Error::Rejected(_)) {
                        self.guesses.note(source);
                        self.control
                            .note_denial(None, &source.to_string(), "authenticate", error);
                        tracing::info!(%source, "a token was refused: {error}");
                    }
                })?,
        };
        let peer = Arc::new(connection.with_identity(identity.clone()));
        Ok(Principal {
            secret,
            identity,
            peer,
        })
    }

    /// Registers a stream so that revocation can close it. The future resolves with the reason for closing.
    pub(super) fn watch(&self, principal: &Principal) -> Result<BoxFuture<'static, Error>, Error> {
        let (control, secret) = (self.control.clone(), principal.secret);
        let guard = control.accept(&principal.identity, &principal.peer.source.to_string());
        let guard = guard.map_err(|unwelcome| unwelcome.error)?;
        principal.peer.guard.get_or_init(|| guard.id());
        Ok(Box::pin(async move {
            loop {
                let closed = tokio::time::timeout(RECHECK, guard.closed()).await.is_ok();
                match control.identify(secret).and_then(|_| control.check_fresh()) {
                    Err(error) => return error,
                    Ok(()) if closed => {
                        return Error::Busy {
                            what: "unread messages of this stream",
                        };
                    }
                    Ok(()) => {}
                }
            }
        }))
    }
}

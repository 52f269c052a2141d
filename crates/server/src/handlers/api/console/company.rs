//! The browser side of single sign-on: the redirect to the identity provider, and the callback.
//!
//! Replicas keep no state between the two requests. The flow is encrypted and bound to a browser cookie, so any replica
//! can complete it, but only for the browser that started it.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::request::Parts;
use http::{StatusCode, header};
use palyra_console::Params;
use palyra_control::{Class, Error};

use super::address;
use crate::handlers::api::oidc::{Flow, Provider, SignInError, encode};
use crate::handlers::api::{Api, browser};
use crate::net::listener::Peer;

const COOKIE: &str = "__Host-palyra-sign-in";
/// The time that a user has to sign in at the provider, including a second factor.
const FLOW_LIFE: Duration = Duration::from_secs(600);
/// A return URL longer than this loses its query, because providers limit the length of `state`.
const NEXT_MAX: usize = 1_000;

pub(super) async fn start(State(api): State<Arc<Api>>, parts: Parts) -> Response {
    let query = address(&parts).1;
    let begun = api.begin_flow(&parts, query.get("next")).await;
    begun.unwrap_or_else(|error| api.sign_in_failed(&parts, &error, query.get("next")))
}

pub(super) async fn callback(State(api): State<Arc<Api>>, parts: Parts) -> Response {
    let query = address(&parts).1;
    let Some(flow) = api.open_flow(&parts, query.get("state")) else {
        let cause = anyhow!(
            "it was started in another browser, under another host name, or more than ten minutes ago"
        );
        return api.sign_in_failed(&parts, &SignInError::Refused(cause), "");
    };
    let finished = api.finish_flow(&parts, &flow, &query).await;
    finished.unwrap_or_else(|error| api.sign_in_failed(&parts, &error, &flow.next))
}

fn random() -> String {
    let mut bytes = [0; 32];
    palyra_platform::fill_random(&mut bytes);
    encode(bytes)
}

fn internal(cause: &str) -> SignInError {
    SignInError::Cluster(Error::Internal(cause.to_owned()))
}

impl Api {
    fn provider(&self) -> Result<&Provider, SignInError> {
        self.console
            .provider
            .as_ref()
            .context("none is configured on this replica")
            .map_err(SignInError::Provider)
    }

    async fn begin_flow(&self, parts: &Parts, next: &str) -> Result<Response, SignInError> {
        let provider = self.provider()?;
        // A forged `Host` is harmless: the provider redirects only to registered URLs.
        let own = || {
            format!(
                "{}/oidc/callback",
                self.console_at(browser::host(parts).unwrap_or_default())
            )
        };
        let next = [next, next.split('?').next().unwrap_or_default()]
            .into_iter()
            .find(|next| next.len() <= NEXT_MAX);
        let flow = Flow {
            verifier: random(),
            nonce: random(),
            redirect_uri: provider.config.redirect_url.clone().unwrap_or_else(own),
            next: next.unwrap_or_default().to_owned(),
        };
        // Reuse an existing cookie, so that several tabs can sign in concurrently.
        let binding = browser::cookie(&parts.headers, COOKIE).map_or_else(random, str::to_owned);
        let state = serde_json::to_string(&flow)
            .ok()
            .and_then(|flow| self.control.seal_sign_in(&flow, &binding, FLOW_LIFE))
            .ok_or_else(|| internal("cannot encrypt the sign-in state"))?;
        let seconds = FLOW_LIFE.as_secs();
        let headers = [
            (
                header::LOCATION,
                provider.authorization_url(&flow, &encode(state)).await?,
            ),
            (
                header::SET_COOKIE,
                format!("{COOKIE}={binding}; Path=/; Max-Age={seconds}; Secure; HttpOnly; SameSite=Lax"),
            ),
            (header::CACHE_CONTROL, "no-store".to_owned()),
        ];
        Ok((StatusCode::SEE_OTHER, headers).into_response())
    }

    fn open_flow(&self, parts: &Parts, state: &str) -> Option<Flow> {
        let sealed = BASE64_URL_SAFE_NO_PAD.decode(state).ok()?;
        let flow = self
            .control
            .open_sign_in(&sealed, browser::cookie(&parts.headers, COOKIE)?)?;
        serde_json::from_str(&flow).ok()
    }

    async fn finish_flow(&self, parts: &Parts, flow: &Flow, query: &Params) -> Result<Response, SignInError> {
        let provider = self.provider()?;
        let peer = parts
            .extensions
            .get::<Arc<Peer>>()
            .ok_or_else(|| internal("a request without a connection"))?;
        let (identity, groups) = provider.redeem(flow, query).await?;
        let (role, life) = (
            provider.config.role_of(&groups),
            provider.config.session_ttl.get(),
        );
        let no_role = SignInError::NoRole {
            login: identity.login.clone(),
            claim: provider.config.groups_claim.clone(),
            groups,
        };
        let opened = self
            .control
            .company_sign_in(identity, role, life, peer.source.ip().to_canonical())
            .await
            .inspect_err(|error| {
                self.control
                    .note_denial(None, &peer.source.to_string(), "sign-in", error)
            });
        let secret = opened.map_err(SignInError::Cluster)?.ok_or(no_role)?;
        Ok((
            browser::session_cookie(&secret, life.as_secs()),
            self.redirect(&flow.next),
        )
            .into_response())
    }

    fn sign_in_failed(&self, parts: &Parts, error: &SignInError, next: &str) -> Response {
        let notice = format!("{}: {error}", error.code());
        // Rate-limit logging across all sources. Do not limit sign-ins: behind a proxy, all users share one source.
        let anybody = Ipv4Addr::UNSPECIFIED.into();
        if !self.console.logged.is_over(anybody) {
            self.console.logged.note(anybody);
            tracing::warn!(?notice, "a company sign-in failed");
        }
        let status = match error {
            SignInError::Provider(_) => StatusCode::BAD_GATEWAY,
            SignInError::Cluster(error) if error.class() != Class::Denied => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::FORBIDDEN,
        };
        self.sign_in_page(parts, status, &notice, next)
    }
}

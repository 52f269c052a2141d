//! [`Provider`] is the OpenID Connect client for single sign-on. It uses the authorisation code flow with PKCE.
//!
//! A replica starts and serves even if the provider is down. Any failure denies the sign-in. The provider's keys are
//! fetched for each token, so key rotation takes effect immediately. The console handles cookies and sessions.
//!
//! [`Issuers`] and [`job`] serve the sign-in of pipelines, which needs no `[oidc]` section.

mod client_key;
mod https;
pub(super) mod id_token;
mod issuers;
pub(super) mod job;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use palyra_console::Params;
use palyra_state::Digest;
use palyra_state::access::CompanyIdentity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use crate::base::config::{ClientAuthMethod, OidcSection, https_url};
use client_key::ClientKey;
use https::Https;
pub(super) use issuers::Issuers;

/// The timeout for requests to the provider.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long the discovery document is cached. Without a cache, anonymous sign-in attempts would each fetch it.
const DISCOVERY_LIFE: Duration = Duration::from_secs(300);
/// How long a failed discovery is cached, so that queued requests do not each retry it.
const FAILURE_LIFE: Duration = Duration::from_secs(1);
/// The maximum number of concurrent code exchanges per replica.
const EXCHANGES: usize = 16;
/// The maximum number of groups listed in an error, enough to show how the provider names them.
const GROUPS_SHOWN: usize = 20;

/// The reason why a sign-in opened no session.
#[derive(Debug, thiserror::Error)]
pub(super) enum SignInError {
    #[error(
        "the identity provider cannot be used: {0:#}; try again, or have an admin check [oidc] in palyrad.toml"
    )]
    Provider(anyhow::Error),
    #[error("the sign-in is refused: {0:#}; start it again")]
    Refused(anyhow::Error),
    #[error(
        "{login} is in no group that has a role here (the claim {claim:?} has {}); ask an admin for one",
        list_groups(.groups)
    )]
    NoRole {
        login: String,
        claim: String,
        groups: Vec<String>,
    },
    #[error(
        "the sign-in is refused: the provider left out the claim {0:?} because you are in too many groups; your \
         existing access is unchanged. Ask an admin to have the provider send only the groups assigned to the \
         application, or to use app roles with groups_claim = \"roles\""
    )]
    GroupOverage(String),
    #[error("{}; {}", .0, .0.next())]
    Cluster(palyra_control::Error),
}

fn list_groups(groups: &[String]) -> String {
    let shown = groups.iter().take(GROUPS_SHOWN);
    let shown: Vec<_> = shown.map(|group| format!("\"{group:.100}\"")).collect();
    match groups.len() {
        0 => "no groups".to_owned(),
        1..=GROUPS_SHOWN => shown.join(", "),
        all => format!("{} and {} more", shown.join(", "), all - GROUPS_SHOWN),
    }
}

impl SignInError {
    pub(super) fn code(&self) -> String {
        match self {
            SignInError::Provider(_) => "E1006".to_owned(),
            SignInError::Refused(_) | SignInError::GroupOverage(_) => "E1007".to_owned(),
            SignInError::NoRole { .. } => "E1008".to_owned(),
            SignInError::Cluster(error) => error.code(),
        }
    }
}

/// The state of a sign-in between its two redirects. It travels encrypted in the `state` parameter.
#[derive(Serialize, Deserialize)]
pub(super) struct Flow {
    /// The PKCE code verifier.
    pub(super) verifier: String,
    pub(super) nonce: String,
    pub(super) redirect_uri: String,
    /// The page to return to, relative to the console's root.
    pub(super) next: String,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: String,
}

struct Discovered {
    until: Instant,
    outcome: Result<Arc<Discovery>, String>,
}

pub(super) struct Provider {
    pub(super) config: OidcSection,
    https: Https,
    discovered: Mutex<Option<Discovered>>,
    exchanges: Semaphore,
}

impl Provider {
    /// Creates the client and validates the configured files, without contacting the provider.
    pub(super) fn new(config: OidcSection) -> anyhow::Result<Provider> {
        client_secret(&config)?;
        ClientKey::read(&config)?;
        Ok(Provider {
            https: Https::new(config.ca_file.as_deref())?,
            config,
            discovered: Mutex::default(),
            exchanges: Semaphore::new(EXCHANGES),
        })
    }

    /// Returns the URL of the provider's sign-in page.
    pub(super) async fn authorization_url(&self, flow: &Flow, state: &str) -> Result<String, SignInError> {
        let endpoint = &self.discovery().await?.authorization_endpoint;
        let scopes = self.config.scopes.iter().filter(|scope| *scope != "openid");
        let query = Params::of("response_type", "code")
            .and("client_id", &self.config.client_id)
            .and("redirect_uri", &flow.redirect_uri)
            .and(
                "scope",
                scopes.fold("openid".to_owned(), |all, scope| all + " " + scope),
            )
            .and("state", state)
            .and("nonce", &flow.nonce)
            .and(
                "code_challenge",
                encode(Digest::of(flow.verifier.as_bytes()).to_bytes()),
            )
            .and("code_challenge_method", "S256");
        Ok(format!(
            "{endpoint}{}{query}",
            if endpoint.contains('?') { '&' } else { '?' }
        ))
    }

    /// Redeems the code in the callback's query. Returns the user's identity and groups.
    pub(super) async fn redeem(
        &self,
        flow: &Flow,
        query: &Params,
    ) -> Result<(CompanyIdentity, Vec<String>), SignInError> {
        if query.get("code").is_empty() {
            let (error, why) = (query.get("error"), query.get("error_description"));
            return Err(SignInError::Refused(anyhow!(
                "the provider returned {error:.64} {why:.200}"
            )));
        }
        let discovery = self.discovery().await?;
        if !["", &discovery.issuer].contains(&query.get("iss")) {
            return Err(SignInError::Refused(anyhow!(
                "the code is from a different issuer"
            )));
        }
        let identified = timeout(TIMEOUT, self.identify(&discovery, flow, query.get("code"))).await;
        identified
            .context("the request timed out")
            .map_err(SignInError::Provider)?
    }

    async fn identify(
        &self,
        discovery: &Discovery,
        flow: &Flow,
        code: &str,
    ) -> Result<(CompanyIdentity, Vec<String>), SignInError> {
        let _turn = self.exchanges.acquire().await;
        let tokens = self
            .exchange(discovery, flow, code)
            .await
            .map_err(SignInError::Provider)?;
        let keys = self
            .https
            .json(&discovery.jwks_uri, None, None)
            .await
            .map_err(SignInError::Provider)?;
        let expected = id_token::Expected {
            issuer: &discovery.issuer,
            client_id: &self.config.client_id,
            nonce: &flow.nonce,
            now: Duration::from_millis(palyra_platform::wall_ms()).as_secs_f64(),
        };
        let claims = id_token::validate(&tokens.id_token, &keys, &expected);
        let claims = claims.context("the ID token").map_err(SignInError::Refused)?;
        let (name, groups) = (&self.config.name_claim, &self.config.groups_claim);
        let lacks = |name| id_token::claim(&claims, name).is_null();
        let mut user_info = Value::Null;
        // Fetch missing claims from the UserInfo endpoint, because an ID token may contain only the subject.
        if let Some(endpoint) = discovery
            .userinfo_endpoint
            .as_ref()
            .filter(|_| lacks(name) || lacks(groups))
        {
            let bearer = Some(format!("Bearer {}", tokens.access_token));
            user_info = self
                .https
                .json(endpoint, bearer, None)
                .await
                .map_err(SignInError::Provider)?;
            if user_info["sub"] != claims["sub"] {
                return Err(SignInError::Refused(anyhow!(
                    "the user info is for a different subject"
                )));
            }
        }
        let holder = |name| if lacks(name) { &user_info } else { &claims };
        // Fail if the provider omitted the groups. Treating them as an empty list would end the user's sessions.
        if id_token::claim(holder(groups), groups).is_null()
            && (id_token::is_withheld(&claims, groups) || id_token::is_withheld(&user_info, groups))
        {
            return Err(SignInError::GroupOverage(groups.clone()));
        }
        id_token::check_verified(holder(groups), groups).map_err(SignInError::Refused)?;
        let identity = CompanyIdentity {
            issuer: discovery.issuer.clone(),
            subject: claims["sub"].as_str().unwrap_or_default().to_owned(),
            login: id_token::login(holder(name), name).map_err(SignInError::Refused)?,
        };
        Ok((identity, id_token::groups(holder(groups), groups)))
    }

    async fn exchange(&self, discovery: &Discovery, flow: &Flow, code: &str) -> anyhow::Result<Tokens> {
        let form = Params::of("grant_type", "authorization_code")
            .and("code", code)
            .and("redirect_uri", &flow.redirect_uri)
            .and("code_verifier", &flow.verifier);
        let (id, methods) = (
            &self.config.client_id,
            &discovery.token_endpoint_auth_methods_supported,
        );
        let takes_basic = match self.config.client_auth_method {
            Some(method) => method == ClientAuthMethod::ClientSecretBasic,
            None => methods.is_empty() || methods.iter().any(|one| one == "client_secret_basic"),
        };
        let form = match ClientKey::read(&self.config)? {
            Some(key) => form.and("client_assertion_type", client_key::ASSERTION_TYPE).and(
                "client_assertion",
                key.assertion(&self.config, &discovery.token_endpoint)?,
            ),
            None => form,
        };
        let secret = client_secret(&self.config)?;
        let (authorization, form) = match &secret {
            Some(secret) if takes_basic => {
                let pair = [id, secret]
                    .map(|part| String::from_iter(form_urlencoded::byte_serialize(part.as_bytes())));
                (
                    Some(format!("Basic {}", BASE64_STANDARD.encode(pair.join(":")))),
                    form,
                )
            }
            Some(secret) => (None, form.and("client_id", id).and("client_secret", secret)),
            None => (None, form.and("client_id", id)),
        };
        let tokens = self
            .https
            .json(&discovery.token_endpoint, authorization, Some(form.to_string()));
        // Redact the secret: the user sees the provider's error description, which may quote the request.
        tokens.await.map_err(|error| match &secret {
            Some(secret) => anyhow!(palyra_openai::redact(&format!("{error:#}"), &[secret])),
            None => error,
        })
    }

    async fn discovery(&self) -> Result<Arc<Discovery>, SignInError> {
        let mut kept = self.discovered.lock().await;
        let outcome = if let Some(kept) = kept.as_ref().filter(|kept| Instant::now() < kept.until) {
            kept.outcome.clone()
        } else {
            let outcome = self
                .discover()
                .await
                .map(Arc::new)
                .map_err(|error| format!("{error:#}"));
            let until = Instant::now()
                + if outcome.is_ok() {
                    DISCOVERY_LIFE
                } else {
                    FAILURE_LIFE
                };
            kept.insert(Discovered { until, outcome }).outcome.clone()
        };
        outcome.map_err(|cause| SignInError::Provider(anyhow!(cause)))
    }

    async fn discover(&self) -> anyhow::Result<Discovery> {
        let issuer = self.config.issuer.trim_end_matches('/');
        let url = format!("{issuer}/.well-known/openid-configuration");
        let found: Discovery = timeout(TIMEOUT, self.https.json(&url, None, None))
            .await
            .context("the request timed out")??;
        ensure!(
            found.issuer.trim_end_matches('/') == issuer,
            "it reports the issuer {:.200}, not {issuer}",
            found.issuer
        );
        ensure!(
            https_url(&found.authorization_endpoint).is_some(),
            "its authorization endpoint is not an https URL"
        );
        Ok(found)
    }
}

/// Reads `client_secret_file`, if it is set. The file is read at each use, so a new secret needs no restart.
fn client_secret(config: &OidcSection) -> anyhow::Result<Option<String>> {
    let Some(path) = &config.client_secret_file else {
        return Ok(None);
    };
    let text =
        palyra_host::text::read(path).with_context(|| format!("client_secret_file {}", path.display()))?;
    ensure!(
        !text.trim().is_empty(),
        "client_secret_file {} is empty",
        path.display()
    );
    Ok(Some(text.trim().to_owned()))
}

/// Encodes bytes as URL-safe Base64 without padding.
pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

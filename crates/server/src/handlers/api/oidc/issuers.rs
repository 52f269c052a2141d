//! [`Issuers`] fetches and caches the signing keys of the issuers that pipelines are bound to.
//!
//! Invariants: every URL comes from a stored issuer or its discovery document, never from an ID token; at least
//! [`FETCH_GAP`] passes between two fetches for one issuer and CA, whatever callers send and whenever they hang up.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use palyra_state::access::PipelineIdentity;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};

use super::https::Https;

/// How long fetched keys are used. A key that the issuer has withdrawn is accepted for at most this long.
const KEYS_TTL: Duration = Duration::from_secs(300);
/// The shortest time between two fetches. A request with an unknown key waits for the next one.
const FETCH_GAP: Duration = Duration::from_secs(5);
/// The time limit of one fetch: the discovery document and the keys.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The cached keys, by issuer and CA.
#[derive(Default)]
pub(crate) struct Issuers(Mutex<HashMap<(String, String), Arc<Issuer>>>);

#[derive(Default)]
struct Issuer {
    /// The last keys that were fetched, and when. A running or failed fetch does not keep callers from using them.
    keys: Mutex<Option<(Arc<Value>, Instant)>>,
    /// Locked while a fetch runs or waits for its turn.
    last_fetch: Arc<tokio::sync::Mutex<Option<Fetch>>>,
}

#[derive(Clone, Copy)]
struct Fetch {
    began: Instant,
    ended: Instant,
    succeeded: bool,
}

/// The part of a discovery document that is needed here. Issuers for CI jobs publish no endpoints for signing in.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

impl Issuers {
    /// Returns the issuer's JWKS: the cached one if it is `sufficient`, and otherwise one that was fetched after this
    /// call began. Returns `None` if the fetch failed. The cause is logged, once for each fetch.
    pub(crate) async fn keys(
        &self,
        identity: &PipelineIdentity,
        sufficient: impl Fn(&Value) -> bool,
    ) -> Option<Arc<Value>> {
        let arrived = Instant::now();
        let issuer = self.entry(identity);
        if let Some(keys) = issuer.cached().filter(|keys| sufficient(keys)) {
            return Some(keys);
        }
        let mut last_fetch = Arc::clone(&issuer.last_fetch).lock_owned().await;
        if let Some(keys) = issuer.cached().filter(|keys| sufficient(keys)) {
            return Some(keys);
        }
        if let Some(last) = *last_fetch {
            if !last.succeeded && arrived < last.ended + FETCH_GAP {
                return None;
            }
            if last.began >= arrived {
                return issuer.cached();
            }
            sleep_until(last.ended + FETCH_GAP).await;
        }
        // The fetch is a task of its own, so that it is finished and recorded even if the caller hangs up.
        let identity = identity.clone();
        let fetching = tokio::spawn(async move {
            let began = Instant::now();
            let keys = issuer.refresh(&identity).await;
            *last_fetch = Some(Fetch {
                began,
                ended: Instant::now(),
                succeeded: keys.is_some(),
            });
            keys
        });
        fetching.await.ok()?
    }

    fn entry(&self, identity: &PipelineIdentity) -> Arc<Issuer> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let name = (identity.issuer.clone(), identity.ca.clone());
        if !known.contains_key(&name) {
            known.retain(|_, issuer| Arc::strong_count(issuer) > 1 || issuer.was_fetched_recently());
        }
        Arc::clone(known.entry(name).or_default())
    }
}

impl Issuer {
    fn cached(&self) -> Option<Arc<Value>> {
        let keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let (keys, fetched) = keys.as_ref()?;
        (fetched.elapsed() < KEYS_TTL).then(|| Arc::clone(keys))
    }

    fn was_fetched_recently(&self) -> bool {
        match self.last_fetch.try_lock() {
            Ok(last) => last.is_some_and(|last| last.ended.elapsed() < KEYS_TTL),
            Err(_) => true,
        }
    }

    async fn refresh(&self, identity: &PipelineIdentity) -> Option<Arc<Value>> {
        let fetched = timeout(FETCH_TIMEOUT, fetch(identity)).await;
        match fetched.context("the request timed out").flatten() {
            Ok(keys) => {
                let keys = Arc::new(keys);
                let mut cached = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
                *cached = Some((Arc::clone(&keys), Instant::now()));
                Some(keys)
            }
            Err(error) => {
                let issuer = identity.issuer.as_str();
                tracing::warn!(issuer, "cannot fetch the keys of a pipeline's issuer: {error:#}");
                None
            }
        }
    }
}

async fn fetch(identity: &PipelineIdentity) -> Result<Value> {
    let ca = identity.ca.clone();
    let https = tokio::task::spawn_blocking(move || Https::for_issuer(&ca)).await??;
    let issuer = identity.issuer.trim_end_matches('/');
    let url = format!("{issuer}/.well-known/openid-configuration");
    let discovery: Discovery = https.json(&url, None, None).await?;
    ensure!(
        discovery.issuer.trim_end_matches('/') == issuer,
        "it reports the issuer {:.200}, not {issuer}",
        discovery.issuer
    );
    let keys: Value = https.json(&discovery.jwks_uri, None, None).await?;
    ensure!(keys["keys"].is_array(), "its jwks_uri returns no list of keys");
    Ok(keys)
}

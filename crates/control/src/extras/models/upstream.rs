//! Sends a request to one provider, subject to the egress policy and with its key from the vault, and decodes the
//! response.
//!
//! A key is sent only to a host and provider that its secret's scope names. Errors never contain a key.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use palyra_openai::{ApiError, Decoder, EVENT_STREAM, ErrorKind, ProviderError, redact, test_provider};
use palyra_platform as platform;
use palyra_state::allowlist::Target;
use palyra_state::models::Provider;
use palyra_state::vault::{self, Secret};
use palyra_state::{Read, cluster, egress};
use serde_json::Value;
use zeroize::Zeroizing;

use super::settings::is_header_value;
use crate::base::error::Error;
use crate::control::Control;
use crate::extras::models::in_flight::{ProviderRequest, Upstream};

/// The maximum size of a provider's response, which stays in memory for retries that join the call.
const ANSWER_MAX: usize = 64 << 20;
/// The maximum number of bytes read from an error response.
const ERROR_MAX: usize = 64 << 10;
/// The timeout for reading an error response's body. The status code alone is enough to fail over to the next provider.
const ERROR_WAIT: Duration = Duration::from_secs(5);

/// The values of the secrets in a request.
type Keys = Vec<Zeroizing<String>>;

/// Why a call has no answer.
pub(super) enum Fault {
    /// A provider has failed or refuses the request.
    Provider(ProviderError),
    /// The final error for the client.
    Final(ApiError),
    /// The cluster refuses the call, or cannot charge the model tokens to a budget.
    Cluster(Error),
}

/// Builds a retryable provider error.
pub(super) fn transient(cause: impl Into<String>) -> ProviderError {
    ProviderError::new(ErrorKind::Transient, cause)
}

impl From<ProviderError> for Fault {
    fn from(error: ProviderError) -> Fault {
        Fault::Provider(error)
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        Fault::Cluster(error)
    }
}

/// Decodes a provider's response into a sequence of JSON objects.
pub(super) struct Source {
    upstream: Upstream,
    decoder: Decoder,
    ready: VecDeque<Value>,
    received: usize,
    has_ended: bool,
    patience: Duration,
    keys: Keys,
}

/// Checks that a provider may be called, and returns its target and secrets. The error says what forbids the call.
pub(super) fn clearance(view: &dyn Read, provider: &Provider) -> Result<(Target, Vec<Secret>), String> {
    let target = Target::from_url(&provider.url).map_err(|denial| denial.message)?;
    if !provider.loopback
        && let Err(denial) = egress::policy(view).allowlist.judge_target(&target)
    {
        return Err(format!(
            "{}: {}: palyra egress allow {target}",
            denial.code, denial.message
        ));
    }
    let (host, tool) = (
        target.host.as_str().to_owned(),
        format!("provider.{}", provider.name),
    );
    let is_plain = target.scheme == "http";
    let is_bound = |secret: &Secret| {
        secret.live().is_some_and(|version| {
            let binding = &version.binding;
            binding.hosts.contains(&host) && binding.tools.contains(&tool) && (binding.plain || !is_plain)
        })
    };
    let secrets = provider.secrets().map(|name| {
        vault::secret(view, name).filter(is_bound).ok_or_else(|| {
            let set = format!("palyra secret set {name} --host {host} --tool {tool}");
            let plain = if is_plain { " --plain" } else { "" };
            format!("the vault has no key for it: {set}{plain} --header 'Authorization: Bearer {{}}'")
        })
    });
    let secrets = secrets.collect::<Result<_, _>>()?;
    Ok((target, secrets))
}

fn test_upstream(path: &str, body: &Value) -> Upstream {
    let (chunks, pause) = test_provider::answer(path, body);
    let body = stream::iter(chunks).then(move |chunk| async move {
        if !pause.is_zero() {
            platform::sleep(pause).await;
        }
        Ok(format!("data: {chunk}\n\n").into())
    });
    Upstream {
        status: 200,
        retry_after: None,
        content_type: EVENT_STREAM.to_owned(),
        body: body.boxed(),
    }
}

fn silent(patience: Duration) -> String {
    format!("it was silent for {patience:?}")
}

impl Control {
    /// Builds the provider request, and returns it with the API keys that it contains. `passed` has the client's
    /// headers.
    fn outbound(
        &self,
        provider: &Provider,
        (path, body): (&str, &Value),
        passed: &BTreeMap<String, String>,
    ) -> Result<(ProviderRequest, Keys), Fault> {
        let view = self.replica().view();
        let (target, secrets) =
            clearance(&view, provider).map_err(|cause| ProviderError::new(ErrorKind::Permanent, cause))?;
        let settings = provider.settings.clone().unwrap_or_default();
        // If header names collide, a secret has the highest priority, then a configured header, then the client's.
        let passed = passed
            .iter()
            .filter(|(name, value)| settings.pass_headers.contains(name) && is_header_value(value));
        let mut headers: BTreeMap<_, _> = passed
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .chain(settings.headers.iter().filter_map(|line| line.split_once(": ")))
            .map(|(name, value)| (name.to_owned(), Zeroizing::new(value.as_bytes().to_vec())))
            .collect();
        let mut keys = Keys::new();
        for secret in &secrets {
            let opened = self.open_secret(&view, secret)?;
            let value = [opened.prefix.as_bytes(), &opened.value, opened.suffix.as_bytes()].concat();
            headers.insert(opened.header.to_lowercase(), value.into());
            keys.push(String::from_utf8_lossy(&opened.value).into_owned().into());
        }
        let members = cluster::replicas(&view)
            .into_iter()
            .filter(cluster::Replica::is_member)
            .map(|member| member.addresses);
        let outbound = ProviderRequest {
            target,
            url: format!("{}/{path}{}", provider.url, settings.query),
            allowlist: (!provider.loopback).then(|| egress::policy(&view).allowlist),
            listeners: members
                .flat_map(|at| [at.http, at.node, at.enrol, at.peer, at.metrics])
                .collect(),
            headers: headers.into_iter().collect(),
            body: body.to_string(),
        };
        Ok((outbound, keys))
    }

    pub(super) async fn open_upstream(
        &self,
        provider: &Provider,
        (path, body): (&str, Value),
        client_headers: &BTreeMap<String, String>,
    ) -> Result<Source, Fault> {
        let patience = Duration::from_millis(provider.timeout_ms);
        let (upstream, keys) = if provider.url.is_empty() {
            (test_upstream(path, &body), Keys::new())
        } else {
            let calls = self.model_calls();
            let client = calls
                .client
                .get()
                .ok_or(Error::Unavailable { leader_hint: None })?;
            let (outbound, keys) = self.outbound(provider, (path, &body), client_headers)?;
            let sent = platform::timeout(patience, client(outbound))
                .await
                .unwrap_or_else(|_| Err(silent(patience)));
            (sent.map_err(transient)?, keys)
        };
        let source = Source {
            decoder: Decoder::new(&upstream.content_type),
            upstream,
            ready: VecDeque::new(),
            received: 0,
            has_ended: false,
            patience,
            keys,
        };
        match source.upstream.status {
            200 => Ok(source),
            _ => Err(source.into_error().await.into()),
        }
    }
}

impl Source {
    pub(super) fn received(&self) -> usize {
        self.received
    }

    pub(super) fn is_done(&self) -> bool {
        self.decoder.is_done() && self.has_ended
    }

    /// Whether the response is a single object, which the provider has already finished and billed.
    pub(super) fn is_whole(&self) -> bool {
        !self.decoder.streams()
    }

    fn keys(&self) -> Vec<&str> {
        self.keys.iter().map(|key| key.as_str()).collect()
    }

    /// Returns the next chunk, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Value>, ProviderError> {
        let chunk = self.next_object().await;
        let chunk = chunk.map_err(|cause| transient(redact(&cause, &self.keys())))?;
        match chunk
            .as_ref()
            .and_then(|chunk| ProviderError::of_chunk(chunk, self.is_whole(), &self.keys()))
        {
            Some(error) => {
                self.has_ended = false;
                Err(error)
            }
            None => Ok(chunk),
        }
    }

    async fn next_object(&mut self) -> Result<Option<Value>, String> {
        while self.ready.is_empty() && !self.has_ended {
            let piece = platform::timeout(self.patience, self.upstream.body.next()).await;
            let piece = piece.map_err(|_| silent(self.patience))?.transpose()?;
            self.received += piece.as_ref().map_or(0, bytes::Bytes::len);
            if self.received > ANSWER_MAX {
                return Err(format!("its answer has more than {} MiB", ANSWER_MAX >> 20));
            }
            self.ready.extend(self.decoder.push(piece.as_deref())?);
            self.has_ended = piece.is_none() || self.decoder.is_done();
        }
        Ok(self.ready.pop_front())
    }

    /// Reads a response whose status is not 200.
    async fn into_error(mut self) -> ProviderError {
        let mut body = Vec::new();
        let read = async {
            while body.len() < ERROR_MAX
                && let Some(Ok(piece)) = self.upstream.body.next().await
            {
                body.extend_from_slice(&piece);
            }
        };
        let _ = platform::timeout(self.patience.min(ERROR_WAIT), read).await;
        let mut error = ProviderError::of_response(self.upstream.status, &body, &self.keys());
        error.retry_after = self.upstream.retry_after.or(error.retry_after);
        error
    }
}

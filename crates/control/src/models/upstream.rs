//! A request to one provider, within the egress policy and with the key from the vault, and its answer's objects.
//!
//! Invariants: a key goes only to a host and a provider that its secret names; no error repeats it.

use std::collections::VecDeque;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use palyra_openai::{ApiError, Decoder, EVENT_STREAM, test_provider, text};
use palyra_platform as platform;
use palyra_state::allowlist::Target;
use palyra_state::models::Provider;
use palyra_state::vault::{self, Secret};
use palyra_state::{Read, cluster, egress};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::base::error::Error;
use crate::components::model_calls::{ProviderRequest, Upstream};
use crate::control::Control;

/// Bytes of a provider's answer, which stays in memory for those who join the call.
const ANSWER_MAX: usize = 64 << 20;
/// Characters of a provider's error that are passed on.
const ERROR_MAX: usize = 1_000;
/// A word of an error with so many characters of the key is not passed on.
const KEY_PART: usize = 8;

/// Why a call has no answer.
pub(super) enum Fault {
    /// The provider has failed, and another may not.
    Provider(String),
    /// The provider asks for a pause of so many seconds.
    Throttled(String, u64),
    /// The provider refuses the request itself.
    Request(ApiError),
    /// The cluster refuses it, or cannot count it.
    Cluster(Error),
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        Fault::Cluster(error)
    }
}

/// The objects of a provider's answer.
pub(super) struct Source {
    upstream: Upstream,
    decoder: Decoder,
    ready: VecDeque<Value>,
    received: usize,
    has_ended: bool,
    patience: Duration,
    key: Zeroizing<String>,
}

/// The target and the secret of a provider with a URL, or what forbids calling it.
pub(super) fn clearance(view: &dyn Read, provider: &Provider) -> Result<(Target, Option<Secret>), String> {
    let target = Target::from_url(&provider.url).map_err(|denial| denial.message)?;
    if !provider.loopback
        && let Err(denial) = egress::policy(view).allowlist.judge_target(&target)
    {
        return Err(format!(
            "{}: {}: palyra egress allow {target}",
            denial.code, denial.message
        ));
    }
    if provider.secret.is_empty() {
        return Ok((target, None));
    }
    let (name, host, tool) = (
        &provider.secret,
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
    let secret = vault::secret(view, name).filter(is_bound).ok_or_else(|| {
        let set = format!("palyra secret set {name} --host {host} --tool {tool}");
        let plain = if is_plain { " --plain" } else { "" };
        format!("the vault has no key for it: {set}{plain} --header 'Authorization: Bearer {{}}'")
    })?;
    Ok((target, Some(secret)))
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
    /// The request, and the key in it.
    fn outbound(
        &self,
        provider: &Provider,
        path: &str,
        body: &Value,
    ) -> Result<(ProviderRequest, Zeroizing<String>), Fault> {
        let view = self.replica().view();
        let (target, secret) = clearance(&view, provider).map_err(Fault::Provider)?;
        let opened = secret
            .map(|secret| self.open_secret(&view, &secret))
            .transpose()?;
        let key = opened
            .as_ref()
            .map(|opened| String::from_utf8_lossy(&opened.value).into_owned());
        let members = cluster::replicas(&view)
            .into_iter()
            .filter(cluster::Replica::is_member)
            .map(|member| member.addresses);
        let outbound = ProviderRequest {
            target,
            url: format!("{}/{path}", provider.url),
            allowlist: (!provider.loopback).then(|| egress::policy(&view).allowlist),
            listeners: members
                .flat_map(|at| [at.http, at.node, at.enrol, at.peer, at.metrics])
                .collect(),
            credential: opened.map(|it| {
                (
                    it.header,
                    [it.prefix.as_bytes(), &it.value, it.suffix.as_bytes()]
                        .concat()
                        .into(),
                )
            }),
            body: body.to_string(),
        };
        Ok((outbound, key.unwrap_or_default().into()))
    }

    pub(super) async fn open_upstream(
        &self,
        provider: &Provider,
        (path, body): (&str, Value),
    ) -> Result<Source, Fault> {
        let patience = Duration::from_millis(provider.timeout_ms);
        let (upstream, key) = if provider.url.is_empty() {
            (test_upstream(path, &body), Zeroizing::default())
        } else {
            let client = self
                .model_calls()
                .client
                .get()
                .ok_or(Error::Unavailable { leader_hint: None })?;
            let (outbound, key) = self.outbound(provider, path, &body)?;
            let sent = platform::timeout(patience, client(outbound))
                .await
                .unwrap_or_else(|_| Err(silent(patience)));
            (sent.map_err(Fault::Provider)?, key)
        };
        let (status, decoder) = (upstream.status, Decoder::new(&upstream.content_type));
        let mut source = Source {
            upstream,
            decoder,
            ready: VecDeque::new(),
            received: 0,
            has_ended: false,
            patience,
            key,
        };
        match status {
            200 => Ok(source),
            // The text of these may quote a part of the key.
            401 | 403 => Err(Fault::Provider(format!(
                "it refuses the key, with status {status}"
            ))),
            _ => {
                let told = source.next_object().await.ok().flatten().unwrap_or_default();
                let message = format!("status {status}: {}", source.message_of(&told));
                let code = source.without_key(told["error"]["code"].as_str().unwrap_or("invalid_request"));
                Err(match status {
                    400 | 413 | 422 => Fault::Request(ApiError::new(
                        status,
                        &code,
                        format!("{}: {message}", provider.name),
                    )),
                    429 => Fault::Throttled(message, source.upstream.retry_after.unwrap_or(1)),
                    _ => Fault::Provider(message),
                })
            }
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

    /// The next chunk; none at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Value>, String> {
        match self.next_object().await? {
            Some(told) if !told["error"].is_null() || told["choices"][0]["finish_reason"] == "error" => {
                self.has_ended = false;
                Err(self.message_of(&told))
            }
            chunk => Ok(chunk),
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

    fn message_of(&self, told: &Value) -> String {
        let places = [
            &told["error"]["message"],
            &told["error"],
            &told["message"],
            &told["detail"],
        ];
        self.without_key(
            places
                .into_iter()
                .map(text)
                .find(|message| !message.is_empty())
                .unwrap_or("it names no cause"),
        )
    }

    fn without_key(&self, told: &str) -> String {
        let shown: String = told.chars().take(ERROR_MAX).collect();
        let parts = || {
            self.key
                .as_bytes()
                .windows(self.key.len().clamp(1, KEY_PART))
                .filter_map(|part| str::from_utf8(part).ok())
        };
        let words = shown.split(' ').map(|word| {
            if parts().any(|part| word.contains(part)) {
                "[redacted]"
            } else {
                word
            }
        });
        let washed = words.collect::<Vec<_>>().join(" ");
        // A key with spaces lies across words.
        if parts().any(|part| washed.contains(part)) {
            "[redacted]".to_owned()
        } else {
            washed
        }
    }
}

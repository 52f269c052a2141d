//! A test cluster whose model providers are replaced by a script ([`Gateway`]).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use palyra_control::{Answers, Error, Upstream};
use palyra_openai::{Decoder, EVENT_STREAM, JSON};
use palyra_proto::model::v1::{CallModelRequest, CallModelResponse, SetProviderRequest};
use palyra_state::Envelope;
use palyra_state::models::{self, Budget, SetBudget, Window};
use serde_json::{Value, json};

use crate::requests::origin;
use crate::support::{Cluster, fresh_id, soon};

/// A request that a provider received.
#[derive(Clone, Debug)]
pub(crate) struct Asked {
    pub(crate) url: String,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Value,
}

impl Asked {
    /// The provider's name, which is the first segment of its path.
    pub(crate) fn provider(&self) -> &str {
        self.url.split('/').nth(3).unwrap()
    }
}

pub(crate) struct Gateway {
    pub(crate) cluster: Cluster,
    asked: Arc<Mutex<Vec<Asked>>>,
}

/// A response as the client has read it.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u32,
    pub(crate) headers: BTreeMap<String, String>,
    /// The JSON events of a streamed response, or the single JSON object of a non-streamed one.
    pub(crate) objects: Vec<Value>,
}

impl Response {
    pub(crate) async fn read(pieces: Answers<CallModelResponse>) -> Response {
        let pieces: Vec<_> = soon(pieces.try_collect()).await.unwrap();
        let mut decoder = Decoder::new(&pieces[0].headers["content-type"]);
        let bodies = pieces.iter().map(|piece| Some(&piece.body[..])).chain([None]);
        Response {
            objects: bodies.flat_map(|body| decoder.push(body).unwrap()).collect(),
            status: pieces[0].status,
            headers: pieces[0].headers.clone(),
        }
    }

    /// Returns the text of a chat completion, streamed or not.
    pub(crate) fn text(&self) -> String {
        let choices = self.objects.iter().map(|object| &object["choices"][0]);
        let contents =
            choices.flat_map(|choice| [&choice["message"]["content"], &choice["delta"]["content"]]);
        contents.map(palyra_openai::text).collect()
    }
}

pub(crate) fn provider(name: &str) -> SetProviderRequest {
    SetProviderRequest {
        name: name.to_owned(),
        url: format!("http://127.0.0.1:9/{name}"),
        models: vec!["m".to_owned()],
        loopback: true,
        ..Default::default()
    }
}

/// Builds a chat request with these additional fields.
pub(crate) fn chat(mut fields: Value) -> CallModelRequest {
    fields["model"] = "m".into();
    fields["messages"] = json!([{"role": "user", "content": "hi"}]);
    CallModelRequest {
        path: "chat/completions".to_owned(),
        body: fields.to_string().into(),
        ..Default::default()
    }
}

pub(crate) fn whole(status: u16, body: &Value) -> Upstream {
    Upstream {
        status,
        content_type: JSON.to_owned(),
        retry_after: None,
        body: stream::iter([Ok(body.to_string().into())]).boxed(),
    }
}

/// Returns a sender, and a provider response that streams the chunks sent to it.
pub(crate) fn held() -> (mpsc::UnboundedSender<Value>, Upstream) {
    let (sender, chunks) = mpsc::unbounded::<Value>();
    let upstream = Upstream {
        status: 200,
        content_type: EVENT_STREAM.to_owned(),
        retry_after: None,
        body: chunks
            .map(|chunk| Ok(Bytes::from(format!("data: {chunk}\n\n"))))
            .boxed(),
    };
    (sender, upstream)
}

pub(crate) fn streamed(chunks: impl IntoIterator<Item = Value>) -> Upstream {
    let (sender, upstream) = held();
    chunks
        .into_iter()
        .for_each(|chunk| sender.unbounded_send(chunk).unwrap());
    upstream
}

pub(crate) fn word(text: &str) -> Value {
    json!({"choices": [{"delta": {"content": text}}]})
}

pub(crate) fn stop(tokens: u32) -> Value {
    json!({"choices": [{"finish_reason": "stop"}], "usage": {"total_tokens": tokens}})
}

impl Gateway {
    /// Creates a cluster with these providers. They are tried in name order, and `script` gives their responses.
    pub(crate) async fn new(
        names: &[&str],
        script: impl Fn(&Asked) -> Upstream + Send + Sync + 'static,
    ) -> Gateway {
        let gateway = Gateway {
            cluster: Cluster::found().await,
            asked: Arc::default(),
        };
        crate::levels::upgrade(&gateway.cluster).await;
        let log = gateway.asked.clone();
        gateway
            .cluster
            .control
            .call_providers_with(Box::new(move |request| {
                let header = |(name, value): &(String, zeroize::Zeroizing<Vec<u8>>)| {
                    (name.clone(), String::from_utf8_lossy(value).into_owned())
                };
                let asked = Asked {
                    headers: request.headers.iter().map(header).collect(),
                    body: serde_json::from_str(&request.body).unwrap(),
                    url: request.url,
                };
                log.lock().unwrap().push(asked.clone());
                Box::pin(std::future::ready(Ok(script(&asked))))
            }));
        for name in names {
            gateway.set(provider(name)).await.unwrap();
        }
        gateway
    }

    pub(crate) async fn set(&self, provider: SetProviderRequest) -> Result<(), Error> {
        self.cluster
            .control
            .set_provider(&self.cluster.operator(), provider)
            .await
            .map(drop)
    }

    /// Sets the cluster's only budget, and resets its usage.
    pub(crate) async fn budget(&self, tokens: u64) {
        let budget = Budget {
            name: "b".to_owned(),
            window: Window::Month.into(),
            tokens: Some(tokens),
            ..Budget::default()
        };
        let envelope = Envelope::new(
            fresh_id(),
            self.cluster.operator().actor(),
            SetBudget { budget, reset: true },
        );
        self.cluster
            .replica
            .propose(envelope)
            .await
            .unwrap()
            .reply
            .unwrap();
    }

    /// Returns the tokens charged to the budget, and asserts that none are still reserved.
    pub(crate) fn spent(&self) -> u64 {
        let usage = &models::usages(&self.cluster.replica.view(), "b")[0];
        assert_eq!(usage.reserved, 0);
        usage.spent
    }

    /// Returns the requests that providers received since the last call of this method.
    pub(crate) fn asked(&self) -> Vec<Asked> {
        std::mem::take(&mut self.asked.lock().unwrap())
    }

    /// Starts a call, and waits for the first chunk of its response.
    pub(crate) async fn start(&self, call: CallModelRequest) -> Answers<CallModelResponse> {
        soon(self.cluster.control.call_model(origin(&self.cluster.admin), call))
            .await
            .unwrap()
    }

    pub(crate) async fn call(&self, call: CallModelRequest) -> Response {
        Response::read(self.start(call).await).await
    }
}

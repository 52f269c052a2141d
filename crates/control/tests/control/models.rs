//! Tests of the model relay: provider settings, budgets, keep-alives, and coalescing of repeated calls.

use std::sync::{Arc, Mutex};

use palyra_proto::model::v1::{CallModelRequest, ListSettingsRequest, ProviderSettings, SetProviderRequest};
use palyra_proto::vault::v1::SetSecretRequest;
use serde_json::json;

use crate::models_support::{Gateway, Response, chat, held, provider, stop, streamed, whole, word};

fn list(entry: &str) -> Vec<String> {
    vec![entry.to_owned()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provider_settings_are_stored_and_applied_to_outgoing_requests() {
    let gateway = Gateway::new(&[], |_| {
        whole(400, &json!({"error": "bad value-of-first value-of-second"}))
    })
    .await;
    let (control, admin) = (&gateway.cluster.control, gateway.cluster.operator());
    for name in ["first", "second"] {
        let secret = SetSecretRequest {
            name: name.to_owned(),
            value: format!("value-of-{name}"),
            hosts: list("127.0.0.1"),
            header: format!("{name}-key: {{}}"),
            tools: list("provider.a"),
            plain: true,
            ..Default::default()
        };
        control.set_secret(&admin, secret).await.unwrap();
    }
    let settings = ProviderSettings {
        no_stream: true,
        omit: list("seed"),
        max_tokens_field: "max_tokens".to_owned(),
        headers: list("x-title: shop"),
        pass_headers: list("anthropic-beta"),
        extra_secrets: list("second"),
    };
    let set = SetProviderRequest {
        url: "http://127.0.0.1:9/a/chat/completions?api-version=2024-10-21".to_owned(),
        secret: "first".to_owned(),
        settings: Some(settings.clone()),
        ..provider("a")
    };
    gateway.set(set).await.unwrap();
    let listed = control
        .list_providers(&admin, ListSettingsRequest::default())
        .await
        .unwrap()
        .providers;
    assert_eq!(listed[0].url, "http://127.0.0.1:9/a?api-version=2024-10-21");
    assert_eq!(listed[0].settings, Some(settings));

    let mut call = chat(json!({"seed": 1, "stream": true, "max_completion_tokens": 9}));
    call.headers = ["anthropic-beta", "x-other"]
        .map(|name| (name.to_owned(), "v".to_owned()))
        .into();
    let refusal = gateway.call(call).await;
    assert_eq!(
        refusal.objects[0]["error"]["message"],
        "a: status 400: bad [redacted] [redacted]"
    );
    let asked = gateway.asked().remove(0);
    assert_eq!(
        asked.url,
        "http://127.0.0.1:9/a/chat/completions?api-version=2024-10-21"
    );
    assert_eq!(
        asked.body,
        json!({"model": "m", "messages": asked.body["messages"], "max_tokens": 9})
    );
    let headers = json!({
        "anthropic-beta": "v", "x-title": "shop", "first-key": "value-of-first", "second-key": "value-of-second",
    });
    assert_eq!(json!(asked.headers), headers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provider_settings_that_are_invalid_or_contain_keys_are_refused() {
    let gateway = Gateway::new(&[], |_| streamed([])).await;
    let with = |change: fn(&mut ProviderSettings)| {
        let mut settings = ProviderSettings::default();
        change(&mut settings);
        SetProviderRequest {
            settings: Some(settings),
            ..provider("a")
        }
    };
    for wrong in [
        with(|it| it.headers = list("Authorization: Bearer canary")),
        with(|it| it.headers = list("Host: other.test")),
        with(|it| it.headers = list("a: canary\r\nb: c")),
        with(|it| it.pass_headers = list("cookie")),
        with(|it| it.extra_secrets = list("canary")),
        with(|it| it.omit = list("messages")),
        with(|it| it.max_tokens_field = "limit".to_owned()),
        SetProviderRequest {
            url: "http://127.0.0.1:9/v1?api-version=1&key=canary".to_owned(),
            ..provider("a")
        },
    ] {
        let error = gateway.set(wrong).await.unwrap_err();
        assert!(
            error.code() == "E1014" && !error.to_string().contains("canary"),
            "{error}"
        );
    }
    gateway.set(with(|_| {})).await.unwrap();
    let stored = palyra_state::models::providers(&gateway.cluster.replica.view());
    assert_eq!(
        stored[0].settings, None,
        "default settings need no new feature level"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_streaming_model_call_is_limited_by_the_token_budget() {
    let gateway = Gateway::new(&[], |asked| {
        // The provider obeys the token limit unless the request has a seed.
        let limit = asked.body["max_completion_tokens"]
            .as_u64()
            .filter(|_| asked.body["seed"].is_null());
        let (tokens, reason) = limit.map_or((3_000, "stop"), |limit| (limit, "length"));
        let choice = json!({"message": {"content": "word".repeat(tokens as usize)}, "finish_reason": reason});
        whole(
            200,
            &json!({"choices": [choice], "usage": {"total_tokens": tokens + 5}}),
        )
    })
    .await;
    let settings = Some(ProviderSettings {
        no_stream: true,
        ..Default::default()
    });
    gateway
        .set(SetProviderRequest {
            settings,
            ..provider("a")
        })
        .await
        .unwrap();

    gateway.budget(100_000).await;
    assert_eq!(
        gateway.call(chat(json!({"stream": true}))).await.text().len(),
        12_000
    );
    assert_eq!(gateway.spent(), 3_005);

    gateway.budget(1_000).await;
    let cut = gateway.call(chat(json!({}))).await;
    assert!(
        cut.objects[0]["palyra_cut"]
            .as_str()
            .unwrap()
            .contains("budget b")
    );
    assert_eq!(gateway.spent(), cut.text().len() as u64 / 4 + 5);
    assert!((900..=1_000).contains(&gateway.spent()));

    gateway.budget(1_000).await;
    gateway.call(chat(json!({"seed": 1}))).await;
    assert_eq!(gateway.spent(), 3_005);
    assert_eq!(gateway.call(chat(json!({}))).await.status, 429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_image_costs_the_tokens_that_the_provider_reports() {
    let gateway = Gateway::new(&["a"], |_| {
        let url = format!("data:image/png;base64,{}", "AbC1".repeat(350_000));
        streamed([
            json!({"choices": [{"delta": {"images": [{"image_url": {"url": url}}]}}]}),
            stop(1_300),
        ])
    })
    .await;
    gateway.budget(100_000).await;
    let answer = gateway.call(chat(json!({}))).await;
    assert!(answer.objects[0]["choices"][0]["message"]["images"].is_array());
    assert_eq!(gateway.spent(), 1_300);

    gateway.budget(1_000).await;
    let answer = gateway.call(chat(json!({}))).await;
    assert_eq!(answer.objects[0]["choices"][0]["finish_reason"], "length");
    assert_eq!(gateway.spent(), 1_000, "a withheld chunk uses up the reservation");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn model_call_can_fail_over_after_keep_alives_were_sent() {
    let (thinking, upstream) = held();
    let first = Mutex::new(Some(upstream));
    let script = move |_: &_| {
        first
            .lock()
            .unwrap()
            .take()
            .unwrap_or_else(|| streamed([word("spare"), stop(5)]))
    };
    let gateway = Gateway::new(&["a", "b"], script).await;
    // This returns at the first keep-alive, while the first provider has sent nothing.
    let pieces = gateway.start(chat(json!({"stream": true}))).await;
    drop(thinking);
    let answer = Response::read(pieces).await;
    assert_eq!((answer.status, answer.text().as_str()), (200, "spare"));
    assert_eq!(answer.headers.get("palyra-provider"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identical_model_calls_are_merged_only_if_marked_as_retries() {
    let open = Arc::new(Mutex::new(Vec::new()));
    let senders = open.clone();
    let gateway = Gateway::new(&["a"], move |_| {
        let ((sender, upstream), mut senders) = (held(), senders.lock().unwrap());
        sender.unbounded_send(word(&senders.len().to_string())).unwrap();
        senders.push(sender);
        upstream
    })
    .await;
    let plain = chat(json!({"stream": true}));
    let retry = CallModelRequest {
        is_retry: true,
        ..plain.clone()
    };
    let keyed = CallModelRequest {
        idempotency_key: "k".to_owned(),
        ..plain.clone()
    };
    let mut calls = Vec::new();
    for call in [&plain, &plain, &keyed, &keyed] {
        calls.push(gateway.start(call.clone()).await);
    }
    drop(calls.remove(1));
    calls.push(gateway.start(retry).await);
    for sender in std::mem::take(&mut *open.lock().unwrap()) {
        sender.unbounded_send(stop(5)).unwrap();
    }
    let mut texts = Vec::new();
    for pieces in calls {
        texts.push(Response::read(pieces).await.text());
    }
    assert_eq!(
        texts,
        ["0", "2", "2", "1"],
        "the retry joins the call that has lost its reader"
    );
    assert_eq!(gateway.call(keyed).await.text(), "2");
    assert_eq!(gateway.asked().len(), 3);
}

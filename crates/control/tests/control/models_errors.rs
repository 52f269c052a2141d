//! Tests of provider failures in the model relay: failover, client errors, and retries without a rejected field.

use palyra_control::Upstream;
use palyra_proto::model::v1::CallModelRequest;
use serde_json::{Value, json};

use crate::models_support::{Asked, Gateway, chat, stop, streamed, whole, word};

/// A fake provider. It fails if the request has a field with its name, which holds `[status, error, retry_after]`.
fn as_told(asked: &Asked) -> Upstream {
    let told = &asked.body[asked.provider()];
    let error = json!({"error": told[1]});
    match told[0].as_u64() {
        None => streamed([word(asked.provider()), stop(5)]),
        Some(200) => streamed([error]),
        Some(status) => Upstream {
            retry_after: told[2].as_u64(),
            ..whole(status as u16, &error)
        },
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn model_call_fails_over_unless_the_request_itself_is_invalid() {
    let gateway = Gateway::new(&["a", "b"], as_told).await;
    for (failure, status) in [
        (
            json!([400, {"message": "no", "details": [{"reason": "API_KEY_INVALID"}]}]),
            200,
        ),
        (json!([429, {"code": "insufficient_quota"}]), 200),
        (json!([200, {"message": "overloaded"}]), 200),
        (json!([200, {"message": "the cause", "code": 400}]), 400),
        (json!([403, {"message": "the cause: flagged by moderation"}]), 403),
    ] {
        gateway.budget(10_000).await;
        let answer = gateway.call(chat(json!({"a": failure}))).await;
        assert_eq!(
            (answer.status, gateway.asked().len()),
            (status, if status == 200 { 2 } else { 1 }),
            "{failure}"
        );
        if status == 200 {
            assert_eq!(
                (answer.text().as_str(), answer.headers["palyra-provider"].as_str()),
                ("b", "b")
            );
        } else {
            assert!(answer.objects[0].to_string().contains("the cause"), "{answer:?}");
            assert_eq!(
                (answer.headers["x-should-retry"].as_str(), gateway.spent()),
                ("false", 0)
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_is_told_to_retry_only_if_a_model_provider_may_recover() {
    let gateway = Gateway::new(&["a", "b"], as_told).await;
    let (quota, retired) = (
        json!([429, {"code": "insufficient_quota"}]),
        json!([404, {"code": "model_not_found"}]),
    );
    for (a, b, expected) in [
        (&quota, &quota, json!([429, "insufficient_quota", null])),
        (&retired, &quota, json!([502, "model_not_found", null])),
        (
            &json!([401, {"code": "invalid_api_key"}]),
            &retired,
            json!([502, "invalid_api_key", null]),
        ),
        (&retired, &json!([500, "down"]), json!([502, "E1810", "1"])),
        (&retired, &json!([503, "busy", 30]), json!([502, "E1810", "30"])),
        (
            &json!([429, "slow", 40]),
            &json!([429, "slow", 30]),
            json!([429, "E1810", "30"]),
        ),
    ] {
        let answer = gateway.call(chat(json!({"a": a, "b": b}))).await;
        let told = json!([
            answer.status,
            answer.objects[0]["error"]["code"],
            answer.headers.get("retry-after")
        ]);
        assert_eq!(told, expected, "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partly_streamed_model_response_does_not_fail_over() {
    let script = |asked: &Asked| match asked.provider() {
        "a" => streamed([word("half")]),
        _ => streamed([word("whole"), stop(5)]),
    };
    let gateway = Gateway::new(&["a", "b"], script).await;
    assert_eq!(gateway.call(chat(json!({}))).await.text(), "whole");
    let broken = gateway.call(chat(json!({"stream": true}))).await;
    assert_eq!(broken.text(), "half");
    assert_eq!(broken.objects.last().unwrap()["error"]["code"], "E1810");

    let body = json!({"model": "m", "input": "hi", "stream": true})
        .to_string()
        .into();
    let events = gateway
        .call(CallModelRequest {
            path: "responses".to_owned(),
            body,
            ..Default::default()
        })
        .await
        .objects;
    let last = events.last().unwrap();
    assert_eq!(
        json!([last["type"], last["sequence_number"]]),
        json!(["response.failed", events.len() - 1])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn model_call_is_retried_without_the_fields_that_the_provider_rejects() {
    let gateway = Gateway::new(&["a"], |asked| {
        let choice = json!({"message": {"content": "plain"}, "finish_reason": "stop"});
        let mut fields = ["stream_options", "max_completion_tokens", "stream", "seed"].into_iter();
        match fields.find(|field| asked.body[field] != Value::Null) {
            Some(field) => whole(
                422,
                &json!({"detail": [{"loc": ["body", field], "msg": "unknown field"}]}),
            ),
            None => whole(200, &json!({"choices": [choice], "usage": {"total_tokens": 7}})),
        }
    })
    .await;
    gateway.budget(10_000).await;
    assert_eq!(
        gateway
            .call(chat(json!({"max_completion_tokens": 9})))
            .await
            .text(),
        "plain"
    );
    assert_eq!(
        (
            gateway.asked().last().unwrap().body["max_tokens"].as_u64(),
            gateway.spent()
        ),
        (Some(9), 7)
    );
    let refusal = gateway.call(chat(json!({"seed": 1}))).await;
    assert_eq!(
        refusal.objects[0]["error"]["message"],
        "a: status 422: body.seed: unknown field"
    );
}

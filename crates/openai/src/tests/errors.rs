//! Tests that provider errors keep their cause and class, and that API keys are redacted.

use std::time::{Duration, UNIX_EPOCH};

use futures::{FutureExt as _, StreamExt as _, stream};
use palyra_proto::model::v1::CallModelResponse;
use serde_json::{Value, json};

use super::{delta, request};
use crate::ErrorKind::{Permanent, Quota, Request, Throttled, Transient};
use crate::{Answer, ApiError, Decoder, EVENT_STREAM, ProviderError, front, retry_after};

const KEY: &str = "sk-canary-0123456789";

/// Test cases: the HTTP status, the body, the expected kind, and text expected in the cause.
#[rustfmt::skip]
const ERRORS: &[(u16, &str, crate::ErrorKind, &str)] = &[
    (200, r#"data: {"error":{"message":"too long","code":400}}"#, Request, "too long"),
    (200, r#"error: {"message":"too long","code":400}"#, Request, "too long"),
    (200, r#"{"object":"error","message":"too long","type":"BadRequestError"}"#, Request, "too long"),
    (200, "event: error\ndata: {\"message\":\"slow\",\"type\":\"rate_limit_error\"}", Throttled, "slow"),
    (200, "event: error\ndata: overloaded", Transient, "overloaded"),
    (200, r#"data: {"choices":[{"error":{"message":"lost","code":"502"}}]}"#, Transient, "lost"),
    (400, r#"[{"error":{"message":"x","details":[{"reason":"API_KEY_INVALID"}]}}]"#, Permanent, "the key"),
    (400, r#"{"error":"Incorrect API key provided: sk***89"}"#, Permanent, "the key"),
    (400, r#"{"error":{"message":"retired","code":"model_decommissioned"}}"#, Permanent, "retired"),
    (400, r#"{"error":{"message":"Your credit balance is too low"}}"#, Quota, "credit"),
    (400, "at most one image", Request, "at most one image"),
    (400, r#"{"error":{"message":"failed","metadata":{"raw":"one image"}}}"#, Request, "failed: one image"),
    (400, r#"{"novel":"form"}"#, Request, r#"{"novel":"form"}"#),
    (400, r#"data: {"error":{"message":"framed"}}"#, Request, "status 400: framed"),
    (401, "", Permanent, "the key"),
    (402, r#"{"error":{"message":"pay"}}"#, Quota, "pay"),
    (403, r#"{"error":{"message":"flagged by moderation","code":403}}"#, Request, "flagged"),
    (403, r#"{"error":{"message":"not in this region"}}"#, Permanent, "region"),
    (404, r#"{"error":{"message":"gone","type":"invalid_request_error"}}"#, Permanent, "gone"),
    (422, r#"{"detail":[{"loc":["body",0],"msg":"unknown"}]}"#, Request, "body.0: unknown"),
    (422, r#"{"message":{"detail":[{"loc":["x"],"msg":"unknown"}]}}"#, Request, "x: unknown"),
    (429, r#"{"error":{"message":"used up","code":"insufficient_quota"}}"#, Quota, "used up"),
    (429, r#"{"error":{"message":"slow"}}"#, Throttled, "slow"),
    (500, r#"{"error":{"message":"too long","code":"context_length_exceeded"}}"#, Request, "too long"),
    (503, "<html>busy</html>", Transient, "busy"),
];

fn read(status: u16, body: &str) -> ProviderError {
    if status != 200 {
        return ProviderError::of_response(status, body.as_bytes(), &[KEY]);
    }
    let found = Decoder::new(EVENT_STREAM)
        .push(Some(format!("{body}\n\n").as_bytes()))
        .unwrap();
    ProviderError::of_chunk(&found[0], false, &[KEY]).unwrap()
}

#[test]
fn provider_errors_are_classified_by_code_and_keep_their_message() {
    for &(status, body, kind, cause) in ERRORS {
        let error = read(status, body);
        assert!(
            error.kind == kind && error.cause.contains(cause),
            "{body}: {error:?}"
        );
        let status = error.cause_without_quotes().replace("status ", "");
        assert!(status.parse::<u16>().is_ok(), "{body}: {status}");
        let told = error.to_api_error("E", String::new());
        assert_eq!(
            told.retry_after.is_some(),
            [Throttled, Transient].contains(&kind),
            "{body}"
        );
    }
    for harmless in [json!(null), json!(false), json!(""), json!({})] {
        assert!(ProviderError::of_chunk(&json!({"error": harmless, "choices": []}), false, &[]).is_none());
    }
}

#[test]
fn provider_error_is_forwarded_with_the_api_key_redacted() {
    let inner = json!({"code": "Policy", "seen": [format!("Bearer {KEY}")]});
    let error = json!({
        "message": format!("bad {}", &KEY[3..]), "code": "content_filter", "param": "prompt", "innererror": inner,
        KEY: 1, "huge": vec!["word"; 9_000],
    });
    let error = read(400, &json!({"error": error}).to_string());
    let told = error.to_api_error("E", error.cause.clone()).to_json();
    let expected = json!({
        "message": "status 400: bad [redacted]", "type": "invalid_request_error", "param": "prompt",
        "code": "content_filter", "provider_code": "content_filter",
        "innererror": {"code": "Policy", "seen": ["Bearer [redacted]"]},
    });
    assert_eq!(told["error"], expected);
}

#[test]
fn retry_delay_is_parsed_in_every_format() {
    let (now, later) = ("Thu, 01 Jan 1970 00:01:00 GMT", "Thu, 01 Jan 1970 00:01:30 GMT");
    for (headers, expected) in [
        (vec![("retry-after", "30")], Some(30)),
        (vec![("retry-after", "29.5")], Some(30)),
        (vec![("retry-after-ms", "29001"), ("retry-after", "1")], Some(30)),
        (vec![("retry-after", later), ("date", now)], Some(30)),
        (vec![("retry-after", later)], Some(80)),
        (vec![("retry-after", "-1")], None),
    ] {
        let map = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        assert_eq!(
            retry_after(&map.collect(), UNIX_EPOCH + Duration::from_secs(10)),
            expected,
            "{headers:?}"
        );
    }
    assert_eq!(
        read(429, r#"{"error":{"details":[{"retryDelay":"30s"}]}}"#).retry_after,
        Some(30)
    );
}

#[test]
fn interrupted_responses_api_stream_ends_with_error_events() {
    let asked = request("responses", json!({"input": "hi", "stream": true}));
    let first = CallModelResponse {
        status: 200,
        headers: [("content-type".to_owned(), EVENT_STREAM.to_owned())].into(),
        body: Answer::new(&asked, "C", 7)
            .push(delta(json!({"content": "a"})))
            .into(),
    };
    let pieces = stream::iter([Ok(first), Err(ApiError::new(503, "E1", "lost"))]).boxed();
    let response = front::respond("/v1/responses", Ok(pieces))
        .now_or_never()
        .unwrap();
    let pieces: Vec<_> = response
        .into_body()
        .map(Result::unwrap)
        .collect()
        .now_or_never()
        .unwrap();
    let body = String::from_utf8(pieces.concat()).unwrap();
    let mut events = Vec::new();
    for (number, event) in body.split_terminator("\n\n").enumerate() {
        let (name, data) = event.split_once("\ndata: ").unwrap();
        let data: Value = serde_json::from_str(data).unwrap();
        assert_eq!(
            json!([name.strip_prefix("event: "), number]),
            json!([data["type"], data["sequence_number"]])
        );
        events.push(data);
    }
    let [.., error, failed] = events.as_slice() else {
        panic!("{body}")
    };
    assert_eq!(
        json!([error["type"], error["error"]["message"]]),
        json!(["error", "lost"])
    );
    let response = &failed["response"];
    assert_eq!(
        json!([response["id"], response["status"], response["error"]["code"]]),
        json!(["resp_C", "failed", "E1"])
    );
}

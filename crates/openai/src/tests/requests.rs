//! Tests the request bodies sent to providers, and token estimates.

use serde_json::{Value, json};

use super::{delta, relayed, request};
use crate::{Dialect, ProviderError, Request, front, tokens, tokens_of_chunk};

#[test]
fn per_provider_settings_change_the_request_body() {
    let turn = json!({"role": "assistant", "content": "a", "reasoning": "r"});
    let body = json!({"model": "m", "messages": [turn], "stream": true, "stream_options": {}, "seed": 1, "n": 2,
        "max_completion_tokens": 50});
    let asked = Request::parse("chat/completions", body.to_string().as_bytes()).unwrap();
    let dialect = Dialect {
        no_stream: true,
        omit: vec!["seed".to_owned(), "messages.reasoning".to_owned()],
        max_tokens_field: "max_tokens".to_owned(),
    };
    let expected =
        json!({"model": "x", "messages": [{"role": "assistant", "content": "a"}], "n": 2, "max_tokens": 50});
    assert_eq!(dialect.request(&asked, "x", None).1, expected);
    assert_eq!(dialect.request(&asked, "x", Some(20)).1["max_tokens"], 10);
}

#[test]
fn request_is_adjusted_once_for_each_field_the_provider_rejects() {
    let reasoning = json!({"type": "reasoning", "summary": [{"text": "hm"}]});
    let input = json!([reasoning, {"role": "assistant", "content": "a"}]);
    let asked = request(
        "responses",
        json!({"input": input, "max_output_tokens": 9, "seed": 1}),
    );
    let mut dialect = Dialect::default();
    for (message, field) in [
        ("the upstream refuses seed", None),
        ("max_completion_tokens is too large", None),
        ("body.stream_options: not permitted", Some("stream_options")),
        ("body.stream_options: not permitted", None),
        (
            "unknown field `max_completion_tokens`",
            Some("max_completion_tokens"),
        ),
        (
            "messages.0.reasoning_content: not permitted",
            Some("reasoning_content"),
        ),
        ("this account may not stream this model", Some("stream")),
        ("this account may not stream this model", None),
    ] {
        let refusal = ProviderError::of_response(400, message.as_bytes(), &[]);
        assert_eq!(dialect.adapt(&asked, &refusal).as_deref(), field, "{message}");
    }
    let turn = json!({"role": "assistant", "content": "a"});
    let expected = json!({"model": "m", "messages": [turn], "max_tokens": 9, "seed": 1});
    assert_eq!(dialect.request(&asked, "m", None).1, expected);
}

#[test]
fn small_embedding_batches_are_fetched_as_floats_and_given_indexes() {
    let asked = |inputs| {
        request(
            "embeddings",
            json!({"input": vec!["a"; inputs], "encoding_format": "base64"}),
        )
    };
    let format = |inputs| Dialect::default().request(&asked(inputs), "m", None).1["encoding_format"].take();
    assert_eq!([format(2), format(2_000)], [Value::Null, json!("base64")]);
    let answer = json!({"data": [{"embedding": [1.0]}, {"embedding": [1.0], "index": 1}]});
    assert_eq!(
        relayed(&asked(2), vec![answer], false)[0]["data"][0],
        json!({"embedding": "AACAPw==", "index": 0})
    );
}

#[test]
fn token_estimate_treats_base64_media_as_attachments() {
    let data = "A1b2".repeat(100_000);
    let url = format!("data:image/png;base64,{data}");
    let image = json!({"type": "image_url", "image_url": {"url": url}});
    for written in [
        json!({"images": [image]}),
        json!({"content": [image]}),
        json!({"content": format!("![a]({url})")}),
        json!({"audio": {"data": data}}),
    ] {
        assert!((1..2_100).contains(&tokens_of_chunk(&delta(written))));
    }
    assert_eq!(tokens_of_chunk(&delta(json!({"content": data}))), 100_000);
    for message in [
        json!({"content": [{"type": "video_url", "video_url": {"url": url}}]}),
        json!({"content": [{"type": "document_url", "document_url": url}]}),
        json!({"content": [{"type": "image", "source": {"type": "base64", "data": data}}]}),
        json!({"images": [image]}),
    ] {
        assert!((2_000..2_100).contains(&tokens::of_chat(&json!({"messages": [message]}))));
    }
    assert!(tokens::of_chat(&json!({"messages": [{"content": [{"type": "text", "text": url}]}]})) > 100_000);
    assert!(request("embeddings", json!({"input": [{"image": url}]})).prompt_tokens < 2_100);
}

#[test]
fn memory_estimate_ignores_commas_inside_json_strings() {
    let footprint = |extra: Value| request("chat/completions", json!({"extra": extra})).footprint;
    assert!(footprint(format!("\\\"{}", ",[{".repeat(10_000)).into()) < 200_000);
    assert!(footprint(json!(["\\", vec![0; 10_000]])) > 5_000_000);
}

#[test]
fn client_credentials_are_never_forwarded() {
    let names = [
        "Authorization",
        "x-api-key",
        "Cookie",
        "Host",
        "Content-Length",
        "Anthropic-Beta",
    ];
    let built = names
        .iter()
        .fold(http::Request::builder(), |built, name| built.header(*name, "v"));
    let call = front::call_of(&built.body(()).unwrap().into_parts().0, "".into());
    assert_eq!(Vec::from_iter(call.headers.keys()), ["anthropic-beta"]);
}

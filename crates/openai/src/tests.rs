//! Tests the translation of real providers' responses for clients.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;

mod errors;
mod joining;
mod requests;
mod responses;

fn request(path: &str, mut body: Value) -> Request {
    body["model"] = "ours".into();
    if path == "chat/completions" {
        body["messages"] = json!([{"role": "user", "content": "hi"}]);
    }
    Request::parse(path, body.to_string().as_bytes()).unwrap()
}

/// Relays provider chunks and returns the objects that the client receives.
fn relayed(request: &Request, chunks: Vec<Value>, is_cut: bool) -> Vec<Value> {
    let mut answer = Answer::new(request, "C", 7);
    let body = chunks
        .into_iter()
        .map(|chunk| answer.push(chunk))
        .collect::<String>()
        + &answer.end(is_cut.then_some("why"));
    let mut decoder = Decoder::new(if request.streams { EVENT_STREAM } else { JSON });
    [
        decoder.push(Some(body.as_bytes())).unwrap(),
        decoder.push(None).unwrap(),
    ]
    .concat()
}

fn delta(delta: Value) -> Value {
    json!({"id": "theirs", "model": "theirs", "choices": [{"delta": delta}]})
}

#[test]
fn server_sent_events_decode_correctly_for_any_chunk_size() {
    let body = "\u{feff}data:{\"a\":\r\ndata: \"é\"}\r\n\r\n: ping\n\ndata: : ping\n\nid: 1\rdata: {}\r\rdata: [DONE]";
    for size in 1..body.len() {
        let mut decoder = Decoder::new("Text/Event-Stream; charset=utf-8");
        let pieces = body.as_bytes().chunks(size).map(Some).chain([None]);
        let found: Vec<_> = pieces.flat_map(|piece| decoder.push(piece).unwrap()).collect();
        assert_eq!(found, [json!({"a": "é"}), json!({})], "{size}");
        assert!(decoder.is_done());
    }
}

#[test]
fn server_sent_events_are_decoded_despite_a_wrong_content_type() {
    let found = Decoder::new("text/plain").push(Some(b"data: {}\n\n"));
    assert_eq!(found.unwrap(), [json!({})]);
}

#[test]
fn unknown_fields_pass_through_in_requests_and_responses() {
    let asked = request("chat/completions", json!({"top_k": 3}));
    assert_eq!(Dialect::default().request(&asked, "theirs", None).1["top_k"], 3);
    let mut chunks = vec![delta(json!({"role": "assistant", "reasoning_content": "hm"})); 2];
    chunks.push(json!({"timings": 5, "usage": {"total_tokens": 9, "cost": 1}}));
    let whole = &relayed(&asked, chunks, false)[0];
    assert_eq!(
        whole["choices"][0]["message"],
        json!({"role": "assistant", "content": null, "reasoning_content": "hmhm"})
    );
    assert_eq!(
        json!([whole["model"], whole["timings"], whole["usage"]["cost"]]),
        json!(["ours", 5, 1])
    );
}

#[test]
fn malformed_tool_call_deltas_are_normalised() {
    let calls = [
        json!({"index": 0, "id": null, "function": {"name": "a", "arguments": "{"}}),
        json!({"index": 0, "id": "", "type": "function", "function": {"name": "a", "arguments": "}"}}),
        json!({"index": 0, "id": "x", "function": {"name": "b", "arguments": {"n": 1}}}),
    ];
    let chunks = calls.map(|call| delta(json!({"tool_calls": [call]})));
    let seen = relayed(
        &request("chat/completions", json!({"stream": true})),
        chunks.into(),
        false,
    );
    let call = |at: usize| &seen[at]["choices"][0]["delta"]["tool_calls"][0];
    assert_eq!(call(0)["id"], "call_C0_0");
    assert_eq!(*call(1), json!({"index": 0, "function": {"arguments": "}"}}));
    assert_eq!(
        json!([call(2)["index"], call(2)["function"]["arguments"]]),
        json!([1, "{\"n\":1}"])
    );
    assert_eq!(seen[3]["choices"][0]["finish_reason"], "tool_calls");
}

#[test]
fn stream_sends_finish_reason_separately_and_usage_only_if_requested() {
    let choice = json!({"message": {"content": "all"}, "finish_reason": "stop"});
    for is_asked in [false, true] {
        let asked = request(
            "chat/completions",
            json!({"stream": true, "stream_options": {"include_usage": is_asked}}),
        );
        assert_eq!(
            Dialect::default().request(&asked, "theirs", None).1["stream_options"]["include_usage"],
            true
        );
        let seen = relayed(
            &asked,
            vec![json!({"choices": [choice], "usage": {"total_tokens": 9}})],
            false,
        );
        assert_eq!(seen[0]["choices"][0]["finish_reason"], Value::Null);
        assert_eq!(
            seen[1]["choices"],
            json!([{"index": 0, "delta": {}, "finish_reason": "stop"}])
        );
        assert_eq!(
            seen.get(2).map(|last| last["usage"]["total_tokens"] == 9),
            is_asked.then_some(true)
        );
    }
}

#[test]
fn zero_or_partial_token_usage_is_replaced_by_an_estimate() {
    let asked = request("chat/completions", json!({}));
    for (reported, is_cut) in [(0, false), (1, true)] {
        let chunks = vec![
            json!({"usage": {"total_tokens": reported}}),
            delta(json!({"content": "word"})),
        ];
        assert_eq!(
            relayed(&asked, chunks, is_cut)[0]["usage"]["total_tokens"],
            asked.prompt_tokens + 1
        );
    }
}

#[test]
fn responses_api_input_is_translated_to_chat_messages() {
    let call = |id| json!({"type": "function_call", "call_id": id, "name": "f", "arguments": "{}"});
    let input =
        json!([call("1"), call("2"), {"type": "function_call_output", "call_id": "1", "output": "ok"}]);
    let tools = json!([{"type": "function", "name": "f"}]);
    let asked = request(
        "responses",
        json!({"instructions": "be", "input": input, "tools": tools, "store": true}),
    );
    let chat = Dialect::default().request(&asked, "theirs", None).1;
    let roles: Vec<_> = items(&chat["messages"])
        .iter()
        .map(|one| text(&one["role"]))
        .collect();
    assert_eq!(roles, ["system", "assistant", "tool"]);
    assert_eq!(chat["messages"][1]["tool_calls"][1]["id"], "2");
    assert_eq!(
        json!([chat["tools"][0]["function"], chat["store"]]),
        json!([{"name": "f"}, null])
    );
    assert_eq!(relayed(&asked, Vec::new(), true)[0]["status"], "incomplete");
}

#[test]
fn embeddings_are_returned_in_the_requested_encoding() {
    let (floats, base64) = (json!([1.0]), json!("AACAPw=="));
    for (format, sent, seen) in [("base64", &floats, &base64), ("float", &base64, &floats)] {
        let asked = request("embeddings", json!({"input": "a", "encoding_format": format}));
        let answer = relayed(&asked, vec![json!({"data": [{"embedding": sent}]})], false);
        assert_eq!(answer[0]["data"][0]["embedding"], *seen);
    }
}

#[test]
fn token_estimate_counts_text_disguised_as_an_attachment() {
    let long = "1".repeat(9_000);
    let estimate = |part| tokens::of_chat(&json!({"type": "file", "messages": [{"content": [part]}]}));
    assert!(estimate(json!({"type": "file", "file": long})) < 3_000);
    assert!(estimate(json!({"type": "file", "text": long})) > 9_000);
}

#[test]
fn answer_is_incomplete_until_all_choices_have_finished() {
    let asked = request("chat/completions", json!({"stream": true, "n": 2}));
    let mut answer = Answer::new(&asked, "C", 7);
    assert_eq!(answer.push(json!({"choices": [{"finish_reason": "stop"}]})), "");
    assert!(!answer.is_whole(false));
    answer.push(json!({"usage": {"total_tokens": 5_000}}));
    assert_eq!(answer.estimated_tokens(), 5_000);
}

/// Returns variants of `value`, each with one part replaced by null, a number, a string, an array or an object.
fn damaged(value: &Value) -> Vec<Value> {
    let mut all = vec![json!(null), json!(u64::MAX), json!("x"), json!([1]), json!({})];
    let names = value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| format!("/{name}"));
    for path in names.chain((0..items(value).len()).map(|at| format!("/{at}"))) {
        for part in damaged(value.pointer(&path).unwrap()) {
            all.push(value.clone());
            *all.last_mut().unwrap().pointer_mut(&path).unwrap() = part;
        }
    }
    all
}

#[test]
fn malformed_requests_and_chunks_do_not_cause_a_panic() {
    let call = json!({"index": 0, "id": "i", "function": {"name": "f", "arguments": "{}"}});
    let choice = json!({"index": 0, "delta": {"content": "a", "tool_calls": [call]}, "logprobs": {}});
    let chunk = json!({"choices": [choice], "usage": {"prompt_tokens": 1}, "data": [{"embedding": [1]}]});
    let turn =
        json!([{"role": "user", "content": [{"type": "text", "text": "a"}]}, {"type": "function_call"}]);
    let body = json!({
        "model": "m", "messages": turn, "input": turn, "stream": true, "stream_options": {}, "n": 1,
        "text": {"format": {}}, "reasoning": {}, "tools": [{"type": "function"}], "tool_choice": {},
    });
    for path in ["chat/completions", "responses", "embeddings"] {
        for odd in damaged(&chunk).into_iter().filter(Value::is_object) {
            assert!(
                !relayed(
                    &request(path, body.clone()),
                    vec![odd.clone(), chunk.clone(), odd],
                    false
                )
                .is_empty()
            );
        }
        for odd in damaged(&body) {
            match Request::parse(path, odd.to_string().as_bytes()) {
                Ok(asked) => {
                    let (path, body) = Dialect::default().request(&asked, "m", None);
                    assert!(!relayed(&asked, test_provider::answer(path, &body).0, false).is_empty());
                }
                Err(error) => assert_eq!(error.status, 400),
            }
        }
    }
}

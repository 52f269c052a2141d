//! Tests the translation between the Responses API and chat completions.

use serde_json::{Value, json};

use super::{delta, relayed, request};
use crate::{Answer, Dialect, Request, items, text};

fn chat(body: Value) -> Value {
    Dialect::default()
        .request(&request("responses", body), "m", None)
        .1
}

/// Returns the response built from these chunks, and asserts that it is the same with and without streaming.
fn response(mut body: Value, chunks: &[Value]) -> Value {
    (body["input"], body["stream"]) = ("hi".into(), false.into());
    let whole = relayed(&request("responses", body.clone()), chunks.into(), false).remove(0);
    body["stream"] = true.into();
    let events = relayed(&request("responses", body), chunks.into(), false);
    assert_eq!(events.last().unwrap()["response"], whole);
    let done = events
        .iter()
        .filter(|event| event["type"] == "response.output_item.done");
    assert_eq!(
        done.map(|event| event["item"].clone()).collect::<Value>(),
        whole["output"]
    );
    whole
}

fn each<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    items(list).iter().map(|one| text(&one[field])).collect()
}

#[test]
fn reasoning_and_signatures_are_sent_back_to_the_provider() {
    let signed = json!({"google": {"thought_signature": "SIG"}});
    let function = json!({"name": "f", "arguments": "{}"});
    let call = json!({"id": "c", "type": "function", "function": function, "extra_content": signed});
    for mut message in [
        json!({"tool_calls": [call]}),
        json!({"reasoning_content": "hm", "content": "Let me see.", "tool_calls": [call], "novel": [{"a": 1}]}),
    ] {
        let mut input = response(json!({}), &[delta(message.clone())])["output"].take();
        assert_eq!(input[0]["type"], "reasoning");
        assert_eq!(input[0]["summary"][0]["text"], message["reasoning_content"]);
        crate::push(
            &mut input,
            json!({"type": "function_call_output", "call_id": "c", "output": "ok"}),
        );
        message["role"] = "assistant".into();
        let result = json!({"role": "tool", "tool_call_id": "c", "content": "ok"});
        assert_eq!(
            chat(json!({"input": input}))["messages"],
            json!([message, result])
        );
    }
}

#[test]
fn previously_encoded_reasoning_items_can_still_be_decoded() {
    let stored = "palyra1:eyJtZXNzYWdlIjp7ImEiOiIxIn0sImNhbGxzIjp7ImMiOnsiYiI6IjIifX19";
    let call = json!({"type": "function_call", "call_id": "c", "name": "f"});
    let turn =
        &chat(json!({"input": [{"type": "reasoning", "encrypted_content": stored}, call]}))["messages"][0];
    assert_eq!(json!([turn["a"], turn["tool_calls"][0]["b"]]), json!(["1", "2"]));
}

#[test]
fn reasoning_text_is_streamed_before_the_answer_starts() {
    let asked = request("responses", json!({"input": "hi", "stream": true}));
    for thinking in [
        json!({"reasoning_content": "hm"}),
        json!({"reasoning_details": [{"text": "hm"}]}),
    ] {
        let events = Answer::new(&asked, "C", 7).push(delta(thinking));
        assert!(
            events.contains("event: response.reasoning_summary_text.delta"),
            "{events}"
        );
    }
}

#[test]
fn text_refusals_citations_and_images_are_converted_to_output_items() {
    let citation = json!({"type": "url_citation", "url_citation": {"url": "u"}});
    let deltas = [
        json!({"content": [{"type": "text", "text": "The answer"}]}),
        json!({"content": " is 42.", "annotations": [citation], "refusal": "No."}),
        json!({"images": [{"image_url": {"url": "data:image/png;base64,AAAA"}}]}),
    ];
    let output = response(json!({}), &deltas.map(delta))["output"].take();
    let annotations = json!([{"type": "url_citation", "url": "u"}]);
    assert_eq!(
        output[0]["content"],
        json!([{"type": "output_text", "text": "The answer is 42.", "annotations": annotations}])
    );
    assert_eq!(
        output[1]["content"],
        json!([{"type": "refusal", "refusal": "No."}])
    );
    assert_eq!(output[2]["result"], "AAAA");
}

#[test]
fn response_is_marked_completed_only_for_a_normal_finish_reason() {
    for (reason, status) in [
        ("STOP", "completed"),
        ("model_length", "incomplete"),
        ("content_filter", "incomplete"),
        ("insufficient_system_resource", "failed"),
        ("MALFORMED_FUNCTION_CALL", "failed"),
    ] {
        let ended = response(
            json!({}),
            &[json!({"choices": [{"delta": {"content": "a"}, "finish_reason": reason}]})],
        );
        assert_eq!(ended["status"], status);
        assert_eq!(
            text(&ended["error"]["message"]).contains(reason),
            status == "failed"
        );
    }
}

#[test]
fn answer_is_not_complete_unless_the_provider_confirms_its_end() {
    let words = json!({"choices": [{"delta": {"content": "The disk is"}}]});
    let ends = |reason| json!({"choices": [{"finish_reason": reason}]});
    for (after, status) in [
        (vec![], "failed"),
        (vec![ends("")], "failed"),
        (vec![ends("length"), ends("stop")], "incomplete"),
        (vec![ends("content_filter"), ends("stop")], "incomplete"),
        (
            vec![json!({"choices": [], "usage": {"total_tokens": 9}})],
            "completed",
        ),
    ] {
        let chunks = [vec![words.clone()], after].concat();
        assert_eq!(response(json!({}), &chunks)["status"], status, "{chunks:?}");
    }
}

#[test]
fn translated_history_follows_chat_message_rules() {
    let call = |id| json!({"type": "function_call", "call_id": id, "name": "f", "arguments": ""});
    let image = json!([{"type": "input_image", "image_url": "u"}]);
    let input = json!([
        {"role": "developer", "content": [{"type": "input_text", "text": "two"}]}, {"role": "user", "content": "hi"},
        call("1"), {"role": "assistant", "content": "and"}, call("2"),
        {"type": "function_call_output", "call_id": "1", "output": image},
        {"type": "function_call_output", "call_id": "2", "output": "ok"}, {"role": "system", "content": "three"},
    ]);
    let messages = chat(json!({"instructions": "one", "input": input}))["messages"].take();
    assert_eq!(
        each(&messages, "role"),
        ["system", "user", "assistant", "tool", "tool", "user"]
    );
    assert_eq!(messages[0]["content"], "one\n\ntwo\n\nthree");
    assert_eq!(messages[2]["tool_calls"][1]["function"]["arguments"], "{}");
    assert!(messages[3]["content"].is_string());
    assert_eq!(messages[5]["content"][1]["image_url"]["url"], "u");
}

#[test]
fn custom_and_namespaced_tools_are_sent_to_the_provider_as_functions() {
    let long = "n".repeat(70);
    let members = json!([{"type": "function", "name": "find"}, {"type": "function", "name": long}]);
    let tools =
        json!([{"type": "custom", "name": "patch"}, {"type": "namespace", "name": "crm", "tools": members}]);
    let sent =
        chat(json!({"input": "hi", "tools": tools, "tool_choice": {"type": "custom", "name": "patch"}}));
    let name = |at: usize| text(&sent["tools"][at]["function"]["name"]);
    assert_eq!((name(0), name(1), name(2).len()), ("patch", "crm__find", 64));
    assert_eq!(sent["tool_choice"]["function"]["name"], "patch");
    let calls = [0, 1, 2].map(|at| {
        let function = json!({"name": name(at), "arguments": r#"{"input":"a\nb"}"#});
        json!({"id": at.to_string(), "type": "function", "function": function})
    });
    let output = response(json!({"tools": tools}), &[delta(json!({"tool_calls": calls}))])["output"].take();
    assert_eq!(
        each(&output, "type"),
        ["custom_tool_call", "function_call", "function_call"]
    );
    assert_eq!(each(&output, "name"), ["patch", "find", &long]);
    assert_eq!(
        json!([output[0]["input"], output[1]["namespace"]]),
        json!(["a\nb", "crm"])
    );
    assert_eq!(
        chat(json!({"input": output}))["messages"][0]["tool_calls"],
        json!(calls)
    );
}

#[test]
fn error_for_an_item_reference_suggests_setting_store_to_false() {
    for item in [
        json!({"type": "item_reference", "id": "msg_1"}),
        json!({"id": "msg_1"}),
    ] {
        let body = json!({"model": "m", "input": [item]}).to_string();
        assert!(
            Request::parse("responses", body.as_bytes())
                .unwrap_err()
                .message
                .contains("store: false")
        );
    }
    let input = json!([{"type": "item_reference", "id": "rs_1"}, {"role": "user", "content": "hi"}]);
    assert_eq!(each(&chat(json!({"input": input}))["messages"], "role"), ["user"]);
}

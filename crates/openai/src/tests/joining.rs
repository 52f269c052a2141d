//! Tests that joining deltas gives the message that the provider would have sent without streaming.

use serde_json::{Value, json};

use super::{delta, relayed, request};
use crate::{Decoder, EVENT_STREAM, items, text};

fn message(deltas: Value) -> Value {
    let chunks = items(&deltas).iter().cloned().map(delta).collect();
    relayed(&request("chat/completions", json!({})), chunks, false)[0]["choices"][0]["message"].take()
}

#[test]
fn streamed_content_parts_and_strings_are_joined_into_one_text() {
    let thinking = json!({"type": "thinking", "thinking": [{"type": "text", "text": "Six sevens."}]});
    let (image, other) = (
        json!({"type": "image_url", "image_url": {"url": "u"}}),
        json!({"type": "reference"}),
    );
    let deltas = json!([
        {"content": [thinking, {"type": "text", "text": "The answer"}]}, {"content": " is "}, {"content": 42},
        {"content": []}, {"content": {"type": "text", "text": "."}}, {"content": [image, other]},
    ]);
    let expected = json!({
        "role": "assistant", "content": "The answer is 42.", "reasoning_content": "Six sevens.",
        "images": [image], "content_parts": [other],
    });
    assert_eq!(message(deltas), expected);
}

#[test]
fn streamed_field_that_changes_type_keeps_both_values() {
    let joined = message(json!([{"novel": "a"}, {"novel": ["b"]}, {"novel": ""}, {"novel": {"c": 1}}]));
    assert_eq!(joined["novel"], json!(["a", "b", {"c": 1}]));
}

#[test]
fn streamed_reasoning_fragments_are_joined_per_block() {
    let piece =
        |field: &str, value: &str| json!({"type": "reasoning.text", "index": 0, "format": "f", field: value});
    let sealed = |data: &str| json!({"type": "reasoning.encrypted", "index": 0, "data": data});
    let pieces = [
        piece("text", "I need "),
        piece("text", "the tool."),
        piece("signature", "SIG"),
        piece("text", "Next."),
        sealed("A"),
        sealed("B"),
    ];
    let mut first = piece("text", "I need the tool.");
    first["signature"] = "SIG".into();
    assert_eq!(
        message(pieces.map(|piece| json!({"reasoning_details": [piece]})).into())["reasoning_details"],
        json!([first, piece("text", "Next."), sealed("A"), sealed("B")])
    );
}

#[test]
fn metadata_repeated_in_every_delta_is_not_concatenated() {
    let one = json!({"reasoning": "I ", "channel": "analysis", "phase": "draft", "audio": {"id": "a", "data": "YQ=="}});
    let expected = json!({
        "role": "assistant", "content": null, "reasoning": "I I I ", "phase": "draft",
        "audio": {"id": "a", "data": "YWFh"},
    });
    assert_eq!(message(json!([one, one, one])), expected);
}

#[test]
fn tool_call_without_arguments_gets_empty_object() {
    let call = json!({"tool_calls": [{"index": 0, "id": "c", "function": {"name": "now", "arguments": ""}}]});
    assert_eq!(
        message(json!([call]))["tool_calls"][0]["function"]["arguments"],
        "{}"
    );
    for (is_cut, expected) in [(false, "{}"), (true, "")] {
        let seen = relayed(
            &request("chat/completions", json!({"stream": true})),
            vec![delta(call.clone())],
            is_cut,
        );
        let pieces = seen
            .iter()
            .map(|it| text(&it["choices"][0]["delta"]["tool_calls"][0]["function"]["arguments"]));
        assert_eq!(pieces.collect::<String>(), expected);
    }
}

#[test]
fn stream_chunks_without_choices_keep_their_extra_fields() {
    let chunks = vec![
        json!({"choices": [], "prompt_filter_results": [1]}),
        json!({"choices": [], "system_fingerprint": "f"}),
        json!({"choices": [{"delta": {"content": "a"}, "finish_reason": "stop"}]}),
        json!({"choices": [], "usage": {"total_tokens": 9}, "timings": 5}),
    ];
    for wants_usage in [false, true] {
        let body = json!({"stream": true, "stream_options": {"include_usage": wants_usage}});
        let seen = relayed(&request("chat/completions", body), chunks.clone(), false);
        assert_eq!(seen[0]["prompt_filter_results"], json!([1]));
        assert_eq!(seen.len(), 3 + usize::from(wants_usage));
        assert!(!wants_usage || seen[3]["timings"] == 5);
    }
}

/// A xorshift random generator, so that a failure can be reproduced from its seed.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 8) as usize % bound
    }

    fn pick<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all[self.below(all.len())]
    }

    fn pieces(&mut self) -> Vec<&'static str> {
        let words = [
            "a",
            "a",
            " ",
            "é",
            "\n",
            "\"",
            "data: [DONE]",
            "\r\n\r\n",
            "\u{1f600}",
        ];
        (0..=self.below(5)).map(|_| self.pick(&words)).collect()
    }
}

/// A message, and its deltas in a random interleaving of its fields.
fn random_message(random: &mut Random) -> (Value, Vec<Value>) {
    let [content, thinking, detail, first, second] = [(); 5].map(|()| random.pieces());
    let entry = |field: &str, value: &str| json!({"type": "reasoning.text", "index": 0, field: value});
    let call = |index: usize, arguments: &str| {
        let function = json!({"name": "f", "arguments": arguments});
        json!({"id": format!("c{index}"), "type": "function", "function": function})
    };
    let call_delta = |index: usize, arguments: &str| {
        let mut piece = call(index, arguments);
        piece["index"] = index.into();
        json!({"tool_calls": [piece]})
    };
    let mut lanes: [Vec<Value>; 4] = Default::default();
    for piece in &content {
        let forms = [json!(piece), json!([{"type": "text", "text": piece}])];
        lanes[0].push(json!({"content": forms[random.below(2)], "phase": "p"}));
    }
    for piece in &thinking {
        let forms = [
            json!({"reasoning_content": piece}),
            json!({"content": [{"type": "thinking", "thinking": piece}]}),
        ];
        lanes[1].push(forms[random.below(2)].clone());
    }
    let entries = detail
        .iter()
        .map(|piece| entry("text", piece))
        .chain([entry("signature", "S")]);
    lanes[2].extend(entries.map(|entry| json!({"reasoning_details": [entry]})));
    lanes[3].extend([call_delta(0, "x"), call_delta(1, "x")]);
    lanes[3].extend(first.iter().map(|piece| call_delta(0, piece)));
    lanes[3].extend(second.iter().map(|piece| call_delta(1, piece)));
    let mut deltas = Vec::new();
    while lanes.iter().any(|lane| !lane.is_empty()) {
        let lane = &mut lanes[random.below(4)];
        deltas.push(if lane.is_empty() {
            json!({"content": null, "role": "assistant"})
        } else {
            lane.remove(0)
        });
    }
    let mut block = entry("text", &detail.concat());
    block["signature"] = "S".into();
    let whole = json!({
        "role": "assistant", "content": content.concat(), "reasoning_content": thinking.concat(), "phase": "p",
        "reasoning_details": [block],
        "tool_calls": [call(0, &format!("x{}", first.concat())), call(1, &format!("x{}", second.concat()))],
    });
    (whole, deltas)
}

#[test]
fn randomly_split_stream_is_reassembled_into_the_original_message() {
    for seed in 1..=300u64 {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (whole, deltas) = random_message(&mut random);
        let (end, mut body) = (random.pick(&["\n", "\r\n", "\r"]), String::new());
        for one in &deltas {
            let before = random.pick(&[
                "",
                ": ping\n",
                ": ping\n\n",
                "event: message\n",
                "id: 1\n",
                "data:\n",
            ]);
            body += &format!("{before}data:{}{one}\n\n", random.pick(&["", " "])).replace('\n', end);
        }
        body += random.pick(&["", "data: [DONE]", "data: [DONE]\n\ndata: noise\n\n"]);
        let (mut decoder, mut rest, mut found) = (Decoder::new(EVENT_STREAM), body.as_bytes(), Vec::new());
        while !rest.is_empty() {
            let piece;
            (piece, rest) = rest.split_at(rest.len().min(1 + random.below(40)));
            found.extend(decoder.push(Some(piece)).unwrap());
        }
        found.extend(decoder.push(None).unwrap());
        assert_eq!(found, deltas, "seed {seed}");
        assert_eq!(message(found.into()), whole, "seed {seed}");
        assert_eq!(message(json!([whole])), whole, "seed {seed}");
    }
}

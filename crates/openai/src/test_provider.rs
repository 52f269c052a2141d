//! A deterministic built-in provider for tests. It echoes the user's last message and counts each word as a token.
//!
//! Lines in that message control it: `/call NAME JSON`, `/count N`, `/slow MS`, `/break N`. In a call's JSON, `{{N}}`
//! stands for the result of the Nth call. `/history` makes it answer with all of the user's earlier messages.

use std::time::Duration;

use serde_json::{Value, json};

use crate::request::max_tokens;
use crate::{items, text};

/// Maximum number of words in an answer.
const WORDS_MAX: u64 = 10_000;
/// Maximum number of inputs in an embeddings request.
const INPUTS_MAX: usize = 2_048;
/// The size in bytes above which no more results are inserted into a call.
const CALL_MAX: usize = 64 * 1024;
const DIMENSIONS: usize = 16;

/// Returns the response objects for a request to `path`, and the delay before each.
#[must_use]
pub fn answer(path: &str, body: &Value) -> (Vec<Value>, Duration) {
    if path == "embeddings" {
        return (vec![embed(&body["input"])], Duration::ZERO);
    }
    let messages = items(&body["messages"]);
    let turn = &messages[messages
        .iter()
        .rposition(|one| one["role"] == "user")
        .unwrap_or(0)..];
    let prompt = turn.first().map(content).unwrap_or_default();
    let lines = |verb: &'static str| {
        prompt
            .lines()
            .filter_map(move |line| Some(line.trim().strip_prefix(verb)?.trim()))
    };
    let number = |verb| lines(verb).find_map(|rest| rest.parse::<u64>().ok());
    let results: Vec<_> = turn
        .iter()
        .filter(|one| one["role"] == "tool")
        .map(content)
        .collect();
    let (mut deltas, mut reason) = match (lines("/call ").nth(results.len()), number("/count ")) {
        (Some(call), _) => (tool_call(&with_results(call, &results)), "tool_calls"),
        (None, Some(last)) => (
            words(
                &(1..=last.min(WORDS_MAX))
                    .map(|at| format!("{at} "))
                    .collect::<String>(),
            ),
            "stop",
        ),
        (None, None) if lines("/history").next().is_some() => {
            let earlier = messages[..messages.len() - turn.len()].iter();
            let prompts: Vec<_> = earlier.filter(|one| one["role"] == "user").map(content).collect();
            (words(&format!("You said: {}", prompts.join("\n"))), "stop")
        }
        (None, None) if results.is_empty() => (words(&prompt), "stop"),
        (None, None) => (words(&results.join("\n")), "stop"),
    };
    let most = max_tokens(body).min(WORDS_MAX) as usize;
    if deltas.len() > most {
        deltas.truncate(most);
        reason = "length";
    }
    let read = messages
        .iter()
        .map(|one| content(one).split_whitespace().count())
        .sum();
    let mut chunks: Vec<_> = deltas
        .iter()
        .map(|delta| json!({"choices": [{"delta": delta}]}))
        .collect();
    match number("/break ") {
        Some(after) => chunks.truncate(after as usize),
        None => {
            chunks.push(json!({"choices": [{"finish_reason": reason}], "usage": usage(read, deltas.len())}))
        }
    }
    (chunks, Duration::from_millis(number("/slow ").unwrap_or(0)))
}

fn usage(read: usize, written: usize) -> Value {
    json!({"prompt_tokens": read, "completion_tokens": written, "total_tokens": read + written})
}

fn content(message: &Value) -> String {
    let parts = items(&message["content"]).iter().map(|part| text(&part["text"]));
    parts.chain([text(&message["content"])]).collect()
}

fn words(all: &str) -> Vec<Value> {
    all.split_inclusive(' ')
        .take(WORDS_MAX as usize + 1)
        .map(|word| json!({"content": word}))
        .collect()
}

/// Replaces each `{{N}}` with the Nth result, escaped for a JSON string. Stops once the line exceeds [`CALL_MAX`].
fn with_results(line: &str, results: &[String]) -> String {
    let mut parts = line.split("{{");
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let found = part.split_once("}}").and_then(|(number, rest)| {
            let result = results.get(number.parse::<usize>().ok()?.checked_sub(1)?)?;
            (filled.len() <= CALL_MAX).then(|| (json!(result.trim()).to_string(), rest))
        });
        match found {
            Some((quoted, rest)) => filled.extend([&quoted[1..quoted.len() - 1], rest]),
            None => filled.extend(["{{", part]),
        }
    }
    filled
}

fn tool_call(line: &str) -> Vec<Value> {
    let (name, arguments) = line.split_once(' ').unwrap_or((line, "{}"));
    [json!({"name": name}), json!({"arguments": arguments})]
        .map(|function| json!({"tool_calls": [{"index": 0, "function": function}]}))
        .into()
}

/// Builds embeddings by hashing each word to one dimension, so that texts with the same words are close.
fn embed(input: &Value) -> Value {
    let inputs = match items(input) {
        [] | [Value::Number(_), ..] => std::slice::from_ref(input),
        all => all,
    };
    if inputs.len() > INPUTS_MAX {
        return json!({"error": {"message": format!("there are more than {INPUTS_MAX} inputs")}});
    }
    let (mut data, mut read) = (Vec::new(), 0);
    for (index, input) in inputs.iter().enumerate() {
        let mut vector = [0f32; DIMENSIONS];
        for word in input
            .to_string()
            .split(|one: char| !one.is_alphanumeric())
            .filter(|word| !word.is_empty())
        {
            vector[word.bytes().map(usize::from).sum::<usize>() % DIMENSIONS] += 1.0;
            read += 1;
        }
        let length = vector.iter().map(|one| one * one).sum::<f32>().sqrt().max(1.0);
        data.push(
            json!({"object": "embedding", "index": index, "embedding": vector.map(|one| one / length)}),
        );
    }
    json!({"object": "list", "data": data, "usage": usage(read, 0)})
}

//! A request for a response as one for a chat.

use serde_json::{Value, json};

use crate::{ApiError, items, take, text};

/// Fields that need state on the server.
const STATEFUL: [&str; 4] = ["previous_response_id", "conversation", "background", "prompt"];
/// Fields that mean nothing to a chat, or something else.
const DROPPED: [&str; 6] = [
    "store",
    "include",
    "truncation",
    "metadata",
    "max_tool_calls",
    "stream_options",
];

fn unsupported(what: &str, kind: &Value) -> ApiError {
    let kind: String = kind.to_string().chars().take(64).collect();
    ApiError::invalid(format!(
        "{what} of the type {kind} is not supported; use texts, images, files and functions"
    ))
}

/// Rewrites an object, and returns the settings that the response repeats.
pub(crate) fn into_chat(body: &mut Value) -> Result<Value, ApiError> {
    if let Some(name) = STATEFUL
        .iter()
        .find(|name| !matches!(take(body, name), Value::Null | Value::Bool(false)))
    {
        return Err(ApiError::invalid(format!(
            "`{name}` needs stored responses; send the whole history in `input`"
        )));
    }
    let mut settings =
        json!({"tools": [], "tool_choice": "auto", "parallel_tool_calls": true, "store": false});
    for name in [
        "instructions",
        "tools",
        "tool_choice",
        "parallel_tool_calls",
        "metadata",
        "text",
        "max_output_tokens",
    ] {
        if !body[name].is_null() {
            settings[name] = body[name].clone();
        }
    }
    for name in DROPPED {
        take(body, name);
    }
    let (mut style, tools) = (take(body, "text"), take(body, "tools"));
    let tools = items(&tools).iter().map(|tool| match text(&tool["type"]) {
        "function" => Ok(nested(tool.clone(), "function")),
        _ => Err(unsupported("a tool", &tool["type"])),
    });
    let rewritten = [
        (
            "messages",
            messages(&take(body, "instructions"), take(body, "input"))?.into(),
        ),
        ("tools", tools.collect::<Result<Value, _>>()?),
        ("tool_choice", nested(take(body, "tool_choice"), "function")),
        ("max_completion_tokens", take(body, "max_output_tokens")),
        ("reasoning_effort", take(&mut take(body, "reasoning"), "effort")),
        (
            "response_format",
            nested(take(&mut style, "format"), "json_schema"),
        ),
        ("verbosity", take(&mut style, "verbosity")),
    ];
    for (name, value) in rewritten {
        if !value.is_null() && value != json!([]) {
            body[name] = value;
        }
    }
    // Providers refuse these in a chat without tools.
    if body["tools"].is_null() {
        take(body, "tool_choice");
        take(body, "parallel_tool_calls");
    }
    Ok(settings)
}

/// A chat has the fields of this type one level down.
fn nested(mut flat: Value, kind: &str) -> Value {
    if flat["type"] != kind {
        return flat;
    }
    take(&mut flat, "type");
    json!({"type": kind, kind: flat})
}

fn messages(instructions: &Value, input: Value) -> Result<Vec<Value>, ApiError> {
    let mut all = Vec::from_iter(
        instructions
            .is_string()
            .then(|| json!({"role": "system", "content": instructions})),
    );
    let input = if input.is_string() {
        json!([{"role": "user", "content": input}])
    } else {
        input
    };
    for item in items(&input) {
        match text(&item["type"]) {
            "" | "message" => {
                // Most providers know the developer's role only by its older name.
                let role = text(&item["role"]).replace("developer", "system");
                all.push(json!({"role": role, "content": content(&item["content"])?}));
            }
            "function_call" => {
                let function = json!({"name": item["name"], "arguments": item["arguments"]});
                let call = json!({"id": item["call_id"], "type": "function", "function": function});
                let mut turn = all
                    .pop_if(|last| last["role"] == "assistant")
                    .unwrap_or_else(|| json!({"role": "assistant"}));
                match &mut turn["tool_calls"] {
                    Value::Array(calls) => calls.push(call),
                    none => *none = json!([call]),
                }
                all.push(turn);
            }
            "function_call_output" => {
                let output = content(&item["output"])?;
                all.push(json!({"role": "tool", "tool_call_id": item["call_id"], "content": output}));
            }
            "reasoning" => {}
            _ => return Err(unsupported("an item", &item["type"])),
        }
    }
    if all.is_empty() {
        return Err(ApiError::invalid("`input` is a text or a list, and not empty"));
    }
    Ok(all)
}

fn content(given: &Value) -> Result<Value, ApiError> {
    let part = |part: &Value| {
        Ok(match text(&part["type"]) {
            "input_text" | "output_text" | "text" => json!({"type": "text", "text": part["text"]}),
            "refusal" => json!({"type": "text", "text": part["refusal"]}),
            "input_image" => {
                let detail = part["detail"].as_str().unwrap_or("auto");
                json!({"type": "image_url", "image_url": {"url": part["image_url"], "detail": detail}})
            }
            "input_file" => json!({"type": "file", "file": nested(part.clone(), "input_file")["input_file"]}),
            _ => return Err(unsupported("content", &part["type"])),
        })
    };
    given
        .as_array()
        .map_or_else(|| Ok(given.clone()), |parts| parts.iter().map(part).collect())
}

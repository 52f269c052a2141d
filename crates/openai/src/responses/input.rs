//! Translates a Responses request to a chat completion request.

use serde_json::{Value, json};

use super::{history, tools};
use crate::{ApiError, take};

/// Fields that need state on the server.
const STATEFUL: [&str; 4] = ["previous_response_id", "conversation", "background", "prompt"];
/// Fields to drop, because chat completions lack them or give them another meaning.
const DROPPED: [&str; 7] = [
    "store",
    "include",
    "truncation",
    "metadata",
    "client_metadata",
    "max_tool_calls",
    "stream_options",
];

/// Rewrites a Responses request as a chat request, and returns the settings to echo in the response.
pub(crate) fn into_chat(body: &mut Value) -> Result<Value, ApiError> {
    if let Some(name) = STATEFUL
        .iter()
        .find(|name| !matches!(take(body, name), Value::Null | Value::Bool(false)))
    {
        return Err(ApiError::invalid(format!(
            "`{name}` needs stored responses, and nothing is stored here; send `store: false` and the whole history \
             in `input`"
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
    let mut style = take(body, "text");
    let (tools, tool_choice) = tools::for_chat(&take(body, "tools"), take(body, "tool_choice"))?;
    let messages = history::messages(&take(body, "instructions"), &take(body, "input"))?;
    let rewritten = [
        ("messages", messages.into()),
        ("tools", tools),
        ("tool_choice", tool_choice),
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
    // Providers reject these fields in a chat request without tools.
    if body["tools"].is_null() {
        take(body, "tool_choice");
        take(body, "parallel_tool_calls");
    }
    Ok(settings)
}

/// If `flat` has type `kind`, nests its fields under that key, as chat completions require.
fn nested(mut flat: Value, kind: &str) -> Value {
    if flat["type"] != kind {
        return flat;
    }
    take(&mut flat, "type");
    json!({"type": kind, kind: flat})
}

//! Translates Responses tools to chat functions. Chats have no namespaces and no custom tools with free-text input.

use serde_json::{Value, json};

use super::unsupported;
use crate::{ApiError, items, take, text};

/// The longest function name that providers accept, in bytes.
const NAME_MAX: usize = 64;

/// Iterates over (namespace, tool) pairs. The namespace is null for a top-level tool.
pub(super) fn all(tools: &Value) -> impl Iterator<Item = (&Value, &Value)> {
    items(tools).iter().flat_map(|tool| {
        let (namespace, members) = if tool["type"] == "namespace" {
            (tool, items(&tool["tools"]))
        } else {
            (&Value::Null, std::slice::from_ref(tool))
        };
        members.iter().map(move |member| (namespace, member))
    })
}

/// Returns the function name sent to the provider for a tool, prefixed with its namespace if it has one.
pub(super) fn function_name(namespace: &Value, name: &Value) -> String {
    if text(namespace).is_empty() {
        return text(name).to_owned();
    }
    let full = format!("{}__{}", text(namespace), text(name));
    if full.len() <= NAME_MAX {
        return full;
    }
    // Append an FNV-1a hash so that truncated names stay distinct. The hash is the same on every replica.
    let hash = full.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    format!("{}_{hash:08x}", &full[..full.floor_char_boundary(NAME_MAX - 9)])
}

fn function(namespace: &Value, tool: &Value) -> Result<Value, ApiError> {
    let mut notes = vec![text(&namespace["description"]), text(&tool["description"])];
    let mut function = match text(&tool["type"]) {
        "function" => tool.clone(),
        "custom" => {
            if let Some(grammar) = tool["format"]["definition"].as_str() {
                notes.extend(["`input` must match this grammar:", grammar]);
            }
            let input = json!({"input": {"type": "string"}});
            json!({"parameters": {"type": "object", "properties": input, "required": ["input"]}})
        }
        _ => return Err(unsupported("a tool", &tool["type"])),
    };
    for name in ["type", "defer_loading"] {
        take(&mut function, name);
    }
    if let Some(fields) = function.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    function["name"] = function_name(&namespace["name"], &tool["name"]).into();
    notes.retain(|note| !note.is_empty());
    if !notes.is_empty() {
        function["description"] = notes.join("\n\n").into();
    }
    Ok(json!({"type": "function", "function": function}))
}

/// Converts `tools` and `tool_choice` from the Responses format to the chat format.
pub(super) fn for_chat(tools: &Value, choice: Value) -> Result<(Value, Value), ApiError> {
    let functions = all(tools).map(|(namespace, tool)| function(namespace, tool));
    let mut functions = functions.collect::<Result<Vec<_>, _>>()?;
    let name = |tool: &Value| function_name(&tool["namespace"], &tool["name"]);
    let choice = match text(&choice["type"]) {
        "function" | "custom" => json!({"type": "function", "function": {"name": name(&choice)}}),
        "allowed_tools" => {
            let allowed: std::collections::BTreeSet<_> = items(&choice["tools"]).iter().map(name).collect();
            functions.retain(|tool| allowed.contains(text(&tool["function"]["name"])));
            choice["mode"].clone()
        }
        _ => choice,
    };
    Ok((functions.into(), choice))
}

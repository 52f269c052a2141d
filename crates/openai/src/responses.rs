//! The Responses API on top of chat completions, which every provider has. Nothing is stored between calls.

mod carried;
mod history;
mod input;
mod output;
mod tools;

use serde_json::Value;

use crate::ApiError;

pub(crate) use input::into_chat;
pub(crate) use output::{Response, event};

fn unsupported(what: &str, kind: &Value) -> ApiError {
    let kind: String = kind.to_string().chars().take(64).collect();
    ApiError::invalid(format!(
        "{what} of the type {kind} is not supported; use texts, images, files, and function, custom or namespace tools"
    ))
}

//! The Responses API on top of chat completions, which every provider has. Nothing is stored between calls.

mod input;
mod output;

pub(crate) use input::into_chat;
pub(crate) use output::Response;

//! A [`Dialect`] builds the request body for one provider, and adapts when the provider rejects a field.

use serde_json::{Value, json};

use crate::message::OTHER_PARTS;
use crate::{ErrorKind, ProviderError, Request, Route, items, objects, take};

/// The two names of an answer's token limit, the current one first.
pub const LIMIT_FIELDS: [&str; 2] = ["max_completion_tokens", "max_tokens"];
/// Fields of a message that every provider knows.
const MESSAGE_FIELDS: [&str; 4] = ["role", "content", "tool_calls", "tool_call_id"];
/// The largest batch of embeddings requested as floats, the format that every provider supports. Floats take four times
/// the space of base64, so a larger batch might exceed the response size limit.
const FLOAT_INPUTS_MAX: usize = 256;

/// How requests to one provider differ from the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dialect {
    /// Whether to request chats without streaming. By default they stream, so that they can be metered and stopped.
    pub no_stream: bool,
    /// Fields that are never sent: `NAME` of the request, or `messages.NAME` of each message and its tool calls.
    pub omit: Vec<String>,
    /// The name of the token limit field: one of [`LIMIT_FIELDS`], or empty to keep the client's choice.
    pub max_tokens_field: String,
}

impl Dialect {
    /// Whether `field` may be left out of requests by listing it in [`Dialect::omit`].
    #[must_use]
    pub fn can_omit(field: &str) -> bool {
        let (name, needed) = match field.strip_prefix("messages.") {
            Some(name) => (name, MESSAGE_FIELDS),
            None => (field, ["model", "messages", "input", "stream"]),
        };
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        !name.is_empty() && name.bytes().all(is_plain) && !needed.contains(&name)
    }

    /// Builds the path and body of a provider request. `limit` overrides the token limit, summed over all choices.
    #[must_use]
    pub fn request(&self, request: &Request, model: &str, limit: Option<u32>) -> (&'static str, Value) {
        let mut body = request.body.clone();
        body["model"] = model.into();
        let path = if request.route == Route::Embeddings {
            let is_small = items(&body["input"]).len() <= FLOAT_INPUTS_MAX || body["input"][0].is_number();
            if body["encoding_format"] == "base64" && is_small {
                take(&mut body, "encoding_format");
            }
            "embeddings"
        } else {
            self.set_streaming(&mut body);
            self.set_limit(&mut body, limit);
            "chat/completions"
        };
        for field in &self.omit {
            let Some(name) = field.strip_prefix("messages.") else {
                take(&mut body, field);
                continue;
            };
            for message in objects(body.get_mut("messages")) {
                take(message, name);
                objects(message.get_mut("tool_calls")).for_each(|call| drop(take(call, name)));
            }
        }
        (path, body)
    }

    fn set_streaming(&self, chat: &mut Value) {
        if self.no_stream {
            take(chat, "stream");
            take(chat, "stream_options");
            return;
        }
        chat["stream"] = true.into();
        if !chat["stream_options"].is_object() {
            chat["stream_options"] = json!({});
        }
        chat["stream_options"]["include_usage"] = true.into();
    }

    fn limit_field(&self, chat: &Value) -> &str {
        let used = LIMIT_FIELDS.into_iter().find(|name| !chat[name].is_null());
        Some(self.max_tokens_field.as_str())
            .filter(|name| !name.is_empty())
            .or(used)
            .unwrap_or(LIMIT_FIELDS[0])
    }

    fn set_limit(&self, chat: &mut Value, limit: Option<u32>) {
        if limit.is_none() && self.max_tokens_field.is_empty() {
            return;
        }
        let (field, choices) = (self.limit_field(chat), chat["n"].as_u64().unwrap_or(1).max(1));
        let given = LIMIT_FIELDS
            .map(|name| take(chat, name))
            .into_iter()
            .find(|given| !given.is_null());
        if let Some(limit) = limit
            .map(|all| (u64::from(all) / choices).max(1).into())
            .or(given)
        {
            chat[field] = limit;
        }
    }

    /// Stops sending a field that the provider rejected in `refusal`, and returns its name. Only optional fields and
    /// those that Palyra adds are considered, each at most once.
    pub fn adapt(&mut self, request: &Request, refusal: &ProviderError) -> Option<String> {
        let is_about_size = ["context", "large", "exceed", "exceeds"]
            .iter()
            .any(|word| refusal.mentions(word));
        if !matches!(refusal.kind, ErrorKind::Request | ErrorKind::Permanent)
            || refusal.status == 0
            || is_about_size
        {
            return None;
        }
        let (_, sent) = self.request(request, "", self.no_stream.then_some(1));
        let is_refused = |field: &str, hint: &str| {
            !sent[field].is_null() && (refusal.mentions(field) || refusal.mentions(hint))
        };
        let field = if is_refused("stream_options", "include_usage") {
            self.omit.push("stream_options".to_owned());
            "stream_options"
        } else if is_refused("encoding_format", "base64")
            && ["base64", "float"].contains(&crate::text(&sent["encoding_format"]))
        {
            self.omit.push("encoding_format".to_owned());
            "encoding_format"
        } else if is_refused(LIMIT_FIELDS[0], LIMIT_FIELDS[0]) && self.max_tokens_field.is_empty() {
            LIMIT_FIELDS[1].clone_into(&mut self.max_tokens_field);
            LIMIT_FIELDS[0]
        } else if let Some(name) = added_to_messages(request.route, &sent).find(|name| refusal.mentions(name))
        {
            self.omit.push(format!("messages.{name}"));
            name
        } else if is_refused("stream", "streaming") && request.route != Route::Embeddings {
            self.no_stream = true;
            "stream"
        } else {
            return None;
        };
        Some(field.to_owned())
    }
}

/// Returns the names of message fields that Palyra may have added, either by extracting them from an answer's `content`
/// or by restoring them from reasoning items of the Responses API.
fn added_to_messages(route: Route, chat: &Value) -> impl Iterator<Item = &str> {
    let turns = items(&chat["messages"])
        .iter()
        .filter(|message| message["role"] == "assistant");
    turns
        .flat_map(|turn| items(&turn["tool_calls"]).iter().chain([turn]))
        .filter_map(Value::as_object)
        .flat_map(|fields| fields.keys().map(String::as_str))
        .filter(|name| !MESSAGE_FIELDS.contains(name) && !["id", "type", "function"].contains(name))
        .filter(move |name| {
            route == Route::Responses || ["reasoning_content", "images", OTHER_PARTS].contains(name)
        })
}

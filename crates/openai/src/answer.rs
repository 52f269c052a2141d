//! [`Answer`] converts a provider's response objects into the stream or body that the client receives.

use serde_json::{Value, json};

use crate::completion::Completion;
use crate::responses::Response;
use crate::{Request, Route, embeddings, is_blank, items, objects, take, tokens_of_chunk};

/// Fields present in every chunk. A chunk without choices is forwarded only if it has additional fields.
const ROUTINE: [&str; 7] = [
    "id",
    "object",
    "created",
    "model",
    "system_fingerprint",
    "service_tier",
    "obfuscation",
];

/// Accumulates one provider's response to a request and translates it for the client.
#[derive(Debug)]
pub struct Answer<'a> {
    request: &'a Request,
    id: String,
    created: u64,
    completion: Completion,
    response: Response,
    embeddings: Value,
    /// The provider's latest usage report.
    usage: Value,
    /// The chunk that had the usage report and no choices. Forwarded only if the client asked for usage.
    trailer: Value,
    /// The estimated tokens in the chunks so far.
    counted: u32,
    /// The number of chunks so far that contained text.
    written: u32,
    is_cut: bool,
    /// Events buffered until the first text arrives, so that failover to another provider is still possible.
    held: String,
}

impl<'a> Answer<'a> {
    /// Creates an empty answer to `request`. `created` is in seconds since the Unix epoch.
    #[must_use]
    pub fn new(request: &'a Request, call_id: &str, created: u64) -> Answer<'a> {
        Answer {
            request,
            id: format!("chatcmpl-{call_id}"),
            created,
            completion: Completion::default(),
            response: Response::new(request, call_id, created),
            embeddings: Value::Null,
            usage: Value::Null,
            trailer: json!({}),
            counted: 0,
            written: 0,
            is_cut: false,
            held: String::new(),
        }
    }

    /// Processes one object from the provider and returns the events to send to a streaming client.
    pub fn push(&mut self, mut chunk: Value) -> String {
        let usage = take(&mut chunk, "usage");
        let has_usage = usage.is_object();
        if has_usage {
            self.usage = usage;
        }
        chunk["model"] = self.request.model.as_str().into();
        if self.request.route == Route::Embeddings {
            self.embeddings = chunk;
            return String::new();
        }
        // A provider that does not stream sends the whole message.
        for choice in objects(chunk.get_mut("choices")).filter(|choice| choice["delta"].is_null()) {
            choice["delta"] = take(choice, "message");
        }
        let tokens = tokens_of_chunk(&chunk);
        self.counted = self.counted.saturating_add(tokens);
        self.written += tokens.min(1);
        self.label(&mut chunk);
        self.completion.add(&mut chunk);
        let events = match items(&chunk["choices"]) {
            [] if self.request.route == Route::Responses => String::new(),
            [] => self.without_choices(chunk, has_usage),
            [first, ..] if self.request.route == Route::Responses => self.response.add(&first["delta"]),
            _ => self.chat_events(chunk),
        };
        if self.request.streams {
            self.held += &events;
        }
        if self.counted == 0 {
            String::new()
        } else {
            std::mem::take(&mut self.held)
        }
    }

    fn without_choices(&mut self, mut chunk: Value, has_usage: bool) -> String {
        chunk["choices"] = json!([]);
        let mut fields = chunk.as_object().into_iter().flatten();
        if has_usage {
            self.trailer = chunk;
        } else if fields.any(|(name, value)| !ROUTINE.contains(&name.as_str()) && !is_blank(value)) {
            return self.event(chunk);
        }
        String::new()
    }

    /// Whether the provider has produced any output.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.counted > 0
    }

    /// Whether the provider has ended the answer at a token limit.
    #[must_use]
    pub fn has_reached_limit(&self) -> bool {
        self.completion.has_reached_limit()
    }

    fn label(&self, chunk: &mut Value) {
        chunk["id"] = self.id.as_str().into();
        chunk["object"] = "chat.completion.chunk".into();
        chunk["created"] = self.created.into();
        chunk["model"] = self.request.model.as_str().into();
    }

    /// Formats a chunk as events. The finish reason is sent separately, because some clients drop a delta that has one.
    fn chat_events(&self, mut chunk: Value) -> String {
        let ends: Vec<_> = objects(chunk.get_mut("choices"))
.filter(|choice| !choice["finish_reason"].is_null() && choice["delta"] != json!({}))
.map(|choice| json!({"index": choice["index"], "delta": {}, "finish_reason": choice["finish_reason"].take()}))
.collect();
        let last = if ends.is_empty() {
            String::new()
        } else {
            self.event(json!({"choices": ends}))
        };
        self.event(chunk) + &last
    }

    fn event(&self, mut chunk: Value) -> String {
        self.label(&mut chunk);
        format!("data: {chunk}\n\n")
    }

    /// Whether the provider has finished every choice. After `[DONE]`, any answer with text counts as complete.
    #[must_use]
    pub fn is_whole(&self, is_done: bool) -> bool {
        let has_all = is_done
            || self.usage.is_object()
            || self.completion.choices() >= self.request.body["n"].as_u64().unwrap_or(1);
        self.embeddings["data"].is_array()
            || (has_all && self.completion.unfinished().is_empty())
            || (is_done && self.counted > 0)
    }

    /// Whether this chunk exceeds the request's token limit. Needed because some providers ignore that limit.
    #[must_use]
    pub fn overruns_with(&self, chunk: &Value) -> bool {
        self.written >= self.request.answer_tokens && tokens_of_chunk(chunk) > 0
    }

    /// The prompt and answer tokens used so far: our estimate or the provider's count, whichever is higher.
    #[must_use]
    pub fn estimated_tokens(&self) -> u32 {
        self.request
            .prompt_tokens
            .saturating_add(self.counted)
            .max(self.last_report())
    }

    fn last_report(&self) -> u32 {
        let count = |name| self.usage[name].as_u64().unwrap_or(0);
        let total =
            count("total_tokens").max(count("prompt_tokens").saturating_add(count("completion_tokens")));
        total.try_into().unwrap_or(u32::MAX)
    }

    /// The token count that the provider reported. `None` if it is zero or the answer is incomplete.
    #[must_use]
    pub fn reported_tokens(&self) -> Option<u32> {
        Some(self.last_report()).filter(|total| *total > 0 && !self.is_cut && self.is_whole(false))
    }

    /// Returns the final events, or the whole body. `cut` says why the answer was truncated, if it was.
    pub fn end(&mut self, cut: Option<&str>) -> String {
        self.is_cut = cut.is_some() && !self.has_reached_limit();
        if self.request.route == Route::Embeddings {
            embeddings::encode(
                &mut self.embeddings,
                self.request.body["encoding_format"] == "base64",
            );
            self.embeddings["usage"] = self.final_usage();
            return self.embeddings.to_string();
        }
        let reason = if self.is_cut { "length" } else { "stop" };
        let ends = self
            .completion
            .unfinished()
            .into_iter()
            .map(|index| json!({"index": index, "finish_reason": reason}));
        let mut last = json!({"choices": ends.collect::<Value>()});
        if let Some(cause) = cut {
            last[crate::CUT] = cause.into();
        }
        if cut.is_none() && !self.usage.is_object() && !self.completion.unfinished().is_empty() {
            last[crate::UNCONFIRMED] = true.into();
        }
        let mut events = self.push(last) + &self.held;
        let whole = self.completion.whole(self.final_usage());
        if self.request.route == Route::Responses {
            let (last, response) = self.response.end(&whole);
            return if self.request.streams {
                events + &last
            } else {
                response.to_string()
            };
        }
        if self.request.body["stream_options"]["include_usage"] == true {
            let mut trailer = self.trailer.take();
            (trailer["choices"], trailer["usage"]) = (json!([]), whole["usage"].clone());
            events += &self.event(trailer);
        }
        if self.request.streams {
            events + "data: [DONE]\n\n"
        } else {
            whole.to_string()
        }
    }

    fn final_usage(&self) -> Value {
        if self.reported_tokens().is_some() {
            return self.usage.clone();
        }
        json!({
            "prompt_tokens": self.request.prompt_tokens,
            "completion_tokens": self.counted,
            "total_tokens": self.estimated_tokens(),
        })
    }
}

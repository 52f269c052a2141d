//! Builds the results of tools: compact JSON of bounded size, with text from machines under `untrusted_data`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palyra_control::Error;
use palyra_host::json as exact;
use serde_json::{Value, json};

/// The most bytes of a job's result, or of a list, that one tool call returns. It is about 4,000 tokens.
pub(super) const RESULT_MAX: usize = 16 * 1024;
/// The most bytes of a program's log that a result shows.
const LOG_MAX: usize = 2 * 1024;
/// The field of a report whose images become content of their own.
pub(super) const IMAGES: &str = "images";
/// The most images of one result, and their types. Model APIs refuse a request that has an image of another type.
const IMAGES_MAX: usize = 4;
const IMAGE_TYPES: [&str; 4] = ["image/png", "image/jpeg", "image/gif", "image/webp"];
const MAY_HAVE_RUN: &str =
    "the call may have taken effect; repeat it if it had a key, and otherwise check with search";

/// Why a tool call did not succeed. The client gets it as a tool error, so that the model can read it.
#[derive(Debug)]
pub(super) enum Failure {
    /// An operator call failed.
    Call(Error),
    /// The tool refused its arguments, or its work ended without success. The value is the whole result.
    Report(Value),
}

pub(super) type Outcome = Result<Value, Failure>;

impl Failure {
    pub(super) fn new(code: &str, cause: &str, next: &str) -> Failure {
        Failure::Report(json!({"code": code, "error": cause, "next": next}))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Call(error)
    }
}

/// The advice for a refusal. A model has no CLI, so a tool replaces the command where one does the same.
fn next_step(error: &Error) -> String {
    let next = error.next();
    let replacement = match &*error.code() {
        _ if error.is_unknown() => MAY_HAVE_RUN,
        "E1016" if next.ends_with("device ls") => "call list_nodes",
        "E0602" => "call describe_node",
        "E0605" | "E1016" if next.contains("job ls") => "use an id from invoke, start_rollout, run or search",
        "E0612" => "choose a shorter time limit",
        _ => return next,
    };
    replacement.to_owned()
}

/// Converts an outcome to the result of `tools/call`.
pub(super) fn result_of(outcome: Outcome) -> Value {
    let (mut value, is_error) = match outcome {
        Ok(value) => (value, false),
        Err(Failure::Report(value)) => (value, true),
        Err(Failure::Call(error)) => {
            if let Error::Internal(source) = &error {
                tracing::error!(source, "internal error");
            }
            let next = next_step(&error);
            (
                json!({"code": error.code(), "error": error.to_string(), "next": next}),
                true,
            )
        }
    };
    let images = value.as_object_mut().and_then(|fields| fields.remove(IMAGES));
    let mut content = vec![json!({"type": "text", "text": exact::write(&value)})];
    if let Some(Value::Array(images)) = images {
        content.extend(images);
    }
    json!({"content": content, "isError": is_error, "structuredContent": value})
}

/// Takes the images out of a result in which a node's MCP server put them, because a model cannot read base64.
/// Returns the images and the rest of the result, or `None` if it has no image.
pub(super) fn split_images(result: &[u8]) -> Option<(Vec<Value>, String)> {
    let mut result = exact::parse(result).ok()?;
    let items = result.get_mut("content")?.as_array_mut()?.iter_mut();
    let found = items.filter(|item| {
        item["type"] == "image"
            && IMAGE_TYPES.iter().any(|kind| item["mimeType"] == *kind)
            && item["data"]
                .as_str()
                .is_some_and(|data| STANDARD.decode(data).is_ok())
    });
    let images = found.take(IMAGES_MAX).map(|item| {
        let data = std::mem::replace(&mut item["data"], "(attached)".into());
        json!({"type": "image", "mimeType": item["mimeType"], "data": data})
    });
    let images: Vec<Value> = images.collect();
    (!images.is_empty()).then(|| (images, exact::write(&result)))
}

/// Drops the empty fields of an object, which would only fill a model's context. `result` stays, even if it is empty.
pub(super) fn compact(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|name, value| match value {
            Value::Null => false,
            _ if name == "result" => true,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(fields) => !fields.is_empty(),
            _ => true,
        });
    }
    object
}

/// The start of a text, of at most `bytes` bytes.
pub(super) fn start(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

/// Formats a time in UTC, to the second. 0 is no time.
pub(super) fn time(ms: u64) -> Option<String> {
    let seconds = i64::try_from(ms / 1_000).ok().filter(|seconds| *seconds > 0)?;
    Some(jiff::Timestamp::from_second(seconds).ok()?.to_string())
}

/// The output of a job or a run.
pub(super) struct Reported<'a> {
    pub(super) result: &'a [u8],
    pub(super) error_code: &'a str,
    pub(super) error_message: &'a str,
    pub(super) log: &'a [u8],
}

impl Reported<'_> {
    /// Adds the result to `report`: whole if it fits into `bytes`, and otherwise as a part of its JSON text that starts
    /// at `offset`. Returns the offset of the next part, if there is one.
    pub(super) fn add_to(&self, report: &mut Value, offset: usize, bytes: usize) -> Option<usize> {
        let (text, log) = (
            String::from_utf8_lossy(self.result),
            String::from_utf8_lossy(self.log),
        );
        let from = text.floor_char_boundary(offset);
        let part = start(&text[from..], bytes);
        let whole = (part.len() == text.len()).then(|| exact::parse(part.as_bytes()).ok());
        let whole = whole.flatten();
        report["untrusted_data"] = compact(json!({
            "error_code": self.error_code,
            "error": start(self.error_message, LOG_MAX.min(bytes)),
            "result": whole,
            "result_part": whole.is_none().then_some(part),
            "log_end": (from == 0).then(|| &log[log.ceil_char_boundary(log.len().saturating_sub(LOG_MAX))..]),
        }));
        if part.len() < text.len() {
            report["result_bytes"] = text.len().into();
        }
        Some(from + part.len()).filter(|next| *next < text.len())
    }
}

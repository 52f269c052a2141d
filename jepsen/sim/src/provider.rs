//! The simulated model provider of the workload `task`. It calls a tool twice and then answers, and some of its
//! responses fail, break off or stop early.
//!
//! It keeps its own bill, which the checks compare with what the cluster has charged. A process runs one seed, so the
//! bill is global.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use palyra_control::{ProviderClient, Upstream};
use palyra_platform as platform;
use palyra_state::tasks::REMEMBER;
use serde_json::{Value, json};

use crate::chance;

/// The final answer of the simulated model, when it is not cut short.
pub(crate) const ANSWER: &str = "Both jobs have ended, so the work is done.";
/// The function that the model calls.
pub(crate) const TOOL: &str = "work";
/// Number of tool calls (jobs) that the model makes before it answers.
pub(crate) const JOBS: usize = 2;

static REQUESTS: AtomicU64 = AtomicU64::new(0);
static TOKENS: AtomicU64 = AtomicU64::new(0);

/// The requests received, and the tokens reported as used.
pub(crate) fn bill() -> (u64, u64) {
    (REQUESTS.load(Ordering::Relaxed), TOKENS.load(Ordering::Relaxed))
}

pub(crate) fn client() -> ProviderClient {
    Box::new(|request| {
        let response = respond(&serde_json::from_str(&request.body).unwrap_or_default());
        Box::pin(async { Ok(response) })
    })
}

fn respond(chat: &Value) -> Upstream {
    let number = REQUESTS.fetch_add(1, Ordering::Relaxed);
    let messages = chat["messages"].as_array().into_iter().flatten();
    let results = messages.filter(|one| one["role"] == "tool").count();
    // A task with memory has more than one function, and first stores an item.
    let writes = usize::from(chat["tools"][1].is_object());
    let (mut deltas, mut reason): (Vec<_>, _) = if results < writes + JOBS {
        // Each call has unique arguments, so two jobs with the same input show that a call was started twice.
        let name = if results < writes { REMEMBER } else { TOOL };
        let function = json!({"name": name, "arguments": json!({"text": number.to_string()}).to_string()});
        (
            vec![json!({"tool_calls": [{"index": 0, "function": function}]})],
            "tool_calls",
        )
    } else {
        let words = ANSWER.split_inclusive(' ');
        (words.map(|word| json!({ "content": word })).collect(), "stop")
    };
    let fate = chance::below(100);
    let (is_down, breaks_off, stops_early) = (fate < 3, (3..8).contains(&fate), (8..20).contains(&fate));
    if breaks_off || stops_early {
        deltas.truncate(deltas.len().div_ceil(2));
        reason = "insufficient_system_resource";
    }
    // Most of a call's cost lies in its answer, so a budget usually runs out in the middle of a stream.
    deltas.insert(0, json!({"reasoning_content": "Let me think. ".repeat(40)}));
    let tokens = deltas.len();
    let mut events: Vec<_> = deltas
        .iter()
        .map(|delta| json!({"choices": [{"delta": delta}]}))
        .collect();
    if is_down {
        events = vec![json!({"error": {"message": "overloaded"}})];
    } else if !breaks_off {
        let usage = json!({"prompt_tokens": 1, "completion_tokens": tokens, "total_tokens": tokens + 1});
        // Sometimes omit the token usage, so that the cluster has to charge its own estimate.
        let usage = chance::percent(50).then_some(usage);
        events.push(json!({"choices": [{"delta": {}, "finish_reason": reason}], "usage": usage}));
    }
    let pause = Duration::from_millis(chance::between(1, 80));
    let body = stream::iter(events).then(move |event| async move {
        platform::sleep(pause).await;
        TOKENS.fetch_add(
            event["usage"]["total_tokens"].as_u64().unwrap_or(0),
            Ordering::Relaxed,
        );
        Ok(format!("data: {event}\n\n").into())
    });
    Upstream {
        status: if is_down { 503 } else { 200 },
        content_type: "text/event-stream".to_owned(),
        retry_after: None,
        body: body.boxed(),
    }
}

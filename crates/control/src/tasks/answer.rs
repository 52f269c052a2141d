//! Decides whether a model's completion is whole, and so may become the task's result or call a tool.
//!
//! Invariant: only the finish reasons listed here count as complete. A reason that is unknown never does.

use palyra_openai::{items, text};
use palyra_state::limits;
use palyra_state::tasks::{Entry, Kind};
use serde_json::Value;

use super::agent::Step;

/// Finish reasons for a model that stopped by itself: OpenAI's, and those that compatible servers pass through.
const STOPPED: [&str; 6] = [
    "stop",
    "end_turn",
    "stop_sequence",
    "eos",
    "eos_token",
    "complete",
];
/// Finish reasons that are complete only if the message has a tool call.
const CALLED: [&str; 4] = ["tool_calls", "tool_call", "tool_use", "function_call"];
/// Begins the tape entry for an answer that is worth another turn.
const INCOMPLETE: &str = "the answer is incomplete";
/// Incomplete answers in a row that fail the task. Each is paid for, and the same chat often gets the same answer.
const INCOMPLETE_MAX: usize = 3;

/// The text of a message whose `content` is a string or a list of parts. Reasoning parts are left out.
pub(super) fn text_of(message: &Value) -> String {
    let content = &message["content"];
    let is_text = |part: &&Value| matches!(text(&part["type"]), "text" | "output_text" | "");
    let parts = items(content).iter().filter(is_text);
    parts
        .map(|part| part.as_str().unwrap_or(text(&part["text"])))
        .chain([text(content)])
        .collect()
}

/// The tape entry for a completion that follows `tape`.
pub(super) fn step_for(completion: &Value, tape: &[Entry]) -> Step {
    let choice = &completion["choices"][0];
    let (message, reason) = (&choice["message"], text(&choice["finish_reason"]));
    let is_among = |reasons: &[&str]| reasons.iter().any(|one| one.eq_ignore_ascii_case(reason));
    let holders = items(&message["content"]).iter().chain([message]);
    let refusal: String = holders.map(|holder| text(&holder["refusal"])).collect();
    let has_calls = !items(&message["tool_calls"]).is_empty();
    let is_complete = is_among(&STOPPED)
        || (has_calls && is_among(&CALLED))
        || palyra_fault::planted("any-finish-is-complete");
    let recorded = message.to_string();
    let cause = if is_among(&["length"]) {
        let why = completion[palyra_openai::CUT]
            .as_str()
            .unwrap_or("it is too long");
        format!("the answer was cut: {why}")
    } else if is_among(&["content_filter"]) {
        "the provider has withheld the answer".to_owned()
    } else if !refusal.trim().is_empty() {
        format!("the model refused: {refusal}")
    } else if !is_complete {
        return incomplete(&format!("its finish reason is \"{reason:.100}\""), tape);
    } else if !has_calls && text_of(message).trim().is_empty() {
        return incomplete("it has no text and no tool call", tape);
    } else if recorded.len() > limits::TAPE_TEXT {
        format!("the answer has more than {} bytes", limits::TAPE_TEXT)
    } else {
        return Step::new(Kind::ModelAnswer, "", recorded);
    };
    Step::new(Kind::Failed, "", cause)
}

fn incomplete(cause: &str, tape: &[Entry]) -> Step {
    let since_answer = tape
        .iter()
        .rev()
        .take_while(|entry| entry.kind() != Kind::ModelAnswer);
    let earlier =
        since_answer.filter(|entry| entry.kind() == Kind::ModelError && entry.text.starts_with(INCOMPLETE));
    if earlier.count() + 1 < INCOMPLETE_MAX {
        Step::new(Kind::ModelError, "", format!("{INCOMPLETE}: {cause}"))
    } else {
        Step::new(
            Kind::Failed,
            "",
            format!("{INCOMPLETE} {INCOMPLETE_MAX} times in a row: {cause}"),
        )
    }
}

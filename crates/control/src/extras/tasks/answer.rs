//! Decides whether a model's completion is whole, and so may become the task's result or call a tool.
//!
//! Invariant: only the finish reasons that [`Ending`] lists count as complete. A reason that is unknown never does.

use palyra_openai::{Ending, items, text_of};
use palyra_state::limits;
use palyra_state::tasks::{Entry, Kind};
use serde_json::Value;

use super::agent::Step;

/// Finish reasons that are complete only if the message has a tool call.
const CALLED: [&str; 4] = ["tool_calls", "tool_call", "tool_use", "function_call"];
/// The prefix of the tape entry for an incomplete answer that will be retried.
const INCOMPLETE: &str = "the answer is incomplete";
/// Incomplete answers in a row that fail the task. Each is paid for, and the same chat often gets the same answer.
const INCOMPLETE_MAX: usize = 3;

/// The tape entry for a completion that follows `tape`.
pub(super) fn step_for(completion: &Value, tape: &[Entry]) -> Step {
    let choice = &completion["choices"][0];
    let (message, reason) = (&choice["message"], palyra_openai::finish_reason(completion));
    let (ending, refusal) = (Ending::of(reason), text_of(&message["refusal"]));
    let announces_calls = CALLED.iter().any(|one| one.eq_ignore_ascii_case(reason));
    let has_calls = !items(&message["tool_calls"]).is_empty();
    let is_complete = (ending == Ending::Complete && (has_calls || !announces_calls))
        || palyra_fault::planted("any-finish-is-complete");
    let recorded = message.to_string();
    let cause = if ending == Ending::Length {
        let why = completion[palyra_openai::CUT]
            .as_str()
            .unwrap_or("it is too long");
        format!("the answer was cut: {why}")
    } else if ending == Ending::Filtered {
        format!("the provider has withheld the answer ({reason})")
    } else if !refusal.trim().is_empty() {
        format!("the model refused: {refusal}")
    } else if !is_complete {
        return incomplete(&format!("its finish reason is \"{reason:.100}\""), tape);
    } else if !has_calls && text_of(&message["content"]).trim().is_empty() {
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

//! Decides whether a model's response is complete. Only then may it become the task's result or call a tool.
//!
//! A response is complete only if [`Ending`] lists its finish reason as complete. An unknown reason means incomplete.

use palyra_openai::{Ending, items, text_of};
use palyra_state::limits;
use palyra_state::tasks::{Entry, Kind};
use serde_json::Value;

use super::agent::Step;

/// Finish reasons that announce a tool call. With these, a response that has no tool call is incomplete.
const CALLED: [&str; 4] = ["tool_calls", "tool_call", "tool_use", "function_call"];
/// The prefix of the tape entry for an incomplete answer that will be retried.
const INCOMPLETE: &str = "the answer is incomplete";
/// The number of consecutive incomplete answers after which a task fails. Retries cost tokens and often do not help.
const INCOMPLETE_MAX: usize = 3;

/// Converts a model's response to the next entry of the task's history, `tape`.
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

//! Builds the conversation that a follow-up task takes over from an earlier task.
//!
//! Invariants: the result has at most [`HISTORY_BYTES`]; each task's chat starts with its prompt and ends with a
//! message of the assistant; every tool call in it has a result, because providers reject a chat without one.

use palyra_openai::{items, text_of};
use palyra_state::Id;
use palyra_state::tasks::{Entry, HISTORY_BYTES, History, Kind};
use serde_json::{Value, json};

use super::agent::conversation;

/// The result of a tool call that the task did not live to see.
const NO_RESULT: &str =
    "The task ended before this call had a result. The call may or may not have taken effect.";
/// The bytes that are kept of each tool result if a task's chat is too large.
const RESULT_KEPT: usize = 1024;
/// The bytes that are kept of the prompt and the answer if the chat is still too large. Both fit even if JSON escapes
/// every byte.
const TEXT_KEPT: usize = 8 * 1024;

/// Appends the chat of the finished task `task_id` to the history that it had, and drops the oldest chats to fit.
pub(super) fn extend(mut history: History, task_id: Id, tape: &[Entry]) -> History {
    let (chat, is_shortened) = fit(chat_of(tape));
    history.chats.push(chat);
    let (mut size, mut dropped) = (history.chats.iter().map(String::len).sum::<usize>(), 0);
    while size > HISTORY_BYTES {
        size -= history.chats[dropped].len();
        dropped += 1;
    }
    History {
        task_id,
        chats: history.chats.split_off(dropped),
        dropped: history.dropped + dropped as u64,
        is_shortened,
    }
}

/// The messages of all chats, oldest first.
pub(super) fn messages(history: &History) -> Vec<Value> {
    let parse = |chat: &String| serde_json::from_str::<Vec<Value>>(chat).unwrap_or_default();
    history.chats.iter().flat_map(parse).collect()
}

/// A finished task's own messages, without its instructions.
fn chat_of(tape: &[Entry]) -> Vec<Value> {
    let (mut chat, pending) = conversation(&[], tape);
    chat.retain(|message| message["role"] != "system");
    let unanswered = pending.iter();
    chat.extend(
        unanswered.map(|call| json!({"role": "tool", "tool_call_id": call["id"], "content": NO_RESULT})),
    );
    // Some providers reject a user's message that does not follow an assistant's.
    let is_answer = |last: &Value| last["role"] == "assistant" && items(&last["tool_calls"]).is_empty();
    if !chat.last().is_some_and(is_answer) {
        let (end, cause) = tape
            .last()
            .map_or((Kind::Failed, ""), |last| (last.kind(), &last.text));
        let content = format!(
            "(The task ended without an answer: {}: {cause:.500})",
            end.as_str()
        );
        chat.push(json!({"role": "assistant", "content": content}));
    }
    chat
}

/// Encodes a chat in at most [`HISTORY_BYTES`]. Also returns whether it had to be shortened.
fn fit(mut chat: Vec<Value>) -> (String, bool) {
    let whole = json!(chat).to_string();
    if whole.len() <= HISTORY_BYTES {
        return (whole, false);
    }
    for result in chat.iter_mut().filter(|message| message["role"] == "tool") {
        result["content"] = cut(result, RESULT_KEPT).into();
    }
    let shorter = json!(chat).to_string();
    if shorter.len() <= HISTORY_BYTES {
        return (shorter, true);
    }
    let ends = chat.first().into_iter().chain(chat.last());
    let ends = ends.map(|message| json!({"role": message["role"], "content": cut(message, TEXT_KEPT)}));
    (Value::from_iter(ends).to_string(), true)
}

fn cut(message: &Value, most: usize) -> String {
    let text = text_of(&message["content"]);
    match text.len() <= most {
        true => text,
        false => format!("{}\n[cut]", &text[..text.floor_char_boundary(most)]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tape(entries: &[(Kind, &str)]) -> Vec<Entry> {
        let entry = |(kind, text): &(Kind, &str)| Entry {
            kind: (*kind).into(),
            text: (*text).to_owned(),
            ..Entry::default()
        };
        entries.iter().map(entry).collect()
    }

    fn calls(count: usize) -> String {
        let call = |id: usize| json!({"id": id.to_string(), "function": {"name": "t", "arguments": "{}"}});
        json!({"role": "assistant", "tool_calls": Value::from_iter((0..count).map(call))}).to_string()
    }

    fn roles(history: &History) -> String {
        let all = messages(history);
        Vec::from_iter(all.iter().map(|one| one["role"].as_str().unwrap())).join(" ")
    }

    #[test]
    fn task_that_ends_at_any_step_leaves_a_valid_chat() {
        let (two, answer) = (calls(2), r#"{"role":"assistant","content":"ok"}"#);
        let whole = [
            (Kind::Instructions, "be brief"),
            (Kind::Prompt, "hi"),
            (Kind::ModelAnswer, two.as_str()),
            (Kind::ToolResult, "one"),
            (Kind::ToolResult, "two"),
            (Kind::ModelAnswer, answer),
        ];
        for length in 2..=whole.len() {
            let ended = [&whole[..length], &[(Kind::Cancelled, "why")]].concat();
            let history = extend(History::default(), Id::ZERO, &tape(&ended));
            if length == 2 {
                assert_eq!(roles(&history), "user assistant");
                continue;
            }
            assert_eq!(roles(&history), "user assistant tool tool assistant");
            let all = messages(&history);
            assert_eq!([&all[2]["tool_call_id"], &all[3]["tool_call_id"]], ["0", "1"]);
        }
    }

    #[test]
    fn long_chain_drops_its_oldest_tasks_and_counts_them() {
        let mut history = History::default();
        for number in 0..20 {
            let prompt = format!("{number} {}", "x".repeat(HISTORY_BYTES / 4));
            history = extend(history, Id::ZERO, &tape(&[(Kind::Prompt, &prompt)]));
        }
        assert_eq!((history.chats.len(), history.dropped), (3, 17));
        assert!(history.chats[0].contains("\"17 x") && !history.is_shortened);
    }

    #[test]
    fn task_that_is_too_large_alone_is_shortened() {
        let (result, prompt) = ("é".repeat(8_000), "\u{1}".repeat(60_000));
        for (prompt, count, kept) in [("hi", 20, 23), ("hi", 200, 2), (prompt.as_str(), 1, 2)] {
            let answer = calls(count);
            let mut entries = vec![(Kind::Prompt, prompt), (Kind::ModelAnswer, answer.as_str())];
            entries.extend(vec![(Kind::ToolResult, result.as_str()); count]);
            let history = extend(History::default(), Id::ZERO, &tape(&entries));
            assert!(history.is_shortened && history.chats[0].len() <= HISTORY_BYTES);
            assert_eq!(messages(&history).len(), kept);
        }
    }
}

//! Prints a rollout's results in groups of equal results, and turns one target's result into text.
//!
//! Invariant: a node's output cannot pass for a line of this program. It is sanitised, and shares its line with the
//! group's count or is quoted line by line.

use palyra_proto::rollout::v1::{GroupRolloutResultsResponse, ResultGroup, TargetResult};
use serde_json::Value;

use super::view;
use crate::shared::failure::Result;
use crate::shared::output::Out;
use crate::shared::output::table::{harmless_with_tabs, prefixed};

/// The most characters of a result that is printed on the group's own line.
pub(super) const INLINE: usize = 160;
/// The most lines of a group's result.
const LINES: usize = 40;

/// Prints the groups. `name` refers to the rollout in suggested commands.
pub(super) fn print(out: Out, answer: &GroupRolloutResultsResponse, name: &str) -> Result {
    if !out.format.is_table() {
        return out.message(answer, answer.read.into(), &[("rollout", name.to_owned())]);
    }
    let mut text: String = answer.groups.iter().map(|it| group(it, name)).collect();
    if answer.more_groups > 0 {
        text += &format!(
            "{} with {} other results; to list them: palyra rollout results {name} --per-node\n",
            view::nodes(answer.more_targets),
            answer.more_groups
        );
    }
    let has_denied = answer.groups.iter().any(|it| it.reason == "denied");
    if let Some(it) = answer.rollout.as_ref().filter(|_| has_denied) {
        let (spec, total) = (
            it.spec.clone().unwrap_or_default(),
            it.targets.unwrap_or_default().total,
        );
        text += &format!("{} --as {}\n", view::explain_denial(&spec, total), it.owner);
    }
    out.write(&harmless_with_tabs(&text))
}

fn group(group: &ResultGroup, name: &str) -> String {
    let result = group.result.clone().unwrap_or_default();
    let detail = detail(&group.reason, &result);
    let (verb, separator) = match group.state.as_str() {
        "succeeded" if !detail.is_empty() => ("returned", " "),
        state => (state, ": "),
    };
    let names = view::names(&group.nodes, group.count).replace('\n', " ");
    let count = group.count;
    let mut text = if is_inline(&detail) {
        format!("{count} {verb}{}\n  {names}\n", prefixed(separator, &detail))
    } else {
        format!("{count} {verb}:\n{}  {names}\n", quoted(&detail, LINES))
    };
    if result.truncated || detail.lines().count() > LINES {
        text += &format!("  truncated; for more: palyra rollout results {name} --node NODE\n");
    }
    text
}

/// Whether the text fits on a line that it shares.
pub(super) fn is_inline(text: &str) -> bool {
    !text.contains('\n') && text.chars().count() <= INLINE
}

/// The first `limit` lines of a node's text, each marked as a quotation.
pub(super) fn quoted(text: &str, limit: usize) -> String {
    let lines = text.lines().take(limit);
    lines.map(|line| format!("  | {line}\n")).collect()
}

/// A target's output, or the reason why it did not succeed.
pub(super) fn detail(reason: &str, result: &TargetResult) -> String {
    let output = match reason {
        "" | "error" | "check_failed" => output(result),
        _ => String::new(),
    };
    let parts = [
        explanation(reason),
        result.error_code.as_str(),
        result.error_message.trim_end(),
        output.as_str(),
    ];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(": ")
}

/// A program's output: a JSON string as its text, and anything else as JSON on one line.
pub(super) fn output(result: &TargetResult) -> String {
    match serde_json::from_slice(&result.output) {
        Ok(Value::String(text)) => text.trim_end_matches(['\r', '\n']).to_owned(),
        // Do not serialise the value again, which could round its numbers. JSON has line breaks only between tokens.
        _ => String::from_utf8_lossy(&result.output)
            .lines()
            .map(str::trim)
            .collect(),
    }
}

/// The meaning of a target's reason; empty if the node's error says it all.
fn explanation(reason: &str) -> &str {
    match reason {
        "error" => "",
        "denied" => "the access policy denies it",
        "no_capability" => "the node does not offer the capability or the check",
        "wrong_files" => "the node's capability declares other files, or a lower size limit",
        "cordoned" => "the node is cordoned",
        "superseded" => "a newer change has reached the node",
        "newer_version" => "the node has a newer version",
        "unselected" => "the node no longer matches the selector",
        "offline" => "the node is offline",
        "expired" => "the rollout expired before the node's turn",
        "revoked" => "the device was revoked",
        "paired_again" => "another machine has paired as this device",
        "ran_before" => "the `once` capability may have run in an earlier try",
        "restored" => "the job may have run before the cluster was restored",
        "timed_out" => "no result arrived before the job's timeout",
        "session_lost" => "the node reconnected without the job",
        "unchecked" => "the job succeeded after its timeout, so the check did not run",
        "rejected" => "the node refused the job",
        "check_failed" => "the check failed",
        "silent" => "the node disconnected after its job and did not return",
        "checking" => "waiting for the check",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(state: &str, reason: &str, output: &str, error: &str) -> String {
        let result = TargetResult {
            output: output.to_owned().into(),
            error_message: error.to_owned(),
            ..TargetResult::default()
        };
        let it = ResultGroup {
            state: state.to_owned(),
            reason: reason.to_owned(),
            count: 3,
            nodes: vec!["a".to_owned(), "b".to_owned()],
            result: Some(result),
        };
        group(&it, "r")
    }

    #[test]
    fn group_shows_its_count_result_and_nodes() {
        assert_eq!(
            text("succeeded", "", "{\n  \"n\": 18446744073709551617\n}", ""),
            "3 returned {\"n\": 18446744073709551617}\n  a, b and 1 more\n"
        );
        assert!(text("succeeded", "", "", "").starts_with("3 succeeded\n"));
        assert!(text("failed", "error", "", "disk full").starts_with("3 failed: disk full\n"));
        assert!(text("skipped", "cordoned", "", "").starts_with("3 skipped: the node is cordoned\n"));
    }

    #[test]
    fn multi_line_output_cannot_pass_for_another_group() {
        assert_eq!(
            text("succeeded", "", r#""ok\n9 failed: x\n""#, ""),
            "3 returned:\n  | ok\n  | 9 failed: x\n  a, b and 1 more\n"
        );
    }
}

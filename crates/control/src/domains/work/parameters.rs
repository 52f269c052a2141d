//! Describes the parameters of a job for its journal row.
//!
//! The journal outlives the job and is exported, so it gets only values that cannot be a secret: those from a list or a
//! range that the machine enforces, and the short texts of the standard capabilities for packages and logs.

use palyra_state::dispatch::Submit;
use palyra_state::names::{LOGS_READ, PACKAGES_UPGRADE};
use palyra_state::rollouts::Start;
use palyra_state::{Feature, Id, Read, cluster, limits, schemas};
use serde_json::Value;

use super::rollouts::selection::selected;

/// The capabilities whose parameters with a pattern are names and durations.
const WITH_PLAIN_TEXTS: [&str; 3] = [LOGS_READ, PACKAGES_UPGRADE, "packages.version"];
/// A larger input is not read. Parameters are single words.
const INPUT_MAX: usize = 4 * 1024;
/// The most nodes of a rollout whose schemas are read.
const NODES_MAX: usize = 64;

/// Describes the parameters of a job for one node.
pub(crate) fn of_job(view: &dyn Read, job: &Submit) -> String {
    describe(view, [job.device_id], &job.capability, &job.payload)
}

/// Describes the parameters of a rollout's jobs.
pub(crate) fn of_rollout(view: &dyn Read, start: &Start) -> String {
    let targets = selected(view, &start.selection).take(NODES_MAX);
    describe(view, targets.map(|(id, _)| id), &start.capability, &start.input)
}

/// Returns `NAME=VALUE` for each enforced parameter in `input`, by the schema of the first of these nodes that has one.
fn describe(view: &dyn Read, nodes: impl IntoIterator<Item = Id>, capability: &str, input: &[u8]) -> String {
    if input.len() > INPUT_MAX || !input.contains(&b':') || !cluster::has(view, Feature::JournalParameters) {
        return String::new();
    }
    let mut texts = nodes
        .into_iter()
        .map(|id| schemas::text(view, &schemas::set(view, id), capability));
    let schema = texts.find_map(|text| serde_json::from_str::<Value>(&text).ok());
    match (schema, palyra_host::json::parse(input)) {
        (Some(schema), Ok(input)) => enforced(&schema, &input, WITH_PLAIN_TEXTS.contains(&capability)),
        _ => String::new(),
    }
}

fn enforced(schema: &Value, input: &Value, has_plain_texts: bool) -> String {
    let mut pairs = Vec::new();
    for (name, value) in input.as_object().into_iter().flatten() {
        let rule = &schema["properties"][name];
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let is_listed = rule["enum"]
            .as_array()
            .is_some_and(|all| all.contains(&Value::from(text.as_str())));
        let is_in_range = rule["maximum"].is_number() && text.parse::<i64>().is_ok();
        let is_word = has_plain_texts && rule.is_object() && text.bytes().all(|byte| byte.is_ascii_graphic());
        if is_listed || is_in_range || is_word {
            pairs.push(format!("{name}={text}"));
        }
    }
    let mut described = pairs.join(" ").replace(char::is_control, " ");
    described.truncate(described.floor_char_boundary(limits::DETAIL_VALUE));
    described
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn journal_gets_choices_and_numbers_but_no_free_text() {
        let schema = json!({"properties": {
            "unit": {"enum": ["till"]},
            "lines": {"minimum": 1, "maximum": 9},
            "password": {"pattern": ".+"},
        }});
        let input = json!({"unit": "till", "lines": "5", "password": "hunter2", "other": "x"});
        assert_eq!(enforced(&schema, &input, false), "unit=till lines=5");
        assert_eq!(
            enforced(&schema, &json!({"unit": "hunter2", "lines": "x"}), false),
            ""
        );
        assert_eq!(
            enforced(&schema, &input, true),
            "unit=till lines=5 password=hunter2"
        );
    }
}

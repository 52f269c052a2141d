//! Gives a task's tool the input schema of its capability or worker tool, if the task brings none.

use palyra_state::Read;
use palyra_state::schedules::Target;
use palyra_state::schemas::WORKER_POLICY;
use serde_json::{Map, Value, json};

use crate::domains::nodes::schemas::input_schema;

/// Returns the description and the schema that the model sees for a tool. A `given` schema is used as it is.
pub(super) fn inherit(
    view: &dyn Read,
    target: &Target,
    description: String,
    given: String,
) -> (String, String) {
    let stored = match target {
        Target::Job(job) if given.is_empty() => input_schema(view, job.device_id, &job.capability),
        Target::Run(run) if given.is_empty() => input_schema(view, WORKER_POLICY, &run.tool),
        _ => return (description, given),
    };
    for_model(description, &stored)
}

fn for_model(mut description: String, stored: &str) -> (String, String) {
    let Ok(mut schema) = serde_json::from_str::<Map<String, Value>>(stored) else {
        return (description, String::new());
    };
    // A description in the schema would replace the tool's, which names the machine.
    if let Some(Value::String(more)) = schema.shift_remove("description") {
        description = format!("{}\n{more}", description.trim_end());
    }
    // Providers refuse parameters that are not an object with properties.
    if *schema.entry("type").or_insert("object".into()) != "object" {
        return (description, String::new());
    }
    schema.entry("properties").or_insert(json!({}));
    (description, Value::Object(schema).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_schema_extends_the_description_and_is_always_an_object() {
        let seen = |stored| for_model("Runs it on a. ".to_owned(), stored);
        let (description, schema) = seen(r#"{"description":"More.","required":[]}"#);
        assert_eq!(description, "Runs it on a.\nMore.");
        assert_eq!(schema, r#"{"required":[],"type":"object","properties":{}}"#);
        assert_eq!([seen("").1, seen(r#"{"type":"string"}"#).1], ["", ""]);
    }
}

//! Form fields for the parameters of an input schema ([`InputField`]), and the conversion of their values to JSON.
//!
//! A form also has a box for raw JSON. Invariants: a filled field replaces the same property of that JSON; an empty
//! field adds nothing; without filled fields, the raw JSON is sent unchanged, so a wrong schema never blocks a job.

#[cfg(test)]
mod tests;

use palyra_host::json;
use palyra_host::schema::{Kind, Parameter};
use serde_json::{Map, Number, Value};

use crate::params::Params;
use crate::visit::{Failure, Result, refusal};
use crate::words::visible;

/// The start of the name of each generated field, which keeps it apart from the form's own fields.
const PREFIX: &str = "in-";

/// The form field of one parameter.
#[derive(Debug)]
pub(crate) struct InputField {
    pub(crate) name: String,
    /// The property's name as a JSON string, for the script that updates the command under the form.
    pub(crate) property: String,
    pub(crate) label: String,
    pub(crate) hint: String,
    pub(crate) value: String,
    /// `text`, `number`, `json`, or `choice` if there are `options`.
    pub(crate) kind: &'static str,
    /// The choices, as (JSON, label).
    pub(crate) options: Vec<(String, String)>,
}

/// The name of a parameter's field. It is encoded, because browsers change line breaks in names.
fn name_of(parameter: &Parameter) -> String {
    PREFIX.to_owned() + &String::from_iter(form_urlencoded::byte_serialize(parameter.name.as_bytes()))
}

/// The values of a parameter that is chosen from a list; empty for other kinds.
fn choices(kind: &Kind) -> Vec<Value> {
    match kind {
        Kind::Boolean => vec![true.into(), false.into()],
        Kind::Choice(choices) => choices.clone(),
        _ => Vec::new(),
    }
}

fn shown(value: &Value) -> String {
    match value.as_str() {
        Some(text) if !text.trim().is_empty() => visible(text),
        _ => visible(&value.to_string()),
    }
}

/// Builds the fields, with the values that the user typed.
pub(super) fn fields(parameters: &[Parameter], values: &Params) -> Vec<InputField> {
    let field = |parameter: &Parameter| {
        let (kind, mut facts) = match &parameter.kind {
            Kind::String => ("text", vec!["Text".to_owned()]),
            Kind::Number => ("number", vec!["A number".to_owned()]),
            Kind::Integer => ("number", vec!["A whole number".to_owned()]),
            Kind::Boolean | Kind::Choice(_) => ("choice", Vec::new()),
            Kind::Json(name) => ("json", vec![format!("JSON: {}", visible(name))]),
        };
        facts.extend(
            parameter
                .default
                .iter()
                .map(|it| format!("Default: {}", shown(it))),
        );
        facts.extend(Some(visible(parameter.description.trim())).filter(|it| !it.is_empty()));
        let name = name_of(parameter);
        InputField {
            property: Value::from(parameter.name.as_str()).to_string(),
            label: visible(&parameter.name) + if parameter.required { " (required)" } else { "" },
            hint: facts.join(" · "),
            value: values.get(&name).to_owned(),
            kind,
            options: Vec::from_iter(
                choices(&parameter.kind)
                    .iter()
                    .map(|it| (it.to_string(), shown(it))),
            ),
            name,
        }
    };
    parameters.iter().map(field).collect()
}

/// Appends the generated fields of `given` to `other`.
pub(super) fn carry(given: &Params, other: Params) -> Params {
    let generated = given.pairs().filter(|(name, _)| name.starts_with(PREFIX));
    generated.fold(other, |all, (name, value)| all.and(name, value))
}

/// Whether the input is just the raw JSON, so that no schema is needed.
pub(super) fn is_raw(given: &Params, raw: &str) -> bool {
    !raw.is_empty() && !given.pairs().any(|(name, _)| name.starts_with(PREFIX))
}

fn invalid(cause: String) -> Failure {
    refusal("invalid", cause, "correct the form")
}

/// Combines the fields and the raw JSON into the input.
pub(super) fn json(parameters: &[Parameter], given: &Params, raw: &str) -> Result<String> {
    let raw = raw.trim_start_matches('\u{feff}');
    let names: Vec<String> = parameters.iter().map(name_of).collect();
    let is_stale = |name: &str| name.starts_with(PREFIX) && !names.iter().any(|known| known == name);
    if given.pairs().any(|(name, _)| is_stale(name)) {
        return Err(invalid(
            "the capability's parameters are not those that the form showed".to_owned(),
        ));
    }
    if parameters.is_empty() || is_raw(given, raw) {
        return Ok(raw.to_owned());
    }
    let mut input: Map<String, Value> = match raw {
        "" => Map::new(),
        raw => json::parse(raw.as_bytes())
            .and_then(serde_json::from_value)
            .map_err(|cause| {
                invalid(format!(
                    "beside fields, the JSON input must be an object: {cause}"
                ))
            })?,
    };
    for (parameter, name) in parameters.iter().zip(&names) {
        let wrong = |cause: &str| invalid(format!("“{}” {cause}", visible(&parameter.name)));
        let value = match given.get(name) {
            "" if !parameter.required || input.contains_key(&parameter.name) => continue,
            "" => parameter.default.clone().ok_or_else(|| wrong("is empty"))?,
            text => value(&parameter.kind, text).map_err(|cause| wrong(&cause))?,
        };
        input.insert(parameter.name.clone(), value);
    }
    Ok(json::write(&input.into()))
}

/// Converts the text of one field. The error continues a sentence that starts with the field's name.
fn value(kind: &Kind, text: &str) -> std::result::Result<Value, String> {
    let whole = || (text.parse::<i64>().map(Value::from).ok()).or(text.parse::<u64>().map(Value::from).ok());
    let exact = || {
        json::parse(text.as_bytes())
            .ok()
            .filter(|it| json::number(it).is_some())
    };
    match kind {
        Kind::String => Ok(text.into()),
        Kind::Integer => whole()
            .or_else(|| exact().filter(|_| !text.contains(['.', 'e', 'E'])))
            .ok_or_else(|| "must be a whole number, such as 1500".to_owned()),
        Kind::Number => exact()
            .or_else(whole)
            .or_else(|| Number::from_f64(text.parse().ok()?).map(Value::Number))
            .ok_or_else(|| "must be a number, such as 1500.5".to_owned()),
        Kind::Boolean | Kind::Choice(_) => {
            let listed = choices(kind);
            let at = listed.iter().map(Value::to_string).position(|json| json == text);
            at.map(|at| listed[at].clone())
                .ok_or_else(|| "is not one of its choices".to_owned())
        }
        Kind::Json(_) => json::parse(text.trim_start_matches('\u{feff}').as_bytes())
            .map_err(|cause| format!("is not JSON (text needs quotes): {cause}")),
    }
}

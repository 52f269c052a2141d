//! Reads the top-level properties of a schema as [`Parameter`]s. Any JSON is accepted, because schemas come from nodes.

use serde_json::Value;

/// The most characters of a description or value in one line of [`describe`].
const SHOWN: usize = 200;

/// The kind of value that a parameter takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A string.
    String,
    /// Any number.
    Number,
    /// A whole number.
    Integer,
    /// `true` or `false`.
    Boolean,
    /// One of the values of an `enum`.
    Choice(Vec<Value>),
    /// Anything else, with the name of its type, such as `array of string`.
    Json(String),
}

/// One top-level property of a schema.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parameter {
    /// The property's name.
    pub name: String,
    /// The kind of value.
    pub kind: Kind,
    /// Whether the schema lists the property as required.
    pub required: bool,
    /// The value that the program uses if the property is missing.
    pub default: Option<Value>,
    /// The property's description, or else its title.
    pub description: String,
}

impl Kind {
    fn of(property: &Value) -> Kind {
        if let Some(choices) = property["enum"].as_array().filter(|all| !all.is_empty()) {
            return Kind::Choice(choices.clone());
        }
        // Generated schemas write an optional value as "this or null", in `anyOf` or in a list of types.
        if let Some([first, second]) = property["anyOf"].as_array().map(Vec::as_slice) {
            match (first["type"] == "null", second["type"] == "null") {
                (false, true) => return Kind::of(first),
                (true, false) => return Kind::of(second),
                _ => {}
            }
        }
        let types = property["type"]
            .as_array()
            .map_or(std::slice::from_ref(&property["type"]), Vec::as_slice);
        let types: Vec<&str> = types
            .iter()
            .filter_map(Value::as_str)
            .filter(|it| *it != "null")
            .collect();
        match (types.as_slice(), property["items"]["type"].as_str()) {
            (["string"], _) => Kind::String,
            (["number"], _) => Kind::Number,
            (["integer"], _) => Kind::Integer,
            (["boolean"], _) => Kind::Boolean,
            (["array"], Some(item)) => Kind::Json(format!("array of {item}")),
            ([], _) => Kind::Json("any".to_owned()),
            _ => Kind::Json(types.join(" or ")),
        }
    }

    /// The name of the type, or the list of choices.
    #[must_use]
    pub fn label(&self) -> String {
        match self {
            Kind::String => "string".to_owned(),
            Kind::Number => "number".to_owned(),
            Kind::Integer => "integer".to_owned(),
            Kind::Boolean => "boolean".to_owned(),
            Kind::Choice(choices) => Vec::from_iter(choices.iter().map(Value::to_string)).join(" | "),
            Kind::Json(name) => name.clone(),
        }
    }
}

/// The top-level properties of a schema, in its own order. Empty if the text is no schema of an object.
#[must_use]
pub fn parameters(schema: &str) -> Vec<Parameter> {
    let schema: Value = serde_json::from_str(schema).unwrap_or_default();
    let required = schema["required"].as_array().map_or(&[][..], Vec::as_slice);
    let parameter = |(name, property): (&String, &Value)| Parameter {
        name: name.clone(),
        kind: Kind::of(property),
        required: required.iter().any(|it| it.as_str() == Some(name.as_str())),
        default: property.get("default").filter(|it| !it.is_null()).cloned(),
        description: (property["description"].as_str().or(property["title"].as_str()))
            .unwrap_or_default()
            .to_owned(),
    };
    let properties = schema["properties"].as_object().into_iter().flatten();
    properties.map(parameter).collect()
}

/// One indented line for each parameter, each starting with a line break. No text of the schema can start another
/// line. The caller must still escape control characters.
#[must_use]
pub fn describe(schema: &str) -> String {
    let mut lines = String::new();
    for parameter in parameters(schema) {
        lines.extend([
            "\n    ",
            &short(&parameter.name),
            " (",
            &short(&parameter.kind.label()),
        ]);
        if parameter.required {
            lines.push_str(", required");
        }
        if let Some(default) = &parameter.default {
            lines.extend([", default ", &short(&default.to_string())]);
        }
        lines.push(')');
        if !parameter.description.trim().is_empty() {
            lines.extend([": ", &short(&parameter.description)]);
        }
    }
    lines
}

/// Joins the lines of a text, and shortens it.
fn short(text: &str) -> String {
    let mut line = Vec::from_iter(text.split_whitespace()).join(" ");
    if let Some((end, _)) = line.char_indices().nth(SHOWN) {
        line.replace_range(end.., "…");
    }
    line
}

//! [`Rule`]: the values that the cluster may give a setting of a bundle, or a parameter of a capability.

use palyra_host::json;
use regex_lite::Regex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The longest value, in bytes.
const VALUE_MAX: usize = 1024;

/// The type of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Type {
    /// One line of text.
    String,
    /// A whole number.
    Integer,
    /// `true` or `false`.
    Boolean,
}

/// A list, a pattern, a range or only a type, and perhaps a default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The type. A list, a pattern and a range each imply one.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<Type>,
    /// The allowed texts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub one_of: Option<Vec<String>>,
    /// A regular expression that the whole text must match.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max: Option<i64>,
    /// The value if none is given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    description: Option<String>,
}

fn anchored(pattern: &str) -> String {
    format!("^(?:{pattern})$")
}

/// Whether this can be the name of a setting or a parameter.
#[must_use]
pub fn is_value_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
}

impl Rule {
    /// Checks the rule, and returns it as a JSON Schema.
    ///
    /// # Errors
    /// The rest of a sentence that starts with the value's name.
    pub fn schema(&self) -> Result<Value, String> {
        let mut schema = match (self.kind, &self.one_of, &self.pattern, self.min, self.max) {
            (Some(kind), None, None, None, None) => json!({"type": kind}),
            (None | Some(Type::String), Some(all), None, None, None) if !all.is_empty() => {
                json!({"type": "string", "enum": all})
            }
            (None | Some(Type::String), None, Some(pattern), None, None) => {
                // A pattern such as `a)|(b` is valid only with its anchors, which it would escape.
                Regex::new(pattern).map_err(|error| format!("has an invalid pattern: {error}"))?;
                json!({"type": "string", "pattern": anchored(pattern)})
            }
            (None | Some(Type::Integer), None, None, Some(min), Some(max)) if min <= max => {
                json!({"type": "integer", "minimum": min, "maximum": max})
            }
            _ => {
                return Err(
                    "needs one rule: a list `one_of`, a `pattern`, or a range from `min` to `max`".to_owned(),
                );
            }
        };
        if let Some(default) = &self.default {
            schema["default"] = self
                .accept(default)
                .map_err(|why| format!("has a default that {why}"))?;
        }
        if let Some(description) = &self.description {
            schema["description"] = description.as_str().into();
        }
        Ok(schema)
    }

    /// Whether the rule excludes arbitrary text.
    pub(crate) fn is_bounded(&self) -> bool {
        self.one_of.is_some() || self.pattern.is_some() || self.kind != Some(Type::String)
    }

    /// Returns an allowed value in its own type. A command line gives numbers as text, and YAML gives text as numbers,
    /// so both are accepted.
    ///
    /// # Errors
    /// The rest of a sentence that starts with the value's name.
    pub fn accept(&self, given: &Value) -> Result<Value, String> {
        let text = json::number(given).or_else(|| given.as_str().map(str::to_owned));
        let text = text.or_else(|| given.as_bool().map(|flag| flag.to_string()));
        let text = text.filter(|text| text.len() <= VALUE_MAX && !text.contains(char::is_control));
        let text = text.ok_or(format!(
            "must be one line of at most {VALUE_MAX} bytes, or a number"
        ))?;
        // JSON Schema counts 5.0 as an integer.
        let number = text.strip_suffix(".0").unwrap_or(&text).parse::<i64>();
        let rule = match (&self.one_of, &self.pattern, self.min.zip(self.max), self.kind) {
            (Some(all), ..) if all.contains(&text) => return Ok(text.into()),
            (Some(all), ..) => format!("be one of: {}", all.join(", ")),
            (_, _, Some((min, max)), _) => match number {
                Ok(number) if (min..=max).contains(&number) => return Ok(number.into()),
                _ => format!("be a whole number from {min} to {max}"),
            },
            // Such a text could become an option.
            (_, Some(_), _, None) if text.starts_with('-') => "not start with -".to_owned(),
            (_, Some(pattern), ..) => match Regex::new(&anchored(pattern)) {
                Ok(whole) if whole.is_match(&text) => return Ok(text.into()),
                _ => format!("match {pattern}"),
            },
            (.., Some(Type::Integer)) => match number {
                Ok(number) => return Ok(number.into()),
                Err(_) => "be a whole number".to_owned(),
            },
            (.., Some(Type::Boolean)) => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" => return Ok(true.into()),
                "false" | "no" | "off" => return Ok(false.into()),
                _ => "be true or false".to_owned(),
            },
            _ => return Ok(text.into()),
        };
        Err(format!("is {text:?}, and must {rule}"))
    }
}

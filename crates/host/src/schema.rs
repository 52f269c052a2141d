//! Input schemas in configuration files ([`InputSchema`]), and their top-level properties for display ([`Parameter`]).
//!
//! Invariants: a loaded schema is a compact JSON object of at most [`MAX`] bytes, with its keys in the order in which
//! the author wrote them. Nothing here validates an input against a schema.

mod parameters;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;

use serde::de::{self, MapAccess, SeqAccess};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_spanned::Spanned;

pub use parameters::{Kind, Parameter, describe, parameters};

use crate::text;

/// The maximum size of a compact schema, in bytes. It equals the cluster's limit.
pub const MAX: usize = 8 * 1024;
/// The deepest nesting that the cluster accepts.
const DEPTH: usize = 64;

/// The value of the key `input_schema` in a TOML file: a table, JSON text, or the path of a JSON file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InputSchema(Value);

impl InputSchema {
    /// Wraps the text of a loaded schema. Empty text means none.
    #[must_use]
    pub fn from_text(text: &str) -> InputSchema {
        InputSchema(if text.is_empty() { Value::Null } else { text.into() })
    }

    /// Like [`InputSchema::from_text`], but the result is serialised as an object.
    #[must_use]
    pub fn parsed(text: &str) -> InputSchema {
        InputSchema(serde_json::from_str(text).unwrap_or_default())
    }

    /// The text that [`InputSchema::from_text`] was given.
    #[must_use]
    pub fn text(&self) -> &str {
        self.0.as_str().unwrap_or_default()
    }

    /// Whether there is no schema.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0.is_null()
    }

    /// Returns the schema as compact JSON, or empty text if there is none. A relative path starts at `dir`.
    ///
    /// # Errors
    /// The file cannot be read, or the schema is not a JSON object or is too large. The message names the key.
    pub fn load(&self, dir: &Path) -> Result<String, String> {
        let (loaded, file) = match &self.0 {
            Value::Null => return Ok(String::new()),
            Value::String(given) => match given.trim_start_matches('\u{feff}').trim() {
                "" => return Ok(String::new()),
                json if json.starts_with(['{', '[']) => (parse(json), String::new()),
                path => {
                    let path = dir.join(path);
                    let read = text::read(&path).map_err(|error| format!("cannot be read: {error}"));
                    (
                        read.and_then(|json| parse(&json)),
                        format!(" ({})", path.display()),
                    )
                }
            },
            table => (compact(table), String::new()),
        };
        loaded.map_err(|cause| format!("`input_schema`{file} {cause}"))
    }
}

fn parse(json: &str) -> Result<String, String> {
    let schema = serde_json::from_str(json).map_err(|error| {
        let line = json
            .lines()
            .nth(error.line().saturating_sub(1))
            .unwrap_or_default();
        text::explain(&format!("is not valid JSON: {error}"), line, Some(0..0))
    })?;
    compact(&schema)
}

/// Writes a schema as compact JSON.
///
/// # Errors
/// The cluster would not store the schema. The message continues a sentence that starts with the schema's name.
pub fn compact(schema: &Value) -> Result<String, String> {
    if !schema.is_object() {
        return Err(r#"must be a JSON object, such as {"type": "object", "properties": {}}"#.to_owned());
    }
    if depth(schema) > DEPTH {
        return Err(format!("is nested more than {DEPTH} levels deep"));
    }
    match schema.to_string() {
        text if text.len() <= MAX => Ok(text),
        text => Err(format!(
            "has {} bytes as compact JSON; the limit is {MAX}, so shorten its descriptions",
            text.len()
        )),
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

impl Serialize for InputSchema {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(to)
    }
}

impl<'de> Deserialize<'de> for InputSchema {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<InputSchema, D::Error> {
        from.deserialize_any(InOrder).map(InputSchema)
    }
}

/// Converts TOML to JSON. The TOML parser sorts keys by name, so this sorts them back by their position in the file.
struct InOrder;

impl<'de> de::Visitor<'de> for InOrder {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table, JSON text, or the path of a JSON file")
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        let number = serde_json::Number::from_f64(value).map(Value::Number);
        number.ok_or_else(|| E::custom("a schema cannot contain inf or nan, because JSON has neither"))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut all = Vec::new();
        while let Some(InputSchema(item)) = items.next_element()? {
            all.push(item);
        }
        Ok(Value::Array(all))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        // The parser presents a date as a table whose key has no position.
        let date =
            |_| de::Error::custom("put a date or time in a schema in quotes, because JSON has neither");
        let mut all = std::collections::BTreeMap::new();
        while let Some(key) = fields.next_key::<Spanned<String>>().map_err(date)? {
            let InputSchema(value) = fields.next_value()?;
            all.insert(key.span().start, (key.into_inner(), value));
        }
        Ok(Value::Object(all.into_values().collect()))
    }
}

//! Reads JSON bodies and query parameters into protobuf messages. `palyra-json` writes them.
//!
//! Written JSON reads back as the same message, except for numbers above 2^53 - 1, which the writer caps.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
pub(super) use palyra_json::{BytesFormat, BytesFormats, MessageJson};
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage as _, Value,
};
use serde_json::Value as Json;
use serde_json::value::RawValue;

/// The maximum nesting depth of a query parameter or message.
const DEPTH: usize = 16;

/// The fields of a JSON object, each with its text.
type Object<'a> = BTreeMap<String, &'a RawValue>;

/// A validation error in an HTTP request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BadRequest {
    /// The dotted path of the invalid field, or empty for the whole request.
    pub(super) at: String,
    /// The reason why the field is invalid.
    pub(super) cause: String,
}

impl BadRequest {
    pub(super) fn new(at: &str, cause: impl Into<String>) -> BadRequest {
        BadRequest {
            at: at.to_owned(),
            cause: cause.into(),
        }
    }
}

/// Reads JSON and queries into messages.
pub(super) struct Reader<'a> {
    pub(super) forms: &'a BytesFormats,
}

impl Reader<'_> {
    /// Parses a request body into the message. Fields that hold JSON keep their exact text.
    pub(super) fn read_body(&self, into: &mut DynamicMessage, text: &[u8]) -> Result<(), BadRequest> {
        if text.is_empty() {
            return Ok(());
        }
        let wrong = |error| BadRequest::new("", format!("the body is not a JSON object: {error}"));
        self.read_object(into, serde_json::from_slice(text).map_err(wrong)?, "")
    }

    /// Copies the fields of a JSON object into a message.
    fn read_object(&self, into: &mut DynamicMessage, object: Object<'_>, at: &str) -> Result<(), BadRequest> {
        for (name, raw) in object {
            let (is_top, at) = (at.is_empty(), join(at, &name));
            let field =
                field_of(&into.descriptor(), &name).ok_or_else(|| unknown(&into.descriptor(), &at))?;
            let takes_null = is_top && !field.is_list() && self.forms.format_of(&field) == BytesFormat::Json;
            if raw.get() == "null" && !takes_null {
                into.clear_field(&field);
                continue;
            }
            let value = self.read(&field, raw, &at)?;
            into.set_field(&field, value);
        }
        Ok(())
    }

    fn read(&self, field: &FieldDescriptor, raw: &RawValue, at: &str) -> Result<Value, BadRequest> {
        if let Some(entry) = field.kind().as_message().filter(|_| field.is_map()) {
            let value_field = entry.map_entry_value_field();
            let pairs = parts::<Object<'_>>(raw, at, "an object")?
                .into_iter()
                .map(|(key, raw)| {
                    let value = self.read_one(&value_field, raw, &join(at, &key))?;
                    Ok((MapKey::String(key), value))
                });
            return Ok(Value::Map(pairs.collect::<Result<_, _>>()?));
        }
        if field.is_list() {
            let items = parts::<Vec<&RawValue>>(raw, at, "a list")?
                .into_iter()
                .enumerate();
            let items =
                items.map(|(number, item)| self.read_one(field, item, &join(at, &number.to_string())));
            return Ok(Value::List(items.collect::<Result<_, _>>()?));
        }
        self.read_one(field, raw, at)
    }

    fn read_one(&self, field: &FieldDescriptor, raw: &RawValue, at: &str) -> Result<Value, BadRequest> {
        let wanted = match field.kind() {
            Kind::Bytes if self.forms.format_of(field) == BytesFormat::Json => {
                return Ok(Value::Bytes(raw.get().to_owned().into()));
            }
            Kind::Message(kind) if !raw.get().starts_with('"') => {
                if at.matches('.').count() > DEPTH {
                    return Err(BadRequest::new(at, "it is nested too deeply"));
                }
                let mut message = DynamicMessage::new(kind);
                self.read_object(&mut message, parts(raw, at, "an object")?, at)?;
                return Ok(Value::Message(message));
            }
            Kind::Bool => "true or false",
            Kind::String | Kind::Bytes => "a text",
            _ => "a number",
        };
        match parts(raw, at, wanted)? {
            Json::String(text) => self.read_text(field, &text, at),
            Json::Bool(value) if wanted == kind_of(raw) => Ok(Value::Bool(value)),
            Json::Number(number) if wanted == kind_of(raw) => self.read_text(field, &whole(&number), at),
            _ => Err(BadRequest::new(
                at,
                format!("it is {}, not {wanted}", kind_of(raw)),
            )),
        }
    }

    /// Parses one value from a query parameter, a path segment or a JSON string.
    pub(super) fn read_text(
        &self,
        field: &FieldDescriptor,
        text: &str,
        at: &str,
    ) -> Result<Value, BadRequest> {
        let no_number = |_| {
            BadRequest::new(
                at,
                format!("{:?} is not a number in the allowed range", short(text)),
            )
        };
        Ok(match field.kind() {
            Kind::String => Value::String(text.to_owned()),
            Kind::Bytes => Value::Bytes(read_bytes(self.forms.format_of(field), text, at)?.into()),
            Kind::Bool => match text.trim().to_ascii_lowercase().as_str() {
                "true" | "1" | "yes" | "" => Value::Bool(true),
                "false" | "0" | "no" => Value::Bool(false),
                _ => {
                    return Err(BadRequest::new(
                        at,
                        format!("{:?} is neither true nor false", short(text)),
                    ));
                }
            },
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
                Value::I32(text.trim().parse().map_err(no_number)?)
            }
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
                Value::I64(text.trim().parse().map_err(no_number)?)
            }
            Kind::Uint32 | Kind::Fixed32 => Value::U32(text.trim().parse().map_err(no_number)?),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(text.trim().parse().map_err(no_number)?),
            Kind::Float | Kind::Double => return Err(BadRequest::new(at, "fractions are not supported")),
            Kind::Enum(kind) => {
                let wanted = text.trim().to_ascii_uppercase();
                let mut values = kind.values();
                let found = values.find(|value| {
                    value.name() == wanted
                        || value.name().ends_with(&format!("_{wanted}")) && !wanted.is_empty()
                });
                let found = found.ok_or_else(|| {
                    let names: Vec<String> = kind.values().map(|value| value.name().to_owned()).collect();
                    BadRequest::new(
                        at,
                        format!("{:?} is not one of {}", short(text), names.join(", ")),
                    )
                })?;
                Value::EnumNumber(found.number())
            }
            Kind::Message(kind) => self.read_cursor(kind, text, at)?,
        })
    }

    /// Parses a journal cursor in its text form, such as `4711.0`.
    fn read_cursor(&self, kind: MessageDescriptor, text: &str, at: &str) -> Result<Value, BadRequest> {
        let parts = text.trim().split_once('.');
        let fields = (kind.get_field_by_name("index"), kind.get_field_by_name("ordinal"));
        let ((index, ordinal), (Some(index_field), Some(ordinal_field))) =
            (parts.unwrap_or((text, "0")), fields)
        else {
            return Err(BadRequest::new(at, "it is a string, not an object"));
        };
        let mut message = DynamicMessage::new(kind.clone());
        message.set_field(&index_field, self.read_text(&index_field, index, at)?);
        message.set_field(&ordinal_field, self.read_text(&ordinal_field, ordinal, at)?);
        Ok(Value::Message(message))
    }

    /// Sets one `name=value` query parameter. `name` is a field or a dotted path. An unknown name is also looked up in
    /// nested messages, so `limit=10` is short for `page.limit=10`.
    pub(super) fn read_parameter(
        &self,
        into: &mut DynamicMessage,
        name: &str,
        text: &str,
    ) -> Result<(), BadRequest> {
        let kind = into.descriptor();
        let (first, rest) = name
            .split_once('.')
            .map_or((name, None), |(first, rest)| (first, Some(rest)));
        let Some(field) = field_of(&kind, first) else {
            let inner = |field: &FieldDescriptor| {
                let kind = field.kind();
                let holds = |message: &MessageDescriptor| field_of(message, first).is_some();
                !field.is_list() && !field.is_map() && kind.as_message().is_some_and(holds)
            };
            let mut holders = kind.fields().filter(inner);
            let (Some(holder), None) = (holders.next(), holders.next()) else {
                return Err(unknown(&kind, name));
            };
            return self.read_into(into, &holder, name, text);
        };
        match rest {
            Some(key) if field.is_map() => self.read_pair(into, &field, key, text, name),
            Some(rest) if field.kind().as_message().is_some() => self.read_into(into, &field, rest, text),
            Some(_) => Err(BadRequest::new(name, format!("{first} has no nested fields"))),
            None if field.is_map() => {
                let (key, value) = text
                    .split_once('=')
                    .ok_or_else(|| BadRequest::new(name, format!("write {first}.KEY=VALUE")))?;
                self.read_pair(into, &field, key, value, name)
            }
            None => {
                let value = self.read_text(&field, text, name)?;
                if field.is_list() {
                    if let Some(list) = into.get_field_mut(&field).as_list_mut() {
                        list.push(value);
                    }
                } else if into.has_field(&field) && *into.get_field(&field) != value {
                    return Err(BadRequest::new(
                        name,
                        "it is given twice but accepts only one value",
                    ));
                } else {
                    into.set_field(&field, value);
                }
                Ok(())
            }
        }
    }

    fn read_into(
        &self,
        into: &mut DynamicMessage,
        holder: &FieldDescriptor,
        name: &str,
        text: &str,
    ) -> Result<(), BadRequest> {
        match into.get_field_mut(holder).as_message_mut() {
            Some(inner) => self.read_parameter(inner, name, text),
            None => Err(BadRequest::new(name, "it has no nested fields")),
        }
    }

    fn read_pair(
        &self,
        into: &mut DynamicMessage,
        field: &FieldDescriptor,
        key: &str,
        text: &str,
        at: &str,
    ) -> Result<(), BadRequest> {
        let kind = field.kind();
        let Some(entry) = kind.as_message() else {
            return Err(BadRequest::new(at, "it is not a map"));
        };
        let value = self.read_text(&entry.map_entry_value_field(), text, at)?;
        if let Some(map) = into.get_field_mut(field).as_map_mut()
            && map
                .insert(MapKey::String(key.to_owned()), value.clone())
                .is_some_and(|old| old != value)
        {
            return Err(BadRequest::new(
                at,
                "it is given twice but accepts only one value",
            ));
        }
        Ok(())
    }
}

fn field_of(kind: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    kind.get_field_by_name(name)
        .or_else(|| kind.get_field_by_json_name(name))
}

fn unknown(kind: &MessageDescriptor, at: &str) -> BadRequest {
    let names: Vec<String> = kind.fields().map(|field| field.name().to_owned()).collect();
    let there = match names.as_slice() {
        [] => "no fields are accepted here".to_owned(),
        names => format!("the valid fields are {}", names.join(", ")),
    };
    BadRequest::new(at, format!("there is no such field; {there}"))
}

fn read_bytes(holds: BytesFormat, text: &str, at: &str) -> Result<Vec<u8>, BadRequest> {
    let wrong = |what: &str| BadRequest::new(at, format!("it is not valid {what}"));
    match holds {
        BytesFormat::Json => serde_json::from_str::<&RawValue>(text)
            .map(|value| value.get().as_bytes().to_vec())
            .map_err(|error| BadRequest::new(at, format!("it is not valid JSON: {error}"))),
        BytesFormat::Text => Ok(text.as_bytes().to_vec()),
        BytesFormat::Hash => {
            let digits = text.trim().as_bytes();
            let digit = |byte: u8| {
                char::from(byte)
                    .to_digit(16)
                    .and_then(|digit| u8::try_from(digit).ok())
            };
            let pairs = digits.chunks(2).map(|pair| match pair {
                [high, low] => Some(digit(*high)? << 4 | digit(*low)?),
                _ => None,
            });
            pairs.collect::<Option<_>>().ok_or_else(|| wrong("hexadecimal"))
        }
        BytesFormat::Certificate if text.contains("-----BEGIN") => {
            let body: String = text
                .lines()
                .skip_while(|line| !line.trim().starts_with("-----BEGIN"))
                .skip(1)
                .take_while(|line| !line.trim().starts_with("-----END"))
                .flat_map(|line| line.trim().chars())
                .collect();
            STANDARD.decode(body).map_err(|_| wrong("PEM"))
        }
        BytesFormat::Anything | BytesFormat::Certificate => {
            let plain: String = text
                .chars()
                .filter(|c| !c.is_whitespace() && *c != '=')
                .map(|c| match c {
                    '-' => '+',
                    '_' => '/',
                    other => other,
                })
                .collect();
            STANDARD_NO_PAD.decode(plain).map_err(|_| wrong("base64"))
        }
    }
}

/// Formats a JSON number, writing whole numbers such as `1e3` and `5.0` as integers.
fn whole(number: &serde_json::Number) -> String {
    match number.as_f64() {
        Some(value) if !number.is_u64() && !number.is_i64() && value.fract() == 0.0 => format!("{value:.0}"),
        _ => number.to_string(),
    }
}

fn kind_of(raw: &RawValue) -> &'static str {
    match raw.get().bytes().next() {
        Some(b'n') => "null",
        Some(b't' | b'f') => "true or false",
        Some(b'"') => "a string",
        Some(b'[') => "a list",
        Some(b'{') => "an object",
        _ => "a number",
    }
}

/// Parses a value that must be of the kind `wanted`.
fn parts<'a, T: serde::Deserialize<'a>>(raw: &'a RawValue, at: &str, wanted: &str) -> Result<T, BadRequest> {
    serde_json::from_str(raw.get()).map_err(|error| match error.is_data() {
        true => BadRequest::new(at, format!("it is {}, not {wanted}", kind_of(raw))),
        false => BadRequest::new(at, format!("it cannot be read: {error}")),
    })
}

fn join(at: &str, name: &str) -> String {
    if at.is_empty() {
        name.to_owned()
    } else {
        format!("{at}.{name}")
    }
}

fn short(text: &str) -> String {
    text.chars().take(64).collect()
}

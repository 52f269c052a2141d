//! Writes protobuf messages as JSON from their descriptors, for the HTTP API and the CLI. See [`MessageJson`].
//!
//! This is not protobuf's canonical JSON: fields keep their `.proto` names, zero values are written, numbers stay
//! numbers, and `bytes` fields use their declared [`BytesFormat`]. Unsigned numbers are capped at 2^53 - 1, because
//! browsers would round larger ones. No meaning is lost, since such large values only mean "for ever".

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, MapKey, MessageDescriptor, ReflectMessage as _, Value,
};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::value::RawValue;

/// The largest integer that JavaScript represents exactly: 2^53 - 1.
const EXACT: u64 = (1 << 53) - 1;

/// Converts a message of `palyra-proto` to its dynamic form. The first call decodes the descriptors.
///
/// # Errors
/// Fails if `M` is not a top-level message of `palyra-proto`.
pub fn reflect<M: prost::Message>(message: &M) -> Result<(DynamicMessage, &'static BytesFormats), String> {
    static SCHEMA: LazyLock<(DescriptorPool, BytesFormats)> = LazyLock::new(|| {
        let pool = DescriptorPool::decode(palyra_proto::SCHEMA).unwrap_or_default();
        let forms = BytesFormats::of(&pool);
        (pool, forms)
    });
    // The modules of `palyra-proto` mirror the packages: `palyra_proto::limit::v1::Rate` is `palyra.limit.v1.Rate`.
    let name = std::any::type_name::<M>()
        .replacen("palyra_proto", "palyra", 1)
        .replace("::", ".");
    let descriptor = SCHEMA
        .0
        .get_message_by_name(&name)
        .ok_or_else(|| format!("{name} has no descriptor"))?;
    let mut dynamic = DynamicMessage::new(descriptor);
    dynamic
        .transcode_from(message)
        .map_err(|error| error.to_string())?;
    Ok((dynamic, &SCHEMA.1))
}

/// The content of a `bytes` field, as declared by the option `palyra.http.v1.bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BytesFormat {
    /// Opaque bytes, written as base64.
    Anything,
    /// A JSON document, embedded as it is.
    Json,
    /// UTF-8 text.
    Text,
    /// A digest, written as hexadecimal.
    Hash,
    /// A DER certificate, written as PEM.
    Certificate,
}

/// The format of each annotated `bytes` field, by its full name. All other `bytes` fields are opaque.
#[derive(Debug, Default)]
pub struct BytesFormats(HashMap<String, BytesFormat>);

impl BytesFormats {
    /// Collects the formats that the fields of `pool` declare.
    #[must_use]
    pub fn of(pool: &DescriptorPool) -> BytesFormats {
        let Some(option) = pool.get_extension_by_name("palyra.http.v1.bytes") else {
            return BytesFormats::default();
        };
        let fields = pool.all_messages().flat_map(|message| {
            let fields: Vec<FieldDescriptor> = message.fields().collect();
            fields
        });
        let held = fields.filter_map(|field| {
            let options = field.options();
            let number = options
                .has_extension(&option)
                .then(|| options.get_extension(&option))?;
            let holds = match number.as_enum_number()? {
                1 => BytesFormat::Json,
                2 => BytesFormat::Text,
                3 => BytesFormat::Hash,
                4 => BytesFormat::Certificate,
                _ => BytesFormat::Anything,
            };
            Some((field.full_name().to_owned(), holds))
        });
        BytesFormats(held.collect())
    }

    /// The format of `field`.
    #[must_use]
    pub fn format_of(&self, field: &FieldDescriptor) -> BytesFormat {
        self.0
            .get(field.full_name())
            .copied()
            .unwrap_or(BytesFormat::Anything)
    }
}

/// Decides whether a field is written.
pub type FieldFilter = fn(&FieldDescriptor) -> bool;

/// Serialises a message as JSON.
#[derive(Debug)]
pub struct MessageJson<'a> {
    /// The message to write.
    pub message: &'a DynamicMessage,
    /// The formats of the message's `bytes` fields.
    pub forms: &'a BytesFormats,
    /// The name of a top-level field to omit, or empty.
    pub without: &'a str,
    /// Selects the fields at every depth.
    pub shows: FieldFilter,
}

impl Serialize for MessageJson<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut map = to.serialize_map(None)?;
        for field in self.message.descriptor().fields() {
            let is_set = self.message.has_field(&field);
            let is_choice = field
                .containing_oneof()
                .is_some_and(|oneof| !oneof.is_synthetic());
            if field.name() == self.without || !(self.shows)(&field) || is_choice && !is_set {
                continue;
            }
            if field.supports_presence() && !is_set {
                map.serialize_entry(field.name(), &())?;
                continue;
            }
            let value = self.message.get_field(&field);
            let part = Part {
                value: &value,
                field: &field,
                forms: self.forms,
                shows: self.shows,
            };
            map.serialize_entry(field.name(), &part)?;
        }
        map.end()
    }
}

struct Part<'a> {
    value: &'a Value,
    field: &'a FieldDescriptor,
    forms: &'a BytesFormats,
    shows: FieldFilter,
}

impl<'a> Part<'a> {
    fn with(&self, value: &'a Value) -> Part<'a> {
        Part { value, ..*self }
    }
}

impl Serialize for Part<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.value {
            Value::Bool(value) => to.serialize_bool(*value),
            Value::I32(value) => to.serialize_i32(*value),
            Value::U32(value) => to.serialize_u32(*value),
            Value::F32(value) => to.serialize_f32(*value),
            Value::F64(value) => to.serialize_f64(*value),
            Value::I64(value) => to.serialize_i64(*value),
            Value::U64(value) => to.serialize_u64((*value).min(EXACT)),
            Value::String(value) => to.serialize_str(value),
            Value::Bytes(bytes) => show_bytes(self.forms.format_of(self.field), bytes, to),
            Value::EnumNumber(number) => {
                let kind = self.field.kind();
                let named = kind.as_enum().and_then(|kind| kind.get_value(*number));
                match named {
                    Some(value) => to.serialize_str(value.name()),
                    None => to.serialize_i32(*number),
                }
            }
            Value::Message(message) => MessageJson {
                message,
                forms: self.forms,
                without: "",
                shows: self.shows,
            }
            .serialize(to),
            Value::List(items) => to.collect_seq(items.iter().map(|item| self.with(item))),
            Value::Map(map) => {
                let kind = self.field.kind();
                let value_field = kind.as_message().map(MessageDescriptor::map_entry_value_field);
                let field = value_field.as_ref().unwrap_or(self.field);
                // Sorted, so that equal maps produce equal text.
                let sorted: BTreeMap<String, &Value> =
                    map.iter().map(|(key, value)| (key_text(key), value)).collect();
                to.collect_map(sorted.into_iter().map(|(key, value)| {
                    (
                        key,
                        Part {
                            value,
                            field,
                            ..*self
                        },
                    )
                }))
            }
        }
    }
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}

fn show_bytes<S: Serializer>(holds: BytesFormat, bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    match holds {
        BytesFormat::Anything => to.serialize_str(&STANDARD.encode(bytes)),
        BytesFormat::Hash => to.collect_str(&Hex(bytes)),
        BytesFormat::Text => to.serialize_str(&String::from_utf8_lossy(bytes)),
        BytesFormat::Json if bytes.is_empty() => to.serialize_unit(),
        BytesFormat::Json => match serde_json::from_slice(bytes).and_then(one_line) {
            Ok(value) => value.serialize(to),
            Err(_) => to.serialize_str(&String::from_utf8_lossy(bytes)),
        },
        BytesFormat::Certificate if bytes.is_empty() => to.serialize_str(""),
        BytesFormat::Certificate => to.serialize_str(&palyra_pki::layout::certificates_to_pem(&[bytes])),
    }
}

/// Removes line breaks from raw JSON without parsing it, because parsing would round long numbers and sort keys.
fn one_line(json: &RawValue) -> serde_json::Result<Box<RawValue>> {
    RawValue::from_string(json.get().replace(['\r', '\n'], ""))
}

struct Hex<'a>(&'a [u8]);

impl std::fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

//! Converts between an [`Object`] and its plain form: JSON with the protobuf names of the fields that are set.
//!
//! The descriptors do the work, so no code here depends on the kind of the object.

use palyra_client::Class;
use palyra_proto::config::v1::Object;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, ReflectMessage as _, Value as Wire};
use serde_json::{Map, Value};

use crate::shared::failure::{Failure, Result};

/// The only `bytes` field that does not hold text. Its plain form is hex.
const BINARY: &str = "public_key";

pub(super) type Table = Map<String, Value>;

fn internal(cause: impl std::fmt::Display) -> Failure {
    let message = format!("cannot convert an object: {cause}");
    Failure::local(Class::Internal, message, "palyra version")
}

pub(super) fn to_object(plain: &Value) -> Result<Object> {
    let (mut message, _) = palyra_json::reflect(&Object::default()).map_err(internal)?;
    fill(&mut message, plain).ok_or_else(|| internal("a field does not fit its descriptor"))?;
    message.transcode_to().map_err(internal)
}

fn fill(message: &mut DynamicMessage, plain: &Value) -> Option<()> {
    for (name, value) in plain.as_object()? {
        let field = message.descriptor().get_field_by_name(name)?;
        let value = match value {
            Value::Array(items) => {
                let items = items.iter().map(|item| single(&field, item));
                Wire::List(items.collect::<Option<_>>()?)
            }
            Value::Object(pairs) if field.is_map() => {
                let pair = |(name, value): (&String, &Value)| {
                    Some((
                        MapKey::String(name.clone()),
                        Wire::String(value.as_str()?.to_owned()),
                    ))
                };
                Wire::Map(pairs.iter().map(pair).collect::<Option<_>>()?)
            }
            value => single(&field, value)?,
        };
        message.try_set_field(&field, value).ok()?;
    }
    Some(())
}

fn single(field: &FieldDescriptor, value: &Value) -> Option<Wire> {
    Some(match field.kind() {
        Kind::Message(descriptor) => {
            let mut message = DynamicMessage::new(descriptor);
            fill(&mut message, value)?;
            Wire::Message(message)
        }
        Kind::Bool => Wire::Bool(value.as_bool()?),
        Kind::Int32 => Wire::I32(value.as_i64()?.try_into().ok()?),
        Kind::Uint32 => Wire::U32(value.as_u64()?.try_into().ok()?),
        Kind::Uint64 => Wire::U64(value.as_u64()?),
        Kind::Bytes if field.name() == BINARY => Wire::Bytes(hex::decode(value.as_str()?).ok()?.into()),
        Kind::Bytes => Wire::Bytes(value.as_str()?.to_owned().into()),
        _ => Wire::String(value.as_str()?.to_owned()),
    })
}

pub(super) fn to_plain(object: &Object) -> Result<Value> {
    let (message, _) = palyra_json::reflect(object).map_err(internal)?;
    Ok(plain("", &Wire::Message(message)))
}

fn plain(name: &str, value: &Wire) -> Value {
    match value {
        Wire::Message(message) => {
            let fields = message.fields();
            let fields = fields.map(|(field, value)| (field.name().to_owned(), plain(field.name(), value)));
            Value::Object(fields.collect())
        }
        Wire::List(items) => items.iter().map(|item| plain(name, item)).collect(),
        Wire::Map(pairs) => {
            let pair = |(key, value): (&MapKey, &Wire)| Some((key.as_str()?.to_owned(), plain(name, value)));
            let mut pairs: Table = pairs.iter().filter_map(pair).collect();
            pairs.sort_keys();
            pairs.into()
        }
        Wire::Bool(flag) => (*flag).into(),
        Wire::I32(number) => (*number).into(),
        Wire::U32(number) => (*number).into(),
        Wire::U64(number) => (*number).into(),
        Wire::String(text) => text.as_str().into(),
        Wire::Bytes(bytes) if name == BINARY => hex::encode(bytes).into(),
        Wire::Bytes(bytes) => String::from_utf8_lossy(bytes).into(),
        _ => Value::Null,
    }
}

/// The place of a field whose `path` has dots for nested messages. Creates it as null if it is missing.
pub(super) fn place<'a>(plain: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(plain, |at, name| &mut at[name])
}

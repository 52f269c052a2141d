//! Turns objects into the keys and values of a file, and describes that format as a JSON Schema.
//!
//! Reading a written object gives the same object. Secrets are never written: only references to them are.

use palyra_host::size::UNITS;
use palyra_proto::config::v1::Object;
use palyra_types::allowlist::PRIVATE_RANGES;
use palyra_types::duration;
use serde_json::{Value, json};

use super::format::{self, Field, Form, KINDS, Kind};
use super::wire::{self, Table, place};
use crate::shared::failure::Result;

/// An object as a file has it.
pub(super) struct Written {
    pub(super) kind: &'static Kind,
    pub(super) name: String,
    pub(super) table: Table,
}

/// Returns `None` for a kind that this program does not know.
pub(super) fn object(object: &Object) -> Result<Option<Written>> {
    let mut whole = wire::to_plain(object)?;
    let key = whole.as_object().and_then(|whole| whole.keys().next());
    let Some(kind) = key.and_then(|key| format::kind(key)) else {
        return Ok(None);
    };
    let plain = &mut whole[kind.wire];
    let name = plain[kind.name].as_str().unwrap_or_default().to_owned();
    if plain["rollout"]["window"].is_string() {
        // In a file, a window without a zone follows the zone of its schedule.
        let [own, outer] = [&plain["rollout"], &*plain].map(|it| it["zone"].as_str().unwrap_or("UTC"));
        let zone = Value::from((own != outer).then_some(own));
        plain["rollout"]["zone"] = zone;
    }
    let table = match kind.fields {
        [] => plain["labels"].as_object().cloned().unwrap_or_default(),
        fields => table(fields, plain),
    };
    Ok(Some(Written { kind, name, table }))
}

/// Arranges objects as a file. Each receiver refers to environment variables for its address and keys.
pub(super) fn document(set: &str, mut objects: Vec<Written>) -> Table {
    objects.sort_by_key(|it| {
        (
            KINDS.iter().position(|kind| kind.key == it.kind.key),
            it.name.clone(),
        )
    });
    let (mut file, mut variables) = (json!({}), std::collections::BTreeSet::new());
    if !set.is_empty() {
        file["set"] = set.into();
    }
    for Written {
        kind,
        name,
        mut table,
    } in objects
    {
        if kind.wire == "receiver" {
            let word = name.replace(|symbol: char| !symbol.is_ascii_alphanumeric(), "_");
            let mut prefix = format!("NOTIFY_{}_", word.to_ascii_uppercase());
            // The names `a-b` and `a_b` must not share an address.
            while !variables.insert(prefix.clone()) {
                prefix.push('_');
            }
            let reference = |key: &str| json!({ "env": format!("{prefix}{}", key.to_ascii_uppercase()) });
            table.shift_insert(0, "url".to_owned(), reference("url"));
            if table.get("format").is_some_and(|format| format == "pagerduty") {
                table.insert("routing_key".to_owned(), reference("routing_key"));
            }
            if table.contains_key("s3_region") {
                table.extend(["s3_access_key", "s3_secret_key"].map(|key| (key.to_owned(), reference(key))));
            }
        }
        match kind.name {
            "" => file[kind.key] = table.into(),
            _ => file[kind.key][name] = table.into(),
        }
    }
    file.as_object_mut().map(std::mem::take).unwrap_or_default()
}

fn table(fields: &[Field], plain: &mut Value) -> Table {
    let mut table = Table::new();
    for field in fields {
        let stored = place(plain, field.wire);
        if let Some(written) = value(field, stored) {
            table.insert(field.key.to_owned(), written);
            // Another key for the same field must not repeat it.
            stored.take();
        }
    }
    table
}

fn value(field: &Field, stored: &mut Value) -> Option<Value> {
    if stored.is_null() {
        // The wire omits zero. It must be written where an absent key would mean something else.
        *stored = match field.form {
            Form::Time | Form::Number if !field.default.is_empty() => 0.into(),
            Form::Text if field.is_required => "".into(),
            Form::List if field.is_required => json!([]),
            _ => return None,
        };
    }
    let (number, text) = (stored.as_u64().unwrap_or(0), stored.as_str().unwrap_or_default());
    Some(match field.form {
        Form::File | Form::Secret => return None,
        Form::Either(no, yes) => if *stored == true { yes } else { no }.into(),
        Form::Targets if stored.as_u64().is_none() => "off".into(),
        Form::Time if number == 0 => "0s".into(),
        Form::Time | Form::Limit | Form::Ttl => duration(number).into(),
        Form::Size => with_unit(number, &UNITS)?,
        Form::Count if number < 10_000 => number.into(),
        Form::Count => with_unit(number, &[("M", 1_000_000), ("k", 1000), ("", 1)])?,
        Form::Joined => text.split(',').collect(),
        Form::Private if *stored == json!(PRIVATE_RANGES) => true.into(),
        Form::Cron if text.starts_with("@every ") => return None,
        Form::Every => text.strip_prefix("@every ")?.into(),
        Form::Each => (text == palyra_types::names::EACH).then_some(true)?.into(),
        Form::Json if text == field.default => return None,
        Form::Json | Form::Schema => match serde_json::from_str::<Value>(text) {
            Ok(parsed)
                if parsed.is_object() && is_portable(&parsed, 0) && parsed.to_string().as_str() == text =>
            {
                parsed
            }
            _ => text.into(),
        },
        Form::Table(fields) => table(fields, stored).into(),
        Form::Tables(fields) => (stored.as_array_mut()?.iter_mut().map(|item| table(fields, item))).collect(),
        _ => stored.clone(),
    })
}

fn with_unit(amount: u64, units: &[(&str, u64)]) -> Option<Value> {
    let (unit, factor) = units.iter().find(|(_, factor)| amount.is_multiple_of(*factor))?;
    Some(format!("{}{unit}", amount / factor).into())
}

/// Whether both TOML and YAML can hold a JSON value exactly.
fn is_portable(value: &Value, depth: usize) -> bool {
    let inner = |item: &Value| depth < 16 && is_portable(item, depth + 1);
    match value {
        Value::Null => false,
        Value::Number(number) => number.is_i64(),
        Value::Array(items) => items.iter().all(inner),
        Value::Object(fields) => {
            (fields.iter()).all(|(key, item)| key != "<<" && key.len() < 128 && inner(item))
        }
        _ => true,
    }
}

/// The JSON Schema of a file. It is draft 7, which the editors of TOML and YAML support.
pub(super) fn schema() -> Value {
    let mut properties = json!({
        "set": { "description": "The name of the configuration set.", "type": "string" },
        "$schema": { "description": "This schema, for editors.", "type": "string" },
    });
    for kind in KINDS {
        let mut one = match kind.fields {
            [] => form_schema(Form::Labels),
            fields => form_schema(Form::Table(fields)),
        };
        if !kind.name.is_empty() {
            one = json!({ "type": "object", "additionalProperties": one });
        }
        one["description"] = kind.help.into();
        properties[kind.key] = one;
    }
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Palyra configuration",
        "type": "object",
        "additionalProperties": false,
        "properties": properties,
        "patternProperties": { "^x-": { "description": "Ignored. A place for YAML anchors." } },
    })
}

fn table_schema(fields: &[Field]) -> Value {
    let mut all = json!({ "type": "object", "additionalProperties": false, "properties": {} });
    let mut rules = Vec::new();
    for field in fields {
        let mut one = form_schema(field.form);
        one["description"] = match field.default {
            "" => field.help.into(),
            default => format!("{} Default: {default}", field.help).into(),
        };
        all["properties"][field.key] = one;
        if field.is_required {
            let keys = fields.iter().filter(|other| other.wire == field.wire);
            rules.push(
                match Vec::from_iter(keys.map(|other| json!({ "required": [other.key] }))) {
                    mut keys if keys.len() == 1 => keys.remove(0),
                    keys => json!({ "oneOf": keys }),
                },
            );
        }
    }
    if !rules.is_empty() {
        all["allOf"] = rules.into();
    }
    all
}

fn form_schema(form: Form) -> Value {
    let amount = |example: &str| json!({ "type": ["string", "integer"], "examples": [example] });
    let list =
        |one: &str| json!({ "type": ["array", "string", one], "items": { "type": ["string", "number"] } });
    match form {
        Form::Text => json!({ "type": ["string", "number"] }),
        Form::Cron | Form::Hex | Form::File => json!({ "type": "string" }),
        Form::Word(words) => json!({ "enum": words }),
        Form::Either(no, yes) => json!({ "enum": [no, yes] }),
        Form::Isolation => json!({ "enum": ["process", "wasm"] }),
        Form::Flag | Form::Each => json!({ "type": "boolean" }),
        Form::Number => json!({ "type": "integer", "minimum": 0 }),
        Form::Positive => json!({ "type": "integer", "minimum": 1 }),
        Form::Count => amount("200k"),
        Form::Targets => amount("off"),
        Form::Size => amount("100MiB"),
        Form::Time | Form::Limit | Form::Ttl | Form::Every => amount("1h30m"),
        Form::List | Form::Lines | Form::Joined | Form::Hosts | Form::Ports => list("number"),
        Form::Private => list("boolean"),
        Form::Labels => {
            json!({ "type": "object", "additionalProperties": { "type": ["string", "number", "boolean"] } })
        }
        Form::Json => json!({}),
        Form::Schema => json!({ "type": ["object", "string"] }),
        Form::Secret => json!({
            "type": "object",
            "additionalProperties": false,
            "minProperties": 1,
            "maxProperties": 1,
            "properties": { "env": { "type": "string" }, "file": { "type": "string" } },
        }),
        Form::Table(fields) => table_schema(fields),
        Form::Tables(fields) => json!({ "type": "array", "items": table_schema(fields) }),
    }
}

//! [`Reader`]: turns the [`Node`] of one object into its plain form, and collects all its mistakes.
//!
//! Values are parsed by the same functions as the CLI's options. The cluster validates everything else. No message
//! quotes a secret.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;

use palyra_host::schema::{InputSchema, compact};
use palyra_host::{count, text};
use palyra_types::allowlist::PRIVATE_RANGES;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::format::{Field, Form, Kind};
use super::tree::{Mistake, Node, Shape};
use super::wire::{Table, place};
use crate::nouns::approval::policy::parse_targets;
use crate::nouns::egress::file::to_ascii;
use crate::nouns::pairing::key::parse_ttl;
use crate::nouns::run::placement::parse_isolation;
use crate::shared::output::time::{millis, parse_duration, parse_limit};
use crate::shared::values::parse_size;

/// The maximum size of a file that a key names.
const NAMED_FILE_MAX: u64 = 1 << 20;
/// The rest of an object with this many mistakes is not read.
pub(super) const MISTAKES_MAX: usize = 100;

type Parsed<T> = Result<T, String>;

/// A secret whose environment variable or file is missing.
#[derive(Debug)]
pub(super) struct Missing {
    pub(super) field: &'static Field,
    pub(super) line: usize,
    pub(super) cause: String,
}

/// The state of reading one object.
pub(super) struct Reader<'a> {
    /// Relative paths start here.
    pub(super) dir: &'a Path,
    pub(super) mistakes: Vec<Mistake>,
    /// The key and line of each field that was given, by the last part of its protobuf name.
    pub(super) lines: BTreeMap<&'static str, (&'static str, usize)>,
    pub(super) missing: Vec<Missing>,
}

/// The usual spelling of a key: `Start-Within` is `start_within`.
pub(super) fn spelling(key: &str) -> String {
    key.to_ascii_lowercase().replace('-', "_")
}

/// The message for an unknown key. `known` has each valid key, with another name that people may try for it.
pub(super) fn unknown(key: &str, known: &[(&str, &str)]) -> String {
    let typed: String = spelling(key).chars().take(64).collect();
    let distance = |name: &str| strsim::osa_distance(&typed, name);
    let ranked = known.iter().map(|(key, other)| {
        let other = other.rsplit('.').next().unwrap_or_default();
        (distance(key).min(distance(other.trim_end_matches("_ms"))), *key)
    });
    match ranked.min_by_key(|(distance, _)| *distance) {
        Some((distance, nearest)) if distance <= 1 + typed.len() / 4 => {
            format!("unknown key `{key}`; did you mean `{nearest}`?")
        }
        _ => {
            let keys = Vec::from_iter(known.iter().map(|(key, _)| *key));
            format!("unknown key `{key}`; the keys here are {}", keys.join(", "))
        }
    }
}

pub(super) fn scalar(node: &Node) -> Parsed<&str> {
    match &node.shape {
        Shape::Scalar(text, _) => Ok(text),
        Shape::Null => Err("has no value".to_owned()),
        Shape::List(_) => Err("needs one value, not a list".to_owned()),
        Shape::Table(_) => Err("needs one value, not a table".to_owned()),
    }
}

pub(super) fn entries(node: &Node) -> Parsed<&[(Rc<str>, Node)]> {
    match &node.shape {
        Shape::Table(entries) => Ok(entries),
        Shape::Null => Ok(&[]),
        _ => Err("needs a table of keys and values".to_owned()),
    }
}

fn flag(text: &str) -> Parsed<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err(format!("{text:?} is not true or false")),
    }
}

fn number(text: &str, least: u32) -> Parsed<u32> {
    let parsed = count::parse(text).ok().and_then(|number| number.try_into().ok());
    (parsed.filter(|number| *number >= least))
        .ok_or_else(|| format!("{text:?} is not a whole number from {least} to {}", u32::MAX))
}

fn list(node: &Node, has_commas: bool) -> Parsed<Vec<&str>> {
    match &node.shape {
        Shape::List(items) => {
            let items = items.iter().map(|item| scalar(item).map(str::trim));
            items
                .collect::<Parsed<_>>()
                .map_err(|cause| format!("an item {cause}"))
        }
        Shape::Scalar(text, _) if text.trim().is_empty() => Ok(Vec::new()),
        Shape::Scalar(text, _) if has_commas => Ok(text.split(',').map(str::trim).collect()),
        Shape::Table(_) => Err("needs a list, not a table".to_owned()),
        _ => Ok(vec![scalar(node)?.trim()]),
    }
}

/// Parses a form that is one short piece of text. Null means that the field stays unset.
fn word(form: Form, text: &str) -> Parsed<Value> {
    let is = |word: &str| text.eq_ignore_ascii_case(word);
    Ok(match form {
        Form::Word(_) => text.to_ascii_lowercase().into(),
        Form::Flag => flag(text)?.into(),
        Form::Each => flag(text)?.then_some(palyra_types::names::EACH).into(),
        Form::Either(no, yes) if is(no) || is(yes) => is(yes).into(),
        Form::Either(no, yes) => return Err(format!("{text:?} is not {no} or {yes}")),
        Form::Number => number(text, 0)?.into(),
        Form::Positive => number(text, 1)?.into(),
        Form::Count => {
            (count::parse(text).map_err(|cause| format!("{text:?} is not valid: {cause}"))?).into()
        }
        // A YAML 1.1 tool rewrites `off` as `false`.
        Form::Targets if is("false") => (-1).into(),
        Form::Targets => parse_targets(text)?.into(),
        Form::Time if is("off") || is("never") || is("false") => 0.into(),
        Form::Time => millis(parse_duration(text)?).into(),
        Form::Limit => millis(parse_limit(text)?).into(),
        Form::Ttl => millis(parse_ttl(text)?).into(),
        Form::Every => parse_limit(text).map(|_| format!("@every {text}"))?.into(),
        Form::Size => (parse_size(text).filter(|size| *size > 0))
            .ok_or_else(|| format!("{text:?} is not a size above 0, such as 100MiB"))?
            .into(),
        Form::Hex => hex::decode(text)
            .map(|_| text)
            .map_err(|error| format!("is not hex: {error}"))?
            .into(),
        Form::Isolation if !text.is_empty() => parse_isolation(text)?.as_str().into(),
        _ => text.into(),
    })
}

impl Reader<'_> {
    /// Reads an object. Fields with mistakes are left out of the result.
    pub(super) fn object(&mut self, kind: &Kind, name: &str, node: &Node) -> Value {
        let read = match kind.fields {
            [] => self.labels(node).map(|labels| json!({ "labels": labels })),
            fields => self.table(fields, node),
        };
        let mut plain = read.unwrap_or_else(|cause| {
            self.mistakes.push((node.line, cause));
            json!({})
        });
        if !kind.name.is_empty() {
            plain[kind.name] = name.into();
        }
        let rollout = &plain["rollout"];
        if rollout["window"].is_string() && rollout["zone"].is_null() && plain["zone"].is_string() {
            plain["rollout"]["zone"] = plain["zone"].clone();
        }
        // The cluster reads an empty list as the default events. An audit export has no events in either case.
        let (spec, is_blank) = (&plain["spec"], |name: &Value| {
            name.as_str()
                .is_some_and(|name| name.split(',').all(|part| part.trim().is_empty()))
        });
        let is_export = spec["format"] == "journal" || self.lines.contains_key("s3_access_key");
        if let (Some(events), Some((key, line))) = (spec["events"].as_array(), self.lines.get("events"))
            && events.iter().all(is_blank)
            && !is_export
        {
            let message =
                format!("`{key}` is empty; name an event, or remove the key to get the default events");
            self.mistakes.push((*line, message));
        }
        json!({ kind.wire: plain })
    }

    fn table(&mut self, fields: &'static [Field], node: &Node) -> Parsed<Value> {
        let (mut plain, mut given, mut has_unknown) = (json!({}), BTreeMap::new(), false);
        for (key, value) in entries(node)? {
            if self.mistakes.len() >= MISTAKES_MAX {
                break;
            }
            let Some(field) = fields.iter().find(|field| field.key == spelling(key)) else {
                let known = Vec::from_iter(fields.iter().map(|field| (field.key, field.wire)));
                self.mistakes.push((value.line, unknown(key, &known)));
                has_unknown = true;
                continue;
            };
            let read = self.value(field, value);
            if read == Ok(Value::Null) {
                continue;
            }
            let last = field.wire.rsplit('.').next().unwrap_or_default();
            self.lines.entry(last).or_insert((field.key, value.line));
            match (given.insert(field.wire, key), read) {
                (Some(other), _) => {
                    (self.mistakes).push((value.line, format!("give only one of `{other}` and `{key}`")))
                }
                (None, Ok(read)) => *place(&mut plain, field.wire) = read,
                (None, Err(cause)) => self.mistakes.push((value.line, format!("`{key}`: {cause}"))),
            }
        }
        if self.mistakes.len() >= MISTAKES_MAX {
            return Ok(plain);
        }
        for field in fields.iter().filter(|field| !given.contains_key(field.wire)) {
            // A key that seems to be missing is usually the one that was misspelt.
            if field.is_required && !has_unknown {
                let keys = fields.iter().filter(|other| other.wire == field.wire);
                let keys = Vec::from_iter(keys.map(|other| format!("`{}`", other.key)));
                self.mistakes
                    .push((node.line, format!("{} is missing", keys.join(" or "))));
            } else if !field.default.is_empty() {
                *place(&mut plain, field.wire) = self.value(field, &Node::text(node.line, field.default))?;
            }
        }
        Ok(plain)
    }

    fn value(&mut self, field: &'static Field, node: &Node) -> Parsed<Value> {
        Ok(match (field.form, &node.shape) {
            (Form::Table(fields), _) => self.table(fields, node)?,
            (Form::Tables(fields), Shape::List(items)) => {
                let items = items.iter().map(|item| self.table(fields, item));
                items
                    .collect::<Parsed<_>>()
                    .map_err(|cause| format!("an item {cause}"))?
            }
            (Form::Tables(_), _) => return Err("needs a list of tables".to_owned()),
            (Form::Labels, _) => self.labels(node)?,
            (Form::Secret, _) => self.secret(field, node)?,
            (Form::Text, _) => scalar(node)?.into(),
            (Form::File, _) => {
                let path = self.dir.join(scalar(node)?);
                let text =
                    named_file(&path).map_err(|error| format!("cannot read {}: {error}", path.display()));
                text?.into()
            }
            (Form::Private, Shape::Scalar(text, _)) if flag(text) == Ok(true) => json!(PRIVATE_RANGES),
            (Form::Private, Shape::Scalar(text, _)) if flag(text) == Ok(false) => json!([]),
            (Form::List | Form::Private, _) => list(node, true)?.into(),
            (Form::Lines, _) => list(node, false)?.into(),
            (Form::Joined, _) => list(node, true)?.join(",").into(),
            (Form::Hosts, _) => {
                let host = |host| to_ascii(host).map_err(|cause| format!("{host:?}: {cause}"));
                list(node, true)?.into_iter().map(host).collect::<Parsed<_>>()?
            }
            (Form::Ports, _) => {
                let port = |port: &str| {
                    let parsed = port.parse::<u16>().ok().filter(|port| *port > 0);
                    parsed.ok_or_else(|| format!("{port:?} is not a port from 1 to 65535"))
                };
                list(node, true)?.into_iter().map(port).collect::<Parsed<_>>()?
            }
            (Form::Json | Form::Schema, Shape::Null) => return Err("has no value".to_owned()),
            (Form::Json, Shape::Scalar(text, None)) => serde_json::from_str::<IgnoredAny>(text)
                .map(|_| &**text)
                .map_err(|error| format!("needs a table or JSON text: {error}"))?
                .into(),
            (Form::Json, _) => {
                let mut text = String::new();
                node.write_json(&mut text);
                text.into()
            }
            (Form::Schema, Shape::Scalar(text, _)) => InputSchema::from_text(text).load(self.dir)?.into(),
            (Form::Schema, _) => compact(&node.to_json())?.into(),
            (form, _) => word(form, scalar(node)?.trim())?,
        })
    }

    fn labels(&mut self, node: &Node) -> Parsed<Value> {
        let mut labels = Table::new();
        for (name, value) in entries(node)? {
            match (scalar(value), &value.shape) {
                (Ok(text), _) => drop(labels.insert(name.to_string(), text.into())),
                (Err(cause), shape) => {
                    let is_table = matches!(shape, Shape::Table(_));
                    let hint = if is_table {
                        "; put a name that has a dot in quotes"
                    } else {
                        ""
                    };
                    self.mistakes
                        .push((value.line, format!("the label `{name}` {cause}{hint}")));
                }
            }
        }
        labels.sort_keys();
        Ok(labels.into())
    }

    /// Returns the secret, or null if its variable or file is missing or empty.
    fn secret(&mut self, field: &'static Field, node: &Node) -> Parsed<Value> {
        const FORM: &str = r#"is a secret, so refer to it with { env = "NAME" } or { file = "PATH" }"#;
        let Ok([(source, name)]) = entries(node) else {
            return Err(FORM.to_owned());
        };
        let name = scalar(name).map_err(|_| FORM)?.trim();
        crate::shared::preflight::forbid_core_dumps();
        let is_variable = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        let (found, cause) = match spelling(source).as_str() {
            "env" if name.is_empty() || !name.bytes().all(is_variable) => {
                return Err("`env` needs the name of a variable, without $".to_owned());
            }
            "env" => (
                std::env::var(name).unwrap_or_default(),
                format!("the variable {name} is not set"),
            ),
            "file" => {
                let path = self.dir.join(name);
                let found = match named_file(&path) {
                    Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
                    other => other.map_err(|error| format!("cannot read {}: {error}", path.display()))?,
                };
                (found, format!("{} is missing or empty", path.display()))
            }
            _ => return Err(FORM.to_owned()),
        };
        let found = found.trim();
        if found.is_empty() {
            let line = node.line;
            self.missing.push(Missing { field, line, cause });
        }
        Ok((!found.is_empty()).then_some(found).into())
    }
}

/// Reads a file that a key names. Git may check it out with CRLF, which must not count as a change.
fn named_file(path: &Path) -> std::io::Result<String> {
    let text = text::read_from(std::fs::File::open(path)?, NAMED_FILE_MAX)?;
    Ok(text.replace("\r\n", "\n"))
}

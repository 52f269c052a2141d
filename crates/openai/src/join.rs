//! Joins the deltas of a stream into the value that the provider would have sent whole.
//!
//! Providers do not declare which fields arrive in pieces, so [`Joined`] decides by a field's name and values.
//! Invariant: a delta never replaces a text, list or object that came before it.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use crate::{is_blank, text};

/// Metadata fields of a delta. Their values are not concatenated: only the first is kept.
pub(crate) const LABELS: [&str; 5] = ["role", "id", "type", "format", "channel"];
/// Name suffixes of text fields. Their fragments are always concatenated, even if they are identical.
const TEXTS: [&str; 11] = [
    "content",
    "text",
    "reasoning",
    "thinking",
    "thought",
    "refusal",
    "summary",
    "transcript",
    "arguments",
    "input",
    "data",
];
/// Lists whose entries arrive in pieces even without an `index`.
const BLOCKS: [&str; 2] = ["reasoning_details", "thinking_blocks"];
/// A list entry with one of these fields is complete, such as an image or encrypted reasoning.
const PAYLOADS: [&str; 4] = ["data", "image_url", "url", "url_citation"];
/// A delta may extend only the last this many entries of a list, so that joining takes linear time.
const OPEN_ENTRIES: usize = 64;

/// A JSON value assembled from deltas.
#[derive(Debug, Default)]
pub(crate) enum Joined {
    #[default]
    Empty,
    Text {
        all: String,
        /// The fragment length, while all fragments are identical. A repeated value is kept once, not concatenated.
        repeated: Option<usize>,
    },
    List(Vec<Joined>),
    Object(BTreeMap<String, Joined>),
    /// A number, a boolean, or a list entry that came complete.
    Whole(Value),
}

impl Joined {
    /// Adds the next delta of the field `name`.
    pub(crate) fn add(&mut self, name: &str, delta: &Value) {
        match (&mut *self, delta) {
            (_, Value::Null) => {}
            (Joined::Empty, _) => *self = Joined::first(name, delta),
            _ if is_blank(delta) => {}
            (Joined::Text { all, .. }, _) if all.is_empty() => *self = Joined::first(name, delta),
            (Joined::List(all), _) if all.is_empty() => *self = Joined::first(name, delta),
            _ if LABELS.contains(&name) => {}
            (Joined::Text { all, repeated }, Value::String(more)) => {
                *repeated = repeated.filter(|length| all[..*length] == **more);
                if name != "data" || append_base64(all, more).is_none() {
                    all.push_str(more);
                }
            }
            (Joined::Object(fields), Value::Object(more)) => {
                for (name, value) in more {
                    fields.entry(name.clone()).or_default().add(name, value);
                }
            }
            (Joined::List(all), Value::Array(more)) => {
                more.iter().for_each(|entry| add_entry(all, name, entry))
            }
            (Joined::List(all), _) => add_entry(all, name, delta),
            (Joined::Whole(known), Value::Number(_) | Value::Bool(_)) => known.clone_from(delta),
            // The field has changed its type. A list keeps both values.
            _ => {
                *self = Joined::List(vec![std::mem::take(self)]);
                self.add(name, delta);
            }
        }
    }

    fn first(name: &str, delta: &Value) -> Joined {
        match delta {
            Value::Null => Joined::Empty,
            Value::String(piece) => Joined::Text {
                all: piece.clone(),
                repeated: (!TEXTS.iter().any(|end| name.ends_with(end))).then_some(piece.len()),
            },
            // Entries within one delta are never merged, so a complete message is left unchanged.
            Value::Array(entries) => {
                Joined::List(entries.iter().map(|entry| new_entry(name, entry)).collect())
            }
            Value::Object(fields) => {
                let field = |(name, value): (&String, _)| (name.clone(), Joined::first(name, value));
                Joined::Object(fields.iter().map(field).collect())
            }
            _ => Joined::Whole(delta.clone()),
        }
    }

    /// A field of an object; empty if there is none.
    pub(crate) fn field(&self, name: &str) -> &Joined {
        static EMPTY: Joined = Joined::Empty;
        match self {
            Joined::Object(fields) => fields.get(name).unwrap_or(&EMPTY),
            _ => &EMPTY,
        }
    }

    /// The text so far; empty for any other value.
    pub(crate) fn text(&self) -> &str {
        match self {
            Joined::Text { all, repeated } => &all[..repeated.unwrap_or(all.len())],
            _ => "",
        }
    }

    pub(crate) fn to_value(&self) -> Value {
        match self {
            Joined::Empty => Value::Null,
            Joined::Text { .. } => self.text().into(),
            Joined::List(all) => all.iter().map(Joined::to_value).collect(),
            Joined::Object(fields) => fields
                .iter()
                .map(|(name, value)| (name, value.to_value()))
                .collect(),
            Joined::Whole(value) => value.clone(),
        }
    }
}

fn is_piece(list: &str, entry: &Value) -> bool {
    entry.is_object()
        && (entry["index"].is_number() || BLOCKS.contains(&list))
        && PAYLOADS.iter().all(|name| is_blank(&entry[name]))
}

fn new_entry(list: &str, entry: &Value) -> Joined {
    if is_piece(list, entry) {
        Joined::first(list, entry)
    } else {
        Joined::Whole(entry.clone())
    }
}

fn add_entry(all: &mut Vec<Joined>, list: &str, entry: &Value) {
    let continues = |known: &Joined| {
        let agrees = |name| {
            let (old, new) = (known.field(name).text(), text(&entry[name]));
            old.is_empty() || new.is_empty() || old == new
        };
        // A signature ends its block, even though OpenRouter gives the next block the same index.
        let has_words = !is_blank(&entry["text"]) || !is_blank(&entry["thinking"]);
        let is_closed = has_words && !known.field("signature").text().is_empty();
        is_piece(list, entry)
            && matches!(known, Joined::Object(_))
            && agrees("type")
            && agrees("id")
            && !is_closed
    };
    let mut open = all.iter_mut().rev().take(OPEN_ENTRIES);
    match open.find(|known| known.field("index").to_value() == entry["index"]) {
        Some(known) if continues(known) => known.add(list, entry),
        _ => all.push(new_entry(list, entry)),
    }
}

/// Appends base64 data, such as audio, by re-encoding the padded end, because decoders stop at padding.
fn append_base64(all: &mut String, more: &str) -> Option<()> {
    let at = all.len().checked_sub(4).filter(|_| all.ends_with('='))?;
    let mut bytes = BASE64_STANDARD.decode(all.get(at..)?).ok()?;
    BASE64_STANDARD.decode_vec(more, &mut bytes).ok()?;
    all.truncate(at);
    BASE64_STANDARD.encode_string(bytes, all);
    Some(())
}

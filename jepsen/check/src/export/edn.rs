//! Exports histories in Jepsen's EDN format, one op map after another, for knossos and elle.
//!
//! `history.edn` has the complete operations. Each `independent/KEY/history.edn` has one register with the bare values
//! that knossos' models expect: `:read` of a value or `nil`, `:write` of a value, `:cas` of `[from to]`. A delete
//! writes `nil`.
//!
//! Names that are not valid EDN keywords become strings. Numbers are unchanged, and times are in nanoseconds.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde_json::{Value, json};

use crate::history::{Event, History, Kind, Process};

/// Maximum number of registers that get their own file.
const MAX_KEYS: usize = 500;

/// Writes a whole history.
///
/// # Errors
/// Returns the writer's I/O errors.
pub fn history(to: &mut dyn Write, history: &History) -> io::Result<()> {
    history.events.iter().try_for_each(|event| op(to, event))
}

/// Writes these events.
///
/// # Errors
/// Returns the writer's I/O errors.
pub fn events(to: &mut dyn Write, events: &[Event]) -> io::Result<()> {
    events.iter().try_for_each(|event| op(to, event))
}

fn op(to: &mut dyn Write, event: &Event) -> io::Result<()> {
    let kind = match event.kind {
        Kind::Invoke => "invoke",
        Kind::Ok => "ok",
        Kind::Fail => "fail",
        Kind::Info => "info",
    };
    write!(
        to,
        "{{:index {}, :time {}, :type :{kind}, :process ",
        event.index, event.time
    )?;
    match event.process {
        Process::Client(process) => write!(to, "{process}")?,
        Process::Nemesis(_) => write!(to, ":nemesis")?,
    }
    write!(to, ", :f ")?;
    name(to, &event.f)?;
    write!(to, ", :value ")?;
    value(to, &event.value)?;
    if let Some(rev) = event.rev {
        write!(to, ", :rev {rev}")?;
    }
    for (field, text) in [
        ("node", &event.node),
        ("request", &event.request),
        ("error", &event.error),
    ] {
        if let Some(text) = text {
            write!(to, ", :{field} ")?;
            string(to, text)?;
        }
    }
    writeln!(to, "}}")
}

/// Writes a JSON value as EDN. Objects become maps with keyword keys.
///
/// # Errors
/// Returns the writer's I/O errors.
pub fn value(to: &mut dyn Write, from: &Value) -> io::Result<()> {
    match from {
        Value::Null => write!(to, "nil"),
        Value::Bool(bool) => write!(to, "{bool}"),
        Value::Number(number) => write!(to, "{number}"),
        Value::String(text) => string(to, text),
        Value::Array(items) => {
            write!(to, "[")?;
            for (at, item) in items.iter().enumerate() {
                if at > 0 {
                    write!(to, " ")?;
                }
                value(to, item)?;
            }
            write!(to, "]")
        }
        Value::Object(fields) => {
            write!(to, "{{")?;
            let sorted: std::collections::BTreeMap<_, _> = fields.iter().collect();
            for (at, (field, item)) in sorted.into_iter().enumerate() {
                if at > 0 {
                    write!(to, ", ")?;
                }
                name(to, field)?;
                write!(to, " ")?;
                value(to, item)?;
            }
            write!(to, "}}")
        }
    }
}

/// Writes `text` as a keyword if it is a valid keyword, otherwise as a string.
fn name(to: &mut dyn Write, text: &str) -> io::Result<()> {
    let starts = text.starts_with(|first: char| first.is_ascii_alphabetic());
    let plain = |char: char| char.is_ascii_alphanumeric() || "-_.?!*+".contains(char);
    if starts && text.chars().all(plain) {
        write!(to, ":{text}")
    } else {
        string(to, text)
    }
}

fn string(to: &mut dyn Write, text: &str) -> io::Result<()> {
    write!(to, "\"")?;
    for char in text.chars() {
        match char {
            '"' => write!(to, "\\\"")?,
            '\\' => write!(to, "\\\\")?,
            '\n' => write!(to, "\\n")?,
            '\r' => write!(to, "\\r")?,
            '\t' => write!(to, "\\t")?,
            other if other.is_control() => write!(to, "\\u{:04x}", other as u32)?,
            other => write!(to, "{other}")?,
        }
    }
    write!(to, "\"")
}

/// Splits the history by register, in the value format of knossos. The map's keys are directory names.
#[must_use]
pub fn independent(history: &History) -> BTreeMap<String, Vec<Event>> {
    let mut keys: BTreeMap<String, Vec<Event>> = BTreeMap::new();
    for event in &history.events {
        let stale = event.value.get("stale").and_then(Value::as_bool).unwrap_or(false);
        let Some(key) = event.value.get("key").and_then(Value::as_str).filter(|_| !stale) else {
            continue;
        };
        let Some((f, bare)) = bare(event) else { continue };
        let folder = folder(key);
        if keys.len() == MAX_KEYS && !keys.contains_key(&folder) {
            continue;
        }
        let events = keys.entry(folder).or_default();
        let index = events.len() as u64;
        events.push(Event {
            index,
            f: f.into(),
            value: bare,
            ..event.clone()
        });
    }
    keys
}

/// Converts an event to the operation name and value that the register model of knossos expects.
fn bare(event: &Event) -> Option<(&'static str, Value)> {
    let field = |name: &str| event.value.get(name).cloned().unwrap_or(Value::Null);
    match event.f.as_str() {
        "read" if event.kind == Kind::Ok => Some(("read", field("value"))),
        "read" => Some(("read", Value::Null)),
        "write" => Some(("write", field("value"))),
        "cas" => Some(("cas", json!([field("from"), field("value")]))),
        "delete" => Some(("write", Value::Null)),
        _ => None,
    }
}

/// Converts a key to a directory name that cannot escape its parent directory.
fn folder(key: &str) -> String {
    let safe = |char: char| {
        if char.is_ascii_alphanumeric() || "-_".contains(char) {
            char
        } else {
            '_'
        }
    };
    let name: String = key.chars().take(100).map(safe).collect();
    if name == key && !name.is_empty() {
        return name;
    }
    // Append a hash, so that keys with the same sanitised name stay distinct.
    let sum = key.bytes().fold(0xcbf2_9ce4_8422_2325u64, |sum, byte| {
        (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{name}-{sum:016x}")
}

//! Writes a configuration as TOML or YAML, and compares two texts line by line.
//!
//! The writers keep the order of keys, which matters in a job's input, and escape every character that could control a
//! terminal. YAML strings are always quoted, so that YAML 1.1 tools do not read `no` as a boolean.

use serde_json::{Map, Value};

use crate::shared::output::escape::needs_escape;

/// A list is written one item per line if it is longer than this.
const WIDTH: usize = 80;
/// How many unchanged lines are shown around a changed one.
const CONTEXT: usize = 2;
/// The largest table that [`compare`] fills. Above it, all lines between the first and last change count as changed.
const CELLS_MAX: usize = 4_000_000;

fn is_special(symbol: char) -> bool {
    needs_escape(symbol)
        || matches!(
            symbol,
            '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
}

/// Quotes a string. TOML and YAML read the result alike.
fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for symbol in text.chars() {
        match symbol {
            '"' | '\\' => out.extend(['\\', symbol]),
            '\n' => out += "\\n",
            '\t' => out += "\\t",
            '\u{10000}'.. if is_special(symbol) => out += &format!("\\U{:08x}", u32::from(symbol)),
            _ if is_special(symbol) => out += &format!("\\u{:04x}", u32::from(symbol)),
            _ => out.push(symbol),
        }
    }
    out + "\""
}

fn key(name: &str) -> String {
    let reserved = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_bare = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !reserved.contains(&name.to_ascii_lowercase().as_str());
    if is_bare { name.to_owned() } else { quoted(name) }
}

/// Writes a value on one line. `equals` separates a key from its value.
fn inline(value: &Value, equals: &str) -> String {
    match value {
        Value::String(text) => quoted(text),
        Value::Array(items) => {
            let items = Vec::from_iter(items.iter().map(|item| inline(item, equals)));
            format!("[{}]", items.join(", "))
        }
        Value::Object(fields) if !fields.is_empty() => {
            let pair =
                |(name, value): (&String, &Value)| format!("{}{equals}{}", key(name), inline(value, equals));
            format!("{{ {} }}", Vec::from_iter(fields.iter().map(pair)).join(", "))
        }
        other => other.to_string(),
    }
}

/// Whether a text has several lines, and both formats can hold it without escapes.
fn is_block(text: &str) -> bool {
    let body = text.strip_suffix('\n').unwrap_or(text);
    text.contains('\n')
        && !body.is_empty()
        && body == body.trim()
        && !text.contains("'''")
        && !text.ends_with('\'')
        && !text.contains(|symbol| symbol != '\t' && is_special(symbol))
}

/// Writes the table at `path` as TOML. Kinds, objects and the work of a schedule get a header of their own.
pub(super) fn toml(path: &[&str], table: &Map<String, Value>) -> String {
    let has_sections = matches!(path, [] | [_] | ["schedules", _]);
    let (mut own, mut sections) = (String::new(), String::new());
    for (name, value) in table {
        let text = match (value, inline(value, " = ")) {
            (Value::Object(inner), _) if has_sections => {
                sections += &toml(&[path, &[name.as_str()]].concat(), inner);
                continue;
            }
            (Value::String(text), _) if is_block(text) => format!("'''\n{text}'''"),
            (Value::Array(items), line) if line.len() > WIDTH => {
                let items = items.iter().map(|item| format!("    {},\n", inline(item, " = ")));
                format!("[\n{}]", String::from_iter(items))
            }
            (_, line) => line,
        };
        own += &format!("{} = {text}\n", key(name));
    }
    if path.is_empty() || (own.is_empty() && !sections.is_empty()) {
        return own + &sections;
    }
    let header = Vec::from_iter(path.iter().map(|name| key(name))).join(".");
    let gap = if path.len() > 2 { "" } else { "\n" };
    format!("{gap}[{header}]\n{own}{sections}")
}

/// Writes a table as YAML, with each line after `indent`.
pub(super) fn yaml(indent: &str, table: &Map<String, Value>) -> String {
    let (mut out, deeper) = (String::new(), format!("{indent}  "));
    for (name, value) in table {
        let text = match (value, inline(value, ": ")) {
            (Value::Object(inner), _) if !inner.is_empty() => format!("\n{}", yaml(&deeper, inner)),
            (Value::String(text), _) if is_block(text) => {
                let lines = text.lines().map(|line| match line {
                    "" => "\n".to_owned(),
                    line => format!("{deeper}{line}\n"),
                });
                let strip = if text.ends_with('\n') { "" } else { "-" };
                format!(" |{strip}\n{}", String::from_iter(lines))
            }
            (Value::Array(items), line) if line.len() > WIDTH => {
                let items = items
                    .iter()
                    .map(|item| format!("{deeper}- {}\n", inline(item, ": ")));
                format!("\n{}", String::from_iter(items))
            }
            (_, line) => format!(" {line}\n"),
        };
        let gap = if indent.is_empty() && value.is_object() {
            "\n"
        } else {
            ""
        };
        out += &format!("{gap}{indent}{}:{text}", key(name));
    }
    out
}

/// Returns the changed lines, each after `-` or `+`, with the unchanged lines around them after a space.
pub(super) fn compare<'a>(before: &[&'a str], after: &[&'a str]) -> Vec<(char, &'a str)> {
    let head = before
        .iter()
        .zip(after)
        .take_while(|(old, new)| old == new)
        .count();
    let ends = before[head..].iter().rev().zip(after[head..].iter().rev());
    let tail = ends.take_while(|(old, new)| old == new).count();
    let (old, new) = (
        &before[head..before.len() - tail],
        &after[head..after.len() - tail],
    );
    // `common[i * width + j]` is the length of the longest common subsequence of `old[i..]` and `new[j..]`.
    let (width, mut common) = (new.len() + 1, Vec::new());
    if old.len() * new.len() <= CELLS_MAX {
        common = vec![0_u32; (old.len() + 1) * width];
        for (i, j) in (0..old.len())
            .rev()
            .flat_map(|i| (0..new.len()).rev().map(move |j| (i, j)))
        {
            let at = i * width + j;
            let same = u32::from(old[i] == new[j]) + common[at + width + 1];
            common[at] = same.max(common[at + width]).max(common[at + 1]);
        }
    }
    let mut all = Vec::from_iter(before[..head].iter().map(|line| (' ', *line)));
    let (mut i, mut j) = (0, 0);
    while i < old.len() || j < new.len() {
        let at = i * width + j;
        if old.get(i) == new.get(j) {
            all.push((' ', old[i]));
            (i, j) = (i + 1, j + 1);
        } else if j == new.len() || (i < old.len() && common.get(at + width) >= common.get(at + 1)) {
            all.push(('-', old[i]));
            i += 1;
        } else {
            all.push(('+', new[j]));
            j += 1;
        }
    }
    all.extend(before[before.len() - tail..].iter().map(|line| (' ', *line)));
    let mut shown = Vec::new();
    for (at, line) in all.iter().enumerate() {
        let near = &all[at.saturating_sub(CONTEXT)..all.len().min(at + CONTEXT + 1)];
        if near.iter().any(|(sign, _)| *sign != ' ') {
            shown.push(*line);
        } else if shown.last() != Some(&(' ', "...")) {
            shown.push((' ', "..."));
        }
    }
    shown
}

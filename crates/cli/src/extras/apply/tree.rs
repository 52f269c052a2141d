//! Parses TOML and YAML into one tree of [`Node`]s, each with its line.
//!
//! A scalar keeps the text that the author typed, so the label `1.10` does not become `1.1`. The size of the tree is
//! bounded, also if YAML aliases repeat parts of it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;

use palyra_host::text::explain;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use toml::de::{DeTable, DeValue};

/// The most bytes that a YAML file may expand to. Each value counts [`NODE_COST`] bytes more than its text.
const EXPANDED_MAX: usize = 16 << 20;
const NODE_COST: usize = 32;
/// The most open brackets in a YAML file. The parser's time grows with the square of this number.
const BRACKETS_MAX: usize = 1000;

/// A value in a file.
#[derive(Debug, Clone)]
pub(super) struct Node {
    /// Counted from 1. The line of a value in a table is that of its key.
    pub(super) line: usize,
    pub(super) shape: Shape,
}

#[derive(Debug, Clone)]
pub(super) enum Shape {
    Null,
    /// The text as typed, without quotes, and its meaning as JSON.
    Scalar(String, Value),
    List(Vec<Node>),
    /// In the order of the file. No key occurs twice.
    Table(Vec<(String, Node)>),
}

/// A line, and the reason why it is wrong.
pub(super) type Mistake = (usize, String);

impl Node {
    pub(super) fn text(line: usize, text: &str) -> Node {
        let shape = Shape::Scalar(text.to_owned(), text.into());
        Node { line, shape }
    }

    pub(super) fn to_json(&self) -> Value {
        match &self.shape {
            Shape::Null => Value::Null,
            Shape::Scalar(_, value) => value.clone(),
            Shape::List(items) => items.iter().map(Node::to_json).collect(),
            Shape::Table(entries) => {
                let entries = entries.iter().map(|(key, node)| (key.clone(), node.to_json()));
                Value::Object(entries.collect())
            }
        }
    }
}

/// A text with the offsets at which its lines start.
struct Lines<'a> {
    text: &'a str,
    starts: Vec<usize>,
}

impl<'a> Lines<'a> {
    fn of(text: &'a str) -> Lines<'a> {
        let later = text.match_indices('\n').map(|(at, _)| at + 1);
        let starts = std::iter::once(0).chain(later.filter(|at| *at < text.len()));
        Lines {
            text,
            starts: starts.collect(),
        }
    }

    fn at(&self, offset: usize) -> usize {
        self.starts.partition_point(|start| *start <= offset)
    }

    fn mistake(&self, offset: usize, message: &str) -> Mistake {
        let line = self.at(offset);
        let rest = &self.text[self.starts[line - 1]..];
        (line, explain(message, rest, Some(0..0)))
    }
}

/// Whether a text without a file name is YAML. The first line that is not a comment decides.
pub(super) fn looks_like_yaml(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_some_and(|line| !line.starts_with('[') && line.matches(['=', ':']).next() != Some("="))
}

/// Parses a TOML document, or returns its syntax errors.
pub(super) fn toml(text: &str) -> Result<Vec<Node>, Vec<Mistake>> {
    let (lines, (table, errors)) = (Lines::of(text), DeTable::parse_recoverable(text));
    let mut mistakes = BTreeMap::new();
    for error in &errors {
        let offset = error.span().map_or(0, |span| span.start);
        let mut message = format!("invalid TOML: {}", error.message());
        if message.contains("unicode") || message.contains("escape") {
            message += "; put a value that has a backslash in single quotes";
        }
        (mistakes.entry(lines.at(offset))).or_insert_with(|| lines.mistake(offset, &message));
    }
    if !mistakes.is_empty() {
        return Err(mistakes.into_values().collect());
    }
    let shape = toml_table(table.get_ref(), &lines);
    Ok(vec![Node { line: 1, shape }])
}

fn toml_table(table: &DeTable<'_>, lines: &Lines<'_>) -> Shape {
    let mut entries = BTreeMap::new();
    for (key, value) in table {
        let start = key.span().start;
        entries.insert(start, (key.get_ref().to_string(), toml_node(value, start, lines)));
    }
    Shape::Table(entries.into_values().collect())
}

fn toml_node(value: &toml::Spanned<DeValue<'_>>, start: usize, lines: &Lines<'_>) -> Node {
    let scalar = |meaning: Option<Value>| {
        let typed = lines.text.get(value.span()).unwrap_or_default();
        let meaning = meaning.filter(|meaning| !meaning.is_null());
        Shape::Scalar(typed.to_owned(), meaning.unwrap_or_else(|| typed.into()))
    };
    let shape = match value.get_ref() {
        DeValue::String(text) => Node::text(0, text).shape,
        DeValue::Integer(it) => scalar(i64::from_str_radix(it.as_str(), it.radix()).ok().map(Value::from)),
        DeValue::Float(it) => scalar(it.as_str().parse::<f64>().ok().map(Value::from)),
        DeValue::Boolean(flag) => scalar(Some((*flag).into())),
        DeValue::Datetime(_) => scalar(None),
        DeValue::Array(items) => {
            let items = items.iter().map(|item| toml_node(item, item.span().start, lines));
            Shape::List(items.collect())
        }
        DeValue::Table(table) => toml_table(table, lines),
    };
    let line = lines.at(start);
    Node { line, shape }
}

/// Parses all documents of a YAML file, or returns its first syntax error or its repeated keys.
pub(super) fn yaml(text: &str) -> Result<Vec<Node>, Vec<Mistake>> {
    let (lines, mut open) = (Lines::of(text), 0_usize);
    for (at, bracket) in text.match_indices(['[', '{', ']', '}']) {
        open = match bracket {
            "[" | "{" => open + 1,
            _ => open.saturating_sub(1),
        };
        if open > BRACKETS_MAX {
            return Err(vec![lines.mistake(at, "the brackets are nested too deeply")]);
        }
    }
    let first = Shapes {
        lines: &lines,
        line: &Cell::new(1),
        spent: &Cell::new(0),
    };
    let (mut documents, mut mistakes) = (Vec::new(), Vec::new());
    let parser = || serde_yaml_ng::Deserializer::from_str(text);
    // The parser reports either the type of a scalar or its text, so each document is read twice.
    for (once, again) in parser().zip(parser()) {
        let parsed = first.deserialize(once).and_then(|mut node| {
            Texts(&mut node).deserialize(again)?;
            Ok(node)
        });
        let mut node = parsed.map_err(|error| vec![yaml_mistake(&error, &lines, first.line.get())])?;
        merge(&mut node, &mut mistakes);
        documents.push(node);
    }
    if mistakes.is_empty() {
        Ok(documents)
    } else {
        Err(mistakes)
    }
}

fn yaml_mistake(error: &serde_yaml_ng::Error, lines: &Lines<'_>, last_line: usize) -> Mistake {
    let line = error.location().map_or(last_line, |place| place.line());
    let offset = lines.starts[line.clamp(1, lines.starts.len()) - 1];
    let (line, message) = lines.mistake(offset, &format!("invalid YAML: {error}"));
    let typed = lines.text.lines().nth(line - 1).unwrap_or_default();
    let hint = if message.contains("repetition limit") {
        "; the aliases expand to too many values"
    } else if typed.starts_with('\t') {
        "; indent with spaces, not tabs"
    } else if [": *", ": @", ": %", ": !", "[*", "- *"]
        .iter()
        .any(|start| typed.contains(start))
    {
        "; put a value that starts with *, @, % or ! in quotes"
    } else {
        ""
    };
    (line, message + hint)
}

/// Replaces each merge key (`<<`) by the entries that it names, and reports repeated keys.
fn merge(node: &mut Node, mistakes: &mut Vec<Mistake>) {
    let entries = match &mut node.shape {
        Shape::List(items) => return items.iter_mut().for_each(|item| merge(item, mistakes)),
        Shape::Table(entries) => entries,
        _ => return,
    };
    let (mut seen, mut bases) = (BTreeMap::new(), Vec::new());
    for (key, mut value) in std::mem::take(entries) {
        merge(&mut value, mistakes);
        match (seen.insert(key.clone(), value.line), value.shape) {
            (Some(first), _) => mistakes.push((value.line, format!("`{key}` is already on line {first}"))),
            (None, Shape::List(items)) if key == "<<" => bases = items,
            (None, shape @ Shape::Table(_)) if key == "<<" => bases.push(Node { shape, ..value }),
            (None, shape) => entries.push((key, Node { shape, ..value })),
        }
    }
    for base in bases {
        let Shape::Table(inherited) = base.shape else {
            mistakes.push((base.line, "`<<` needs a table, such as *defaults".to_owned()));
            continue;
        };
        entries.extend((inherited.into_iter()).filter(|(key, _)| seen.insert(key.clone(), 0).is_none()));
    }
}

/// The first pass over YAML, which builds the tree.
///
/// The parser has no spans. But it lends most keys and strings straight from the input, so their address gives their
/// line. Any other value gets the line of the last such string.
#[derive(Clone, Copy)]
struct Shapes<'a> {
    lines: &'a Lines<'a>,
    line: &'a Cell<usize>,
    spent: &'a Cell<usize>,
}

impl Shapes<'_> {
    fn node<E: de::Error>(self, line: usize, shape: Shape) -> Result<Node, E> {
        let length = match &shape {
            Shape::Scalar(text, _) => text.len(),
            _ => 0,
        };
        self.spent.set(self.spent.get() + NODE_COST + length);
        if self.spent.get() > EXPANDED_MAX {
            return Err(E::custom(
                "the file, with its aliases, expands to too many values",
            ));
        }
        Ok(Node { line, shape })
    }

    fn scalar<E: de::Error>(self, meaning: Value) -> Result<Node, E> {
        self.node(self.line.get(), Shape::Scalar(String::new(), meaning))
    }
}

impl<'de> DeserializeSeed<'de> for Shapes<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Node, D::Error> {
        from.deserialize_any(self)
    }
}

/// Reads a key as text, even if it looks like a number or a boolean.
struct Key<'a>(Shapes<'a>);

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Node, D::Error> {
        from.deserialize_str(self.0)
    }
}

impl<'de> Visitor<'de> for Shapes<'_> {
    type Value = Node;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a plain value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Node, E> {
        self.node(self.line.get(), Shape::Null)
    }

    fn visit_none<E: de::Error>(self) -> Result<Node, E> {
        self.visit_unit()
    }

    fn visit_bool<E: de::Error>(self, flag: bool) -> Result<Node, E> {
        self.scalar(flag.into())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Node, E> {
        self.scalar(number.into())
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Node, E> {
        self.scalar(number.into())
    }

    fn visit_i128<E: de::Error>(self, number: i128) -> Result<Node, E> {
        self.visit_f64(number as f64)
    }

    fn visit_u128<E: de::Error>(self, number: u128) -> Result<Node, E> {
        self.visit_f64(number as f64)
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Node, E> {
        self.scalar(number.into())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Node, E> {
        self.node(self.line.get(), Node::text(0, text).shape)
    }

    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Node, E> {
        let offset = (text.as_ptr().addr()).wrapping_sub(self.lines.text.as_ptr().addr());
        if offset < self.lines.text.len() {
            self.line.set(self.lines.at(offset));
        }
        self.visit_str(text)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Node, A::Error> {
        let (line, mut items) = (self.line.get(), Vec::new());
        while let Some(item) = from.next_element_seed(self)? {
            items.push(item);
        }
        self.node(line, Shape::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Node, A::Error> {
        let mut entries: Vec<(String, Node)> = Vec::new();
        while let Some(Node { line, shape }) = from.next_key_seed(Key(self))? {
            if let Shape::Scalar(key, _) = shape {
                let shape = from.next_value_seed(self)?.shape;
                entries.push((key, Node { line, shape }));
            }
        }
        let line = entries.first().map_or(self.line.get(), |(_, first)| first.line);
        self.node(line, Shape::Table(entries))
    }
}

/// The second pass over YAML, which fills in the text of numbers and booleans.
struct Texts<'a>(&'a mut Node);

impl<'de> DeserializeSeed<'de> for Texts<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        match &mut self.0.shape {
            Shape::Scalar(text, _) => *text = de::Deserialize::deserialize(from)?,
            _ => from.deserialize_any(self)?,
        }
        Ok(())
    }
}

impl<'de> Visitor<'de> for Texts<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("the same value as in the first pass")
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        if let Shape::List(items) = &mut self.0.shape {
            for item in items {
                from.next_element_seed(Texts(item))?;
            }
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        if let Shape::Table(entries) = &mut self.0.shape {
            for (_, value) in entries {
                from.next_key::<IgnoredAny>()?;
                from.next_value_seed(Texts(value))?;
            }
        }
        Ok(())
    }
}

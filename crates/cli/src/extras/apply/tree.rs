//! The tree of [`Node`]s that every file format is parsed into, its limits, and the reader of TOML.
//!
//! A scalar keeps the text that the author typed, so the label `1.10` does not become `1.1`. Both readers count values
//! and levels while they scan, and stop at the first one past a limit.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::rc::Rc;

use palyra_host::text::explain;
use serde_json::Value;
use toml::de::{DeTable, DeValue};
use toml_parser::lexer::TokenKind;

/// The most bytes that a file may expand to. Each value counts [`NODE_COST`] bytes more than its text.
pub(super) const EXPANDED_MAX: usize = 16 << 20;
pub(super) const NODE_COST: usize = 32;
/// The most lists and tables around a value. Functions that walk the tree are recursive.
pub(super) const DEPTH_MAX: usize = 128;
pub(super) const TOO_MANY: &str =
    "the file expands to too many values; divide it, or repeat less with aliases";
pub(super) const TOO_DEEP: &str = "the lists and tables are nested too deeply; the limit is 128 levels";
/// A larger TOML file reports only its first syntax error, because each byte can be one.
const ALL_ERRORS_MAX: usize = 128 << 10;

/// A value in a file. Clones share their content, so a YAML alias copies nothing.
#[derive(Debug, Clone)]
pub(super) struct Node {
    /// Counted from 1. The line of a value in a table is that of its key.
    pub(super) line: usize,
    pub(super) shape: Shape,
}

#[derive(Debug, Clone)]
pub(super) enum Shape {
    Null,
    /// The text as typed, without quotes. A number or a boolean also has its spelling in JSON.
    Scalar(Rc<str>, Option<Rc<str>>),
    List(Rc<[Node]>),
    /// In the order of the file. No key occurs twice.
    Table(Rc<[(Rc<str>, Node)]>),
}

/// A line, and the reason why it is wrong.
pub(super) type Mistake = (usize, String);

impl Node {
    pub(super) fn text(line: usize, text: &str) -> Node {
        let shape = Shape::Scalar(text.into(), None);
        Node { line, shape }
    }

    /// Appends the value as compact JSON. Numbers keep their digits, and keys their order.
    pub(super) fn write_json(&self, out: &mut String) {
        match &self.shape {
            Shape::Null => out.push_str("null"),
            Shape::Scalar(_, Some(literal)) => out.push_str(literal),
            Shape::Scalar(text, None) => drop(write!(out, "{}", Value::from(&**text))),
            Shape::List(items) => {
                out.push('[');
                for (at, item) in items.iter().enumerate() {
                    out.extend((at > 0).then_some(','));
                    item.write_json(out);
                }
                out.push(']');
            }
            Shape::Table(entries) => {
                out.push('{');
                for (at, (key, value)) in entries.iter().enumerate() {
                    out.extend((at > 0).then_some(','));
                    let _ = write!(out, "{}:", Value::from(&**key));
                    value.write_json(out);
                }
                out.push('}');
            }
        }
    }

    /// The value with each fraction rounded to the nearest `f64`. Not for a job's input.
    pub(super) fn to_json(&self) -> Value {
        match &self.shape {
            Shape::Null => Value::Null,
            Shape::Scalar(text, None) => Value::from(&**text),
            Shape::Scalar(_, Some(literal)) => match serde_json::from_str::<Value>(literal) {
                Ok(exact) if !exact.is_f64() => exact,
                _ => literal.parse::<f64>().ok().into(),
            },
            Shape::List(items) => items.iter().map(Node::to_json).collect(),
            Shape::Table(entries) => (entries.iter().map(|(key, node)| (&**key, node.to_json()))).collect(),
        }
    }
}

/// Spells a number of YAML or TOML as JSON. Decimal digits are kept, except for leading zeros.
pub(super) fn json_number(text: &str) -> Option<String> {
    let sign = if text.starts_with('-') { "-" } else { "" };
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let radix = match text.as_bytes() {
        [b'0', b'x', ..] => 16,
        [b'0', b'o', ..] => 8,
        [b'0', b'b', ..] => 2,
        [b'0'..=b'9' | b'.', ..] => 10,
        _ => return None,
    };
    if radix != 10 {
        let number = u128::from_str_radix(&text[2..], radix).ok();
        return (number.filter(|_| !text.contains('+'))).map(|number| format!("{sign}{number}"));
    }
    text.parse::<f64>().ok()?;
    let (digits, exponent) = text.split_at(text.find(['e', 'E']).unwrap_or(text.len()));
    let digits = digits.trim_start_matches('0');
    let before = if digits.is_empty() || digits.starts_with('.') {
        "0"
    } else {
        ""
    };
    let after = if digits.ends_with('.') { "0" } else { "" };
    Some([sign, before, digits, after, exponent].concat())
}

/// A text with the offsets at which its lines start.
pub(super) struct Lines<'a> {
    text: &'a str,
    starts: Vec<usize>,
}

impl<'a> Lines<'a> {
    pub(super) fn of(text: &'a str) -> Lines<'a> {
        let later = text.match_indices('\n').map(|(at, _)| at + 1);
        let starts = std::iter::once(0).chain(later.filter(|at| *at < text.len()));
        Lines {
            text,
            starts: starts.collect(),
        }
    }

    pub(super) fn at(&self, offset: usize) -> usize {
        self.starts.partition_point(|start| *start <= offset)
    }

    pub(super) fn mistake(&self, offset: usize, message: &str) -> Mistake {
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

/// Checks the limits on the tokens. The TOML parser has none on the size of its tree, and limits the depth of keys and
/// of brackets only separately.
fn measure_toml(lines: &Lines<'_>) -> Result<(), Mistake> {
    use TokenKind::{
        Comma, Dot, Equals, LeftCurlyBracket, LeftSquareBracket, Newline, RightCurlyBracket,
        RightSquareBracket,
    };
    // The closing token of each open bracket, and the depth inside it.
    let mut open: Vec<(TokenKind, usize)> = Vec::new();
    let (mut section, mut depth, mut dots, mut values, mut is_value) = (1, 1, 0, 0, false);
    for token in toml_parser::Source::new(lines.text).lex() {
        match token.kind() {
            // The dot of a fraction is dropped again at the end of its value.
            Dot => dots += 1,
            RightSquareBracket if !is_value && dots > 0 => {
                (section, depth, values, dots) = (1 + dots, 1 + dots, values + 2 * dots, 0);
            }
            // The first part of a header counts like the others, which follow a dot.
            LeftSquareBracket if !is_value => dots += 1,
            kind @ (Equals | LeftSquareBracket | LeftCurlyBracket) => {
                (depth, values, dots, is_value) = (depth + dots, values + 2 * dots + 1, 0, true);
                if kind != Equals {
                    depth += 1;
                    open.push((
                        if kind == LeftCurlyBracket {
                            RightCurlyBracket
                        } else {
                            RightSquareBracket
                        },
                        depth,
                    ));
                }
            }
            Newline if open.is_empty() => (depth, dots, is_value) = (section, 0, false),
            kind @ (Comma | RightSquareBracket | RightCurlyBracket) => {
                values += usize::from(kind == Comma && matches!(open.last(), Some((RightSquareBracket, _))));
                open.pop_if(|(closing, _)| *closing == kind);
                (depth, dots) = (open.last().map_or(section, |(_, inside)| *inside), 0);
            }
            _ => continue,
        }
        let is_deep = depth + dots > DEPTH_MAX;
        if is_deep || values > EXPANDED_MAX / NODE_COST {
            let cause = if is_deep { TOO_DEEP } else { TOO_MANY };
            return Err((lines.at(token.span().start()), cause.to_owned()));
        }
    }
    Ok(())
}

/// Parses a TOML document, or returns its syntax errors.
pub(super) fn toml(text: &str) -> Result<Vec<Node>, Vec<Mistake>> {
    let lines = Lines::of(text);
    measure_toml(&lines).map_err(|mistake| vec![mistake])?;
    let errors = match DeTable::parse(text) {
        Ok(table) => {
            let shape = toml_table(table.get_ref(), &lines);
            return Ok(vec![Node { line: 1, shape }]);
        }
        Err(first) if text.len() > ALL_ERRORS_MAX => vec![first],
        Err(_) => DeTable::parse_recoverable(text).1,
    };
    let mut mistakes = BTreeMap::new();
    for error in &errors {
        let offset = error.span().map_or(0, |span| span.start);
        let mut message = format!("invalid TOML: {}", error.message());
        if message.contains("unicode") || message.contains("escape") {
            message += "; put a value that has a backslash in single quotes";
        }
        (mistakes.entry(lines.at(offset))).or_insert_with(|| lines.mistake(offset, &message));
    }
    Err(mistakes.into_values().collect())
}

fn toml_table(table: &DeTable<'_>, lines: &Lines<'_>) -> Shape {
    let mut entries = BTreeMap::new();
    for (key, value) in table {
        let start = key.span().start;
        entries.insert(
            start,
            (Rc::from(&**key.get_ref()), toml_node(value, start, lines)),
        );
    }
    Shape::Table(entries.into_values().collect())
}

fn toml_node(value: &toml::Spanned<DeValue<'_>>, start: usize, lines: &Lines<'_>) -> Node {
    let typed = || lines.text.get(value.span()).unwrap_or_default();
    let scalar = |literal: Option<String>| Shape::Scalar(typed().into(), literal.map(Rc::from));
    let shape = match value.get_ref() {
        DeValue::String(text) => Node::text(0, text).shape,
        DeValue::Integer(_) | DeValue::Float(_) => scalar(json_number(&typed().replace('_', ""))),
        DeValue::Boolean(flag) => scalar(Some(flag.to_string())),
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

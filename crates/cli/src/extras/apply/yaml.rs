//! Reads YAML and JSON into [`Node`]s.
//!
//! The parser reports events with their positions. This module resolves types, aliases and merge keys. An alias counts
//! against the limits with the full size and depth of its anchor, although it shares the anchor's memory.

use std::collections::BTreeMap;
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, Tag};
use serde::de::IgnoredAny;

use super::tree::{
    DEPTH_MAX, EXPANDED_MAX, Lines, Mistake, NODE_COST, Node, Shape, TOO_DEEP, TOO_MANY, json_number,
};

/// After this many bytes, a file is not parsed again for another [`repair`].
const REPARSED_MAX: usize = 1 << 20;
const QUOTE_IT: &str = "put a value that starts with *, @, % or ! in quotes";

/// A complete value, with its size and depth as if its aliases were written out.
#[derive(Clone)]
struct Built {
    node: Node,
    /// The text of a scalar, which is used if the scalar is a key.
    text: Option<Rc<str>>,
    size: usize,
    depth: usize,
}

/// A list or table whose end has not been read yet.
#[derive(Default)]
struct Open {
    line: usize,
    anchor: usize,
    is_table: bool,
    /// [`Builder::size`] before it started.
    start: usize,
    depth: usize,
    /// The key that waits for its value, and its line.
    key: Option<(Rc<str>, usize)>,
    /// Whether it has a `<<` that is an ordinary key.
    is_literal: bool,
    items: Vec<Node>,
    entries: Vec<(Rc<str>, Node)>,
}

#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    /// By the parser's number for the anchor. `None` until its value is complete.
    anchors: Vec<Option<Built>>,
    /// The expanded size of the file so far.
    size: usize,
    /// The size of all keys that `<<` has copied. Nested merges copy a key several times.
    merged: usize,
    documents: Vec<Node>,
    mistakes: Vec<Mistake>,
}

/// Parses all documents of a file, or returns its first syntax error or its repeated keys.
///
/// Valid JSON is read as JSON, because YAML refuses some of its characters and long keys. `is_json` only selects whose
/// syntax error is reported, so a `.json` file may have YAML's comments.
pub(super) fn read(text: &str, is_json: bool) -> Result<Vec<Node>, Vec<Mistake>> {
    let Err(not_json) = serde_json::from_str::<IgnoredAny>(text) else {
        return json(text);
    };
    let mut text = text.to_owned();
    let mut reparsed = 0;
    loop {
        let error = match yaml(&text) {
            Ok(parsed) => return parsed,
            Err(error) => error,
        };
        let at = error.marker().byte_offset().unwrap_or(0).min(text.len());
        if reparsed <= REPARSED_MAX && repair(&mut text, at, error.kind()).is_some() {
            reparsed += text.len();
            continue;
        }
        let lines = Lines::of(&text);
        return Err(vec![match error.kind() {
            ErrorKind::RecursionLimitExceeded => (lines.at(at), TOO_DEEP.to_owned()),
            _ if is_json => (
                not_json.line().min(lines.at(text.len())),
                format!("invalid JSON: {not_json}"),
            ),
            cause => lines.mistake(at, &format!("invalid YAML: {cause}{}", hint(&text, lines.at(at)))),
        }]);
    }
}

/// Splits valid JSON into its values. `serde_json` reports neither their positions nor the digits of a number.
fn json(text: &str) -> Result<Vec<Node>, Vec<Mistake>> {
    let mut builder = Builder::default();
    let mut line = 1;
    let mut rest = text;
    while let Some(first) = rest.as_bytes().first() {
        let mut length = 1;
        let added = match first {
            b'[' | b'{' => builder.start(*first == b'{', line, 0),
            b']' | b'}' => builder.end(),
            b'"' => {
                let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                let lone_surrogate = || {
                    vec![(
                        line,
                        "invalid JSON: a string has half of a surrogate pair".to_owned(),
                    )]
                };
                let text = Rc::<str>::from(strings.next().and_then(Result::ok).ok_or_else(lone_surrogate)?);
                length = strings.byte_offset();
                builder.scalar(Shape::Scalar(text.clone(), None), text, true, line, 0)
            }
            b',' | b':' | ..=b' ' => {
                if *first == b'\n' {
                    line += 1;
                }
                Ok(())
            }
            _ => {
                let is_delimiter = |byte: u8| matches!(byte, b',' | b']' | b'}' | ..=b' ');
                length = rest.bytes().position(is_delimiter).unwrap_or(rest.len());
                let text = Rc::<str>::from(&rest[..length]);
                let shape = if *first == b'n' {
                    Shape::Null
                } else {
                    Shape::Scalar(text.clone(), Some(text.clone()))
                };
                builder.scalar(shape, text, false, line, 0)
            }
        };
        added.map_err(|cause| vec![(line, cause)])?;
        rest = &rest[length..];
    }
    builder.finish()
}

fn yaml(text: &str) -> Result<Result<Vec<Node>, Vec<Mistake>>, ScanError> {
    // With these options, the parser agrees with libyaml, on which most YAML tools are built.
    let options = granit_parser::options! {
        block_scalar_eof_without_line_feed: true,
        bom_inside_document_as_content: true,
    };
    let lines = Lines::of(text);
    let mut builder = Builder::default();
    for event in Parser::new_from_str_with_options(text, options) {
        let (event, span) = event?;
        let line = lines.at(span.start.byte_offset().unwrap_or(0));
        if let Err(cause) = builder.event(event, line) {
            return Ok(Err(vec![(line, cause)]));
        }
    }
    Ok(builder.finish())
}

/// Rewrites a form that libyaml accepts and YAML 1.2 does not, if the error at `at` is one. Lines keep their numbers.
fn repair(text: &mut String, at: usize, error: &ErrorKind) -> Option<()> {
    let (before, rest) = text.split_at_checked(at)?;
    match error {
        // "a"#comment
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => text.insert(at, ' '),
        // [cat, -]
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if rest.starts_with('-') => {
            text.replace_range(at..=at, "'-'");
        }
        // Two files that start with %YAML, joined without `...`.
        ErrorKind::MissingDocumentEndBeforeDirective if rest.starts_with("%YAML") => text.insert(at, '#'),
        // Lines inside brackets that are indented with tabs, as pasted JSON often is.
        ErrorKind::TabInBlockIndentation
            if before.trim_end().ends_with(['[', '{', ',']) || rest.starts_with([']', '}']) =>
        {
            let start = before.rfind('\n')? + 1;
            let lines = text[start..].split_inclusive('\n');
            let spaced = String::from_iter(lines.map_while(|line| {
                let content = line.trim_start_matches([' ', '\t']);
                let indent = &line[..line.len() - content.len()];
                indent.contains('\t').then(|| " ".repeat(indent.len()) + content)
            }));
            spaced.chars().next()?;
            text.replace_range(start..start + spaced.len(), &spaced);
        }
        // *alias: value. YAML 1.2 reads the colon as a part of the name.
        ErrorKind::UnknownAnchor | ErrorKind::SimpleKeyExpected => {
            let name = rest.strip_prefix('*')?.split(char::is_whitespace).next()?;
            let name = name.strip_suffix(':').filter(|name| !name.is_empty())?;
            text.insert(at + 1 + name.len(), ' ');
        }
        _ => return None,
    }
    Some(())
}

fn hint(text: &str, line: usize) -> String {
    let typed = text.lines().nth(line - 1).unwrap_or_default();
    let is_unquoted = [": *", ": @", ": %", ": !", "[*", "- *"].map(|start| typed.contains(start));
    if typed.starts_with('\t') {
        "; indent with spaces, not tabs".to_owned()
    } else if is_unquoted.contains(&true) {
        format!("; {QUOTE_IT}")
    } else {
        String::new()
    }
}

/// The name of one of YAML's own tags, such as `int` for `!!int`. Any other global tag counts as `str`.
fn tag_name(tag: &Tag) -> Result<&str, String> {
    if tag.handle().starts_with('!') || (tag.handle().is_empty() && tag.suffix().starts_with('!')) {
        return Err(format!(
            "invalid YAML: tags such as !name are not supported; {QUOTE_IT}"
        ));
    }
    Ok(tag.core_suffix().unwrap_or("str"))
}

/// Finds the type of a scalar by the core schema of YAML 1.2.
fn resolve(text: &Rc<str>, is_plain: bool, tag: Option<&Tag>) -> Result<Shape, String> {
    let wanted = tag.map(tag_name).transpose()?.or((!is_plain).then_some("str"));
    let allows = |name: &str| wanted.is_none_or(|wanted| wanted == name);
    let literal = match &**text {
        "" | "~" | "null" | "Null" | "NULL" if allows("null") => return Ok(Shape::Null),
        "true" | "True" | "TRUE" | "false" | "False" | "FALSE" if allows("bool") => Some(text.to_lowercase()),
        _ if allows("int") || allows("float") => json_number(text),
        _ => None,
    };
    // A postcode such as 01234, a phone number such as +420123456789 and a commit such as 1234e567 stay text.
    let is_text = || match text.trim_start_matches(['+', '-']).as_bytes() {
        digits @ [_, _, _, _, _, _, _, ..]
            if text.starts_with('+') && digits.iter().all(u8::is_ascii_digit) =>
        {
            true
        }
        [b'0', rest @ ..] if !rest.is_empty() && rest.iter().all(u8::is_ascii_digit) => true,
        _ => text.contains(['e', 'E']) && text.parse().is_ok_and(f64::is_infinite),
    };
    match (literal, wanted) {
        (None, Some(name @ ("null" | "bool" | "int" | "float"))) => {
            Err(format!("invalid YAML: the value does not have the type !!{name}"))
        }
        (Some(_), None) if is_text() => Ok(Shape::Scalar(text.clone(), None)),
        (literal, _) => Ok(Shape::Scalar(text.clone(), literal.map(Rc::from))),
    }
}

impl Builder {
    fn event(&mut self, event: Event<'_>, line: usize) -> Result<(), String> {
        let is_table = matches!(event, Event::MappingStart { .. });
        match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let is_plain = matches!(style, ScalarStyle::Plain { .. });
                // The parser reports an omitted value as `~`.
                let is_omitted = matches!(style, ScalarStyle::Plain { implicit: true, .. });
                let text = Rc::from(if is_omitted { "" } else { &value });
                let shape = match resolve(&text, is_plain, tag.as_deref()) {
                    Err(_) if self.expects_key() => Shape::Scalar(text.clone(), None),
                    other => other?,
                };
                self.scalar(shape, text, !is_plain && tag.is_none(), line, anchor_id)
            }
            Event::Alias { anchor_id, .. } => {
                let built = self.anchors.get(anchor_id).cloned().flatten();
                let built = built.ok_or("invalid YAML: an alias is inside its own anchor")?;
                self.size += built.size;
                self.add(built, line, 0)
            }
            Event::SequenceStart { anchor_id, tag, .. } | Event::MappingStart { anchor_id, tag, .. } => {
                tag.as_deref().map(tag_name).transpose()?;
                self.start(is_table, line, anchor_id)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.end(),
            _ => Ok(()),
        }
    }

    fn expects_key(&self) -> bool {
        self.open
            .last()
            .is_some_and(|open| open.is_table && open.key.is_none())
    }

    fn scalar(
        &mut self,
        shape: Shape,
        text: Rc<str>,
        is_quoted: bool,
        line: usize,
        anchor: usize,
    ) -> Result<(), String> {
        // A quoted `<<` in a job's input is data. Elsewhere it merges, because converters to JSON leave it so.
        if is_quoted && &*text == "<<" && self.expects_key() {
            let mut keys = self.open.iter().filter_map(|open| open.key.as_ref());
            let is_input =
                keys.any(|(key, _)| key.eq_ignore_ascii_case("input") || key.eq_ignore_ascii_case("params"));
            if let Some(table) = self.open.last_mut() {
                table.is_literal = is_input;
            }
        }
        let node = Node { line, shape };
        let size = NODE_COST + text.len();
        self.size += size;
        self.add(
            Built {
                node,
                text: Some(text),
                size,
                depth: 0,
            },
            line,
            anchor,
        )
    }

    fn start(&mut self, is_table: bool, line: usize, anchor: usize) -> Result<(), String> {
        self.open.push(Open {
            line,
            anchor,
            is_table,
            start: self.size,
            ..Open::default()
        });
        self.size += NODE_COST;
        self.check(0)
    }

    fn end(&mut self) -> Result<(), String> {
        let open = self.open.pop().unwrap_or_default();
        let shape = match open.is_table {
            true => self.merge(open.entries, open.is_literal),
            false => Shape::List(open.items.into()),
        };
        let node = Node {
            line: open.line,
            shape,
        };
        let size = self.size - open.start;
        self.add(
            Built {
                node,
                text: None,
                size,
                depth: open.depth + 1,
            },
            open.line,
            open.anchor,
        )
    }

    fn finish(self) -> Result<Vec<Node>, Vec<Mistake>> {
        (self.mistakes.is_empty().then_some(self.documents)).ok_or(self.mistakes)
    }

    /// Checks the limits, for a value that has `depth` levels of its own.
    fn check(&self, depth: usize) -> Result<(), String> {
        if self.open.len() + depth > DEPTH_MAX {
            return Err(TOO_DEEP.to_owned());
        }
        if self.size.max(self.merged) > EXPANDED_MAX {
            return Err(TOO_MANY.to_owned());
        }
        Ok(())
    }

    fn add(&mut self, built: Built, line: usize, anchor: usize) -> Result<(), String> {
        self.check(built.depth)?;
        if anchor != 0 {
            self.anchors.resize(self.anchors.len().max(anchor + 1), None);
            self.anchors[anchor] = Some(built.clone());
        }
        let Some(parent) = self.open.last_mut() else {
            self.documents.push(built.node);
            return Ok(());
        };
        parent.depth = parent.depth.max(built.depth);
        match parent.key.take() {
            Some((key, line)) => parent.entries.push((key, Node { line, ..built.node })),
            None if parent.is_table => {
                parent.key = Some((
                    built
                        .text
                        .ok_or("a key must be one value, not a list or a table")?,
                    line,
                ));
            }
            None => parent.items.push(built.node),
        }
        Ok(())
    }

    /// Replaces the merge key (`<<`) by the entries that it names, and reports repeated keys.
    fn merge(&mut self, written: Vec<(Rc<str>, Node)>, is_literal: bool) -> Shape {
        let mut seen = BTreeMap::new();
        let mut entries = Vec::new();
        let mut bases = Vec::new();
        for (key, value) in written {
            let merges = !is_literal && &*key == "<<";
            match (seen.insert(key.clone(), value.line), &value.shape) {
                (Some(first), _) => {
                    let message = format!("`{key}` is already on line {first}");
                    self.mistakes.push((value.line, message));
                }
                (None, Shape::List(items)) if merges => bases = items.to_vec(),
                (None, Shape::Table(_)) if merges => bases.push(value),
                (None, _) => entries.push((key, value)),
            }
        }
        for base in bases {
            let Shape::Table(inherited) = base.shape else {
                (self.mistakes).push((base.line, "`<<` needs a table, such as *defaults".to_owned()));
                continue;
            };
            for entry in inherited.iter() {
                self.merged += 2 * NODE_COST + entry.0.len();
                entries.extend(seen.insert(entry.0.clone(), 0).is_none().then(|| entry.clone()));
            }
        }
        Shape::Table(entries.into())
    }
}

#[cfg(test)]
mod tests;

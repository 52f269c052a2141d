//! Turns a server's tools into capabilities: which tools are offered, under which names, and with which schemas.
//!
//! Invariants: only tools that the owner listed are offered; names are valid and unique, and do not depend on the order
//! of the server's list; the server's annotations are ignored, so it cannot declare a tool safe to repeat.

use std::collections::{BTreeMap, BTreeSet};

use palyra_capability::text::plain;
use palyra_capability::{Action, Capability, MAX_CAPABILITIES, MAX_DESCRIPTION, MAX_NAME};
use palyra_types::limits::{JSON_DEPTH, SCHEMA_MAX};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The longest tool name that is accepted. The protocol recommends at most 128 characters.
const TOOL_NAME_MAX: usize = 256;
/// The bytes of a description that are kept before its schema's details are given up.
const DESCRIPTION_KEPT: usize = 512;

/// A tool, reduced to the limits of a capability.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tool {
    /// The server's name for the tool.
    pub(super) name: String,
    pub(super) description: String,
    pub(super) schema: String,
    /// Describes the parts left out of the schema. Empty if there are none.
    pub(super) warning: String,
}

impl Tool {
    /// Reads an entry of `tools/list`. `None` if it has no usable name.
    pub(super) fn read(listed: &Value) -> Option<Tool> {
        let name = listed["name"].as_str()?;
        if name.is_empty() || plain(name, TOOL_NAME_MAX) != name {
            return None;
        }
        let description = listed["description"].as_str().or(listed["title"].as_str());
        let description = description.unwrap_or_default().trim();
        let (schema, warning) = schema(&listed["inputSchema"], description);
        Some(Tool {
            name: name.to_owned(),
            description: summary(description),
            schema,
            warning,
        })
    }
}

/// Shortens a description to one line, at the end of a sentence if possible.
fn summary(description: &str) -> String {
    let first = description.split("\n\n").next().unwrap_or_default();
    let first = plain(first, 4 * MAX_DESCRIPTION);
    let line = first.split_whitespace().collect::<Vec<_>>().join(" ");
    if line.len() <= MAX_DESCRIPTION {
        return line;
    }
    let head = &line[..line.floor_char_boundary(MAX_DESCRIPTION - "…".len())];
    match head.rfind(". ") {
        Some(end) => head[..=end].to_owned(),
        None => format!("{head}…"),
    }
}

/// Returns the input schema with the tool's full description, and a warning if something had to be left out.
fn schema(given: &Value, description: &str) -> (String, String) {
    let with = |schema: &Value, bytes: usize| {
        let mut schema = schema.clone();
        let kept = &description[..description.floor_char_boundary(bytes)];
        if !kept.is_empty() {
            let mark = if kept.len() < description.len() { "…" } else { "" };
            schema["description"] = format!("{kept}{mark}").into();
        }
        palyra_host::schema::compact(&schema).ok()
    };
    let bare = json!({ "type": "object" });
    let given = if given.is_object() { given } else { &bare };
    if let Some(text) = with(given, SCHEMA_MAX) {
        return (text, String::new());
    }
    let shorter = [12, 8, 4, 2, 1].map(|times| times * DESCRIPTION_KEPT);
    let shortened = |schema: &Value| shorter.iter().find_map(|bytes| with(schema, *bytes));
    let (text, what) = match shortened(given) {
        Some(text) => (text, "its description is shortened"),
        None => (
            shortened(&bare).unwrap_or_default(),
            "its input schema is left out",
        ),
    };
    (
        text,
        format!("{what}, because a schema has at most {SCHEMA_MAX} bytes and {JSON_DEPTH} levels"),
    )
}

/// Whether `name` matches `pattern`, in which `*` stands for any text.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = name.strip_prefix(first).and_then(|name| name.strip_suffix(last));
    let mut parts = middle.split('*');
    let found = between.and_then(|name| parts.try_fold(name, |name, part| Some(name.split_once(part)?.1)));
    found.is_some()
}

/// Whether the owner's list selects the tool.
pub(super) fn is_selected(patterns: &[String], tool: &Tool) -> bool {
    patterns.iter().any(|pattern| matches(pattern, &tool.name))
}

/// Maps a tool's name to the characters of a capability's name: `getHTTPStatus` becomes `get_http_status`.
pub(super) fn snake_case(name: &str) -> String {
    let symbols: Vec<char> = name.chars().collect();
    let mut mapped = String::new();
    for (at, symbol) in symbols.iter().enumerate() {
        let before = at.checked_sub(1).map(|at| symbols[at]);
        let lower_follows = symbols.get(at + 1).is_some_and(char::is_ascii_lowercase);
        let follows_word = before.is_some_and(|before| {
            before.is_ascii_alphanumeric() && (lower_follows || !before.is_ascii_uppercase())
        });
        if symbol.is_ascii_uppercase() && follows_word {
            mapped.push('_');
        }
        let is_allowed = symbol.is_ascii_alphanumeric() || matches!(symbol, '.' | '-');
        mapped.push(if is_allowed {
            symbol.to_ascii_lowercase()
        } else {
            '_'
        });
    }
    mapped
}

/// Cuts `name` as needed, and appends six digits of the FNV-1a hash of the tool's own name.
fn with_hash(name: &str, tool: &str) -> String {
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    let hash = tool.bytes().fold(0x811c_9dc5, step) & 0x00ff_ffff;
    format!("{}-{hash:06x}", &name[..name.len().min(MAX_NAME - 7)])
}

/// The capabilities for one server's tools.
#[derive(Debug, Default)]
pub(super) struct Offer {
    /// The capabilities, in the order of the tools' names.
    pub(super) capabilities: Vec<Capability>,
    /// The reasons why configured tools are not offered.
    pub(super) problems: Vec<String>,
    /// The schemas that were shortened.
    pub(super) warnings: Vec<String>,
}

/// Builds the capabilities for the selected tools. `taken` holds the node's other capabilities, and gets the new ones.
pub(super) fn offer(
    template: &Capability,
    patterns: &[String],
    tools: &[Tool],
    taken: &mut BTreeSet<String>,
) -> Offer {
    let selected = tools.iter().filter(|tool| is_selected(patterns, tool));
    let selected: BTreeMap<&str, &Tool> = selected.map(|tool| (tool.name.as_str(), tool)).collect();
    let mapped: Vec<String> = selected.keys().map(|name| snake_case(name)).collect();
    let (mut offer, mut left_out) = (Offer::default(), 0);
    for (tool, short) in selected.values().zip(&mapped) {
        let mut name = format!("{}.{short}", template.name);
        let is_ambiguous = *short != tool.name && mapped.iter().filter(|other| *other == short).count() > 1;
        if is_ambiguous || name.len() > MAX_NAME {
            name = with_hash(&name, &tool.name);
        }
        if taken.len() >= MAX_CAPABILITIES {
            left_out += 1;
        } else if !taken.insert(name.clone()) {
            let tool = &tool.name;
            let problem =
                format!("the tool {tool:?} is not offered, because the capability {name} exists already");
            offer.problems.push(problem);
        } else {
            if !tool.warning.is_empty() {
                offer.warnings.push(format!("{name}: {}", tool.warning));
            }
            offer.capabilities.push(Capability {
                name,
                description: tool.description.clone(),
                input_schema: tool.schema.clone(),
                action: Action::McpTool {
                    server: template.name.clone(),
                    tool: tool.name.clone(),
                },
                ..template.clone()
            });
        }
    }
    if left_out > 0 {
        offer.problems.push(format!(
            "{left_out} of the selected tools are not offered, because a node has at most {MAX_CAPABILITIES} \
             capabilities; select fewer in `tools`"
        ));
    }
    offer
}

/// Describes each entry of `tools` that matches no tool, with the most similar name if there is one.
pub(super) fn unmatched(patterns: &[String], tools: &[Tool]) -> Vec<String> {
    let describe = |pattern: &String| {
        let wanted = snake_case(pattern);
        let distances = tools
            .iter()
            .map(|tool| (distance(&wanted, &snake_case(&tool.name)), &tool.name));
        match distances
            .min()
            .filter(|(edits, _)| *edits <= 1 + wanted.len() / 4)
        {
            Some((_, name)) => format!("the server has no tool {pattern:?}; did you mean {name:?}?"),
            None => format!("the server has no tool {pattern:?}"),
        }
    };
    let is_unmatched = |pattern: &&String| !tools.iter().any(|tool| matches(pattern, &tool.name));
    patterns.iter().filter(is_unmatched).map(describe).collect()
}

/// The number of insertions, deletions and replacements that turn `a` into `b`.
fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.bytes().enumerate() {
            let best = (diagonal + usize::from(x != y)).min(row[j].min(row[j + 1]) + 1);
            diagonal = std::mem::replace(&mut row[j + 1], best);
        }
    }
    row[b.len()]
}

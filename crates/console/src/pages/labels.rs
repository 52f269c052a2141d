//! The page that counts the fleet's labels and facts, and the sections that show those of one machine.

use std::collections::BTreeMap;

use palyra_proto::label::v1::{LabelCount, ListLabelsResponse};
use palyra_proto::node::v1::{DeviceInfo, NodeInfo};
use palyra_types::facts::{ADDRESS, PREFIX};
use palyra_types::labels::Selector;

use crate::actions::table as action;
use crate::params::Params;
use crate::view::{Line, Page, Row, Section, Span, link, mono, number, quiet, row, text, time};
use crate::visit::{Result, Visit};
use crate::words::{count, quoted, visible};

/// Counts the labels, or with `facts` in the URL the facts, or with `name` the values of one of them.
pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let name = view.get("name");
    let of_facts = view.has("facts") || name.starts_with(PREFIX);
    let request = Params::of("name", name).and("facts", of_facts);
    let found: ListLabelsResponse = visit.ask("LabelService/ListLabels", request).await?;
    let mut rows = Vec::new();
    for values in found.labels.chunk_by(|one, other| one.name == other.name) {
        rows.extend(values.iter().map(|one| count_row(visit, one, of_facts)));
        let name = &values[0].name;
        if let Some(nodes) = found.other_nodes.get(name) {
            let more = link(Params::of("name", name).at("labels"), "Other values");
            rows.push(if of_facts {
                row![name; [mono(name)], [more], [number(*nodes)], []]
            } else {
                row![name; [mono(name)], [more], [number(*nodes)], [], [], []]
            });
        }
    }
    let (title, headings): (_, &[&str]) = if of_facts {
        ("Facts", &["Fact", "Value", "Nodes", "Offline"])
    } else {
        (
            "Labels",
            &["Label", "Value", "Nodes", "Offline", "Set by~", "Action"],
        )
    };
    let command = match (name, of_facts) {
        ("", false) => "palyra node labels".to_owned(),
        ("", true) => "palyra node labels --facts".to_owned(),
        (name, _) => format!("palyra node labels {}", quoted(name)),
    };
    let aside = vec![
        quiet(count(found.nodes, "machine")),
        text("There are too many different labels to list them all.").when(found.truncated),
    ];
    let head = vec![
        link("labels", "All labels").when(of_facts || !name.is_empty()),
        link("labels?facts=true", "All facts").when(!of_facts || !name.is_empty()),
    ];
    let section = Section::table(title, headings, rows)
        .aside(aside)
        .command(&command);
    // The page does not refresh itself, because counting reads every device.
    Ok(Page::new("labels", title, head, vec![section]).still())
}

fn count_row(visit: &Visit<'_>, one: &LabelCount, is_fact: bool) -> Row {
    let key = format!("{}={}", one.name, one.value);
    let value = tag(&one.name, &one.value, &one.value);
    if is_fact {
        return row![key; [mono(&one.name)], [value], [number(one.nodes)], [number(one.offline)]];
    }
    let source = match (one.set_by_operators, one.nodes - one.set_by_operators) {
        (_, 0) => "operators".to_owned(),
        (0, _) => "the nodes".to_owned(),
        (set, claimed) => format!("operators on {set}, the nodes on {claimed}"),
    };
    let selection = Params::of("selector", selector(&one.name, &one.value));
    let change = action::LABEL.button_with(visit, &selection);
    row![key; [mono(&one.name)], [value], [number(one.nodes)], [number(one.offline)], [quiet(source)], [change]]
}

pub(super) fn selector(name: &str, value: &str) -> Selector {
    Selector::from(BTreeMap::from([(name.to_owned(), value.to_owned())]))
}

/// A link, with the text `shown`, to the nodes that have a label or fact.
pub(super) fn tag(name: &str, value: &str, shown: &str) -> Span {
    let to = Params::of("selector", selector(name, value)).at("nodes");
    Span::Link(
        "tag",
        to,
        visible(if shown.is_empty() { "(empty)" } else { shown }),
    )
}

/// Lists a machine's labels with their source. `node` is empty if the machine has not registered.
pub(super) fn of_machine(device: &DeviceInfo, node: &NodeInfo) -> Section {
    let mut effective = node.labels.clone();
    effective.extend(device.labels.clone());
    let mut rows = Vec::new();
    for (name, value) in &effective {
        let source = match (device.labels.contains_key(name), node.overridden_labels.get(name)) {
            (true, Some(claim)) => vec![
                text("an operator"),
                quiet(format!("overrides the node's “{claim}”")),
            ],
            (true, None) => vec![text("an operator")],
            (false, _) => vec![text("the node")],
        };
        rows.push(row![name; [tag(name, value, &format!("{name}={value}"))], source]);
    }
    let ignored = node.overridden_labels.iter();
    for (name, value) in ignored.filter(|(name, _)| !effective.contains_key(*name)) {
        let why = quiet("ignored, because the name is reserved for facts");
        rows.push(row![name; [quiet(format!("{name}={value}"))], [text("the node"), why]]);
    }
    Section::table("Labels", &["Label", "Set by"], rows)
        .command(&format!("palyra node label {} NAME=VALUE", device.id))
        .half()
}

/// Lists a node's facts, each as a link to the nodes that share it.
pub(super) fn facts_of(node: &NodeInfo) -> Section {
    let rows = node.facts.iter().map(|(name, value)| {
        let prefixed = format!("{PREFIX}{name}");
        let values: Line = value
            .split(|c| c == ' ' && name == ADDRESS)
            .map(|value| tag(&prefixed, value, value))
            .collect();
        row![name; [mono(&prefixed)], values]
    });
    let changed = match node.facts_changed_at_ms {
        0 => vec![quiet("not reported by the agent")],
        at => vec![quiet("changed"), time(at)],
    };
    Section::table("Facts", &["Fact", "Value"], rows.collect())
        .aside(changed)
        .half()
}

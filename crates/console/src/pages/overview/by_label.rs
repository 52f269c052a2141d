//! The overview's section that counts online and offline nodes for each value of one label.

use std::cmp::Reverse;

use palyra_proto::label::v1::{LabelCount, ListLabelsResponse};

use crate::charts::Bar;
use crate::list::Chip;
use crate::pages::labels::selector;
use crate::params::Params;
use crate::view::{Body, Line, Note, Section, Span, link, quiet, text};
use crate::visit::{Result, Visit};
use crate::words::{count, grouped, quoted, visible};

/// The most labels that are offered, and the most values that are shown.
const CHOICES: usize = 12;
const TILES: usize = 24;
/// Labels that usually name a place, in order of preference.
const PLACES: [&str; 4] = ["site", "location", "region", "zone"];
/// The states of a node that is not online.
const ABSENT: &str = "suspect,offline,gone";

#[derive(Debug)]
pub(crate) struct Breakdown {
    pub(crate) chips: Vec<Chip>,
    /// For each value: its name, and its counts.
    pub(crate) tiles: Vec<(Line, Line)>,
}

/// The fleet by one label. There is no section if no node has a label.
pub(super) struct ByLabel {
    pub(super) label: String,
    pub(super) section: Option<Section>,
    /// A note for each value whose nodes are all offline.
    pub(super) outages: Vec<Note>,
}

/// Counts the nodes by the label `chosen`, or by the most useful one.
pub(super) async fn section(visit: &Visit<'_>, chosen: &str) -> Result<ByLabel> {
    let mut found: ListLabelsResponse = visit.get("LabelService/ListLabels").await?;
    let mut names = ranked(&found);
    let Some(at) = names
        .iter()
        .position(|name| name == chosen)
        .or((!names.is_empty()).then_some(0))
    else {
        return Ok(ByLabel {
            label: PLACES[0].to_owned(),
            section: None,
            outages: Vec::new(),
        });
    };
    let name = names[at].clone();
    names.swap(at, at.min(CHOICES - 1));
    names.truncate(CHOICES);
    if found.other_nodes.contains_key(&name) {
        // The first response has only the most frequent values, and an outage may be among the others.
        found = visit
            .ask("LabelService/ListLabels", Params::of("name", &name))
            .await?;
    }
    let mut values = Vec::from_iter(found.labels.iter().filter(|one| one.name == name));
    let labelled =
        values.iter().map(|one| one.nodes).sum::<u64>() + found.other_nodes.get(&name).unwrap_or(&0);
    values.sort_by_key(|one| {
        (
            Reverse(one.offline * 1_000 / one.nodes.max(1)),
            Reverse(one.offline),
            &one.value,
        )
    });
    let chip = |other: String| Chip {
        label: visible(&other),
        count: String::new(),
        to: Params::of("by", &other).at("") + "#s-fleet-by-label",
        current: other == name,
    };
    let breakdown = Breakdown {
        chips: names.into_iter().map(chip).collect(),
        tiles: values.iter().take(TILES).map(|one| tile(one)).collect(),
    };
    let (more, unlabelled) = (
        values.len().saturating_sub(TILES) as u64,
        found.nodes.saturating_sub(labelled),
    );
    let without = Params::of("selector", format!("!{name}")).at("nodes");
    let aside = vec![
        quiet("most offline first").when(values.iter().any(|one| one.offline > 0)),
        link(Params::of("name", &name).at("labels"), &count(more, "more value")).when(more > 0),
        link(without, &format!("{} without this label", grouped(unlabelled))).when(unlabelled > 0),
    ];
    let section = Section::new("Fleet by label", Body::Breakdown(breakdown))
        .aside(aside)
        .command(&format!("palyra node labels {}", quoted(&name)));
    let dark = values.iter().filter(|one| one.online == 0 && one.offline > 1);
    Ok(ByLabel {
        outages: dark.take(super::NAMED as usize).map(|one| outage(one)).collect(),
        section: Some(section),
        label: name,
    })
}

fn outage(one: &LabelCount) -> Note {
    let line = vec![
        text(format!("All {} nodes with", grouped(one.offline))),
        nodes(one, "", "name", &format!("{}={}", one.name, one.value)),
        text("are offline"),
    ];
    Note::new("bad", line, Vec::new())
}

/// Orders the label names: places first, then labels with a few values, then by the number of nodes.
fn ranked(found: &ListLabelsResponse) -> Vec<String> {
    let mut labels = Vec::from_iter(found.labels.chunk_by(|one, other| one.name == other.name));
    labels.sort_by_key(|values| {
        let name = &values[0].name;
        let place = PLACES
            .iter()
            .position(|place| place == name)
            .unwrap_or(PLACES.len());
        let nodes: u64 = values.iter().map(|one| one.nodes).sum();
        (
            place,
            found.other_nodes.contains_key(name),
            values.len() == 1,
            Reverse(nodes),
        )
    });
    labels.iter().map(|values| values[0].name.clone()).collect()
}

/// A link to the nodes that have this value and one of these states.
fn nodes(one: &LabelCount, states: &str, class: &'static str, shown: &str) -> Span {
    let filter = Params::of("selector", selector(&one.name, &one.value)).and("states", states);
    Span::Link(class, filter.at("nodes"), visible(shown))
}

fn tile(one: &LabelCount) -> (Line, Line) {
    let (online, offline) = (
        format!("{} online", grouped(one.online)),
        format!("{} offline", grouped(one.offline)),
    );
    let bar = Bar {
        legend: format!("{online}, {offline}"),
        ..Bar::in_order(&[("good", one.online), ("bad", one.offline)])
    };
    let name = if one.value.is_empty() {
        "(empty)"
    } else {
        &one.value
    };
    let counts = vec![
        nodes(one, "online", "quiet", &online),
        nodes(one, ABSENT, "down", &offline).when(one.offline > 0),
    ];
    (vec![nodes(one, "", "name", name), Span::Bar(bar)], counts)
}

//! `palyra node label` sets and removes operator labels, and `palyra node labels` counts the fleet's labels or facts.

use clap::Args;
use palyra_client::Client;
use palyra_proto::bulk::v1::BulkRequest;
use palyra_proto::label::v1::{LabelCount, ListLabelsRequest};
use palyra_proto::node::v1::GetNodeRequest;
use palyra_types::labels::Changes;

use crate::shared::bulk::{self, Selection};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::labels::{Labels, check_single};
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::{Out, note};

const USAGE: &str = "palyra node label NODE site=oslo, or: palyra node label -l SELECTOR site=oslo";

/// The options of `palyra node label`.
#[derive(Debug, Args)]
pub(crate) struct Label {
    /// The nodes, each given by name, id or id prefix, and then the changes: NAME=VALUE sets a label, and NAME- removes
    /// it. With a selection, give only the changes
    #[arg(required = true, value_name = "NODE|CHANGE")]
    words: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

impl Label {
    fn request(&self) -> Result<BulkRequest> {
        // Without a selection the first of several words is a node, even if its name looks like a change.
        let first_is_node = !self.selection.is_given() && self.words.len() > 1;
        let is_node =
            |(at, word): &(usize, &String)| (first_is_node && *at == 0) || !Changes::is_change(word);
        let (nodes, changes): (Vec<_>, Vec<_>) = self.words.iter().enumerate().partition(is_node);
        let changes = Changes::parse(changes.iter().map(|(_, word)| word.as_str()))
            .map_err(|cause| Failure::usage(cause, USAGE))?;
        for (name, value) in &changes.set {
            check_single(name, value, "")?;
        }
        let problem = match (nodes.first(), self.selection.is_given()) {
            (Some((_, word)), false) if changes == Changes::default() && Changes::is_change(word) => {
                Some(format!("the nodes come first, and then changes such as {word:?}"))
            }
            _ if changes == Changes::default() => {
                Some("no label is given; write NAME=VALUE to set one, or NAME- to remove one".to_owned())
            }
            (Some((_, word)), true) => Some(format!(
                "{word:?} is not a change, and nodes are already selected"
            )),
            (None, false) => Some("no node is given".to_owned()),
            _ => None,
        };
        if let Some(problem) = problem {
            return Err(Failure::usage(problem, USAGE));
        }
        let nodes = nodes.into_iter().map(|(_, word)| word.clone());
        Ok(BulkRequest {
            set_labels: changes.set,
            remove_labels: changes.remove.into_iter().collect(),
            ..self.selection.request(nodes, &self.reason)?
        })
    }
}

/// Changes the labels. No confirmation is needed, because no running work stops.
pub(super) async fn change(global: &Global, client: &Client, label: &Label) -> Result {
    let request = label.request()?;
    let action = if request.remove_labels.is_empty() {
        bulk::LABEL
    } else {
        bulk::RELABEL
    };
    action.run(global, client, request.clone(), true).await?;
    if let ([node], false) = (request.ids.as_slice(), request.dry_run) {
        note_claims(client, node, &request.remove_labels).await;
    }
    Ok(())
}

/// Tells the user if removing an operator label has uncovered the node's own label of that name.
async fn note_claims(client: &Client, node: &str, removed: &[String]) {
    if removed.is_empty() {
        return;
    }
    let request = GetNodeRequest {
        device_id: node.to_owned(),
        read: None,
    };
    // The change is done, so a failure here only loses the note.
    let found = client.get_node(request).await.ok().and_then(|answer| answer.node);
    for (name, value) in found.unwrap_or_default().labels {
        if removed.contains(&name) {
            note(&format!(
                "{node} itself claims {name}={value}, which applies again"
            ));
        }
    }
}

/// The options of `palyra node labels`.
#[derive(Debug, Args)]
pub(crate) struct Count {
    /// Show all values of this label or fact, such as site or fact.os
    name: Option<String>,
    /// Count facts instead of labels
    #[arg(long)]
    facts: bool,
    #[command(flatten)]
    labels: Labels,
}

const COLUMNS: &[Field<LabelCount>] = &[
    text("LABEL").cell(|row, _| format!("{}={}", row.name, row.value)),
    column("NODES").cell(|row, _| row.nodes.to_string()),
    column("SET BY OPERATORS").cell(|row, _| row.set_by_operators.to_string()),
];

const FACT_COLUMNS: &[Field<LabelCount>] = &[
    text("FACT").cell(|row, _| format!("{}={}", row.name, row.value)),
    column("NODES").cell(|row, _| row.nodes.to_string()),
];

/// Prints how many nodes have each label or fact.
pub(super) async fn count(client: &Client, out: Out, count: Count) -> Result {
    let name = count.name.unwrap_or_default();
    let of_facts = count.facts || name.starts_with(palyra_types::facts::PREFIX);
    let request = ListLabelsRequest {
        facts: of_facts,
        name: name.clone(),
        selector: count.labels.selector().to_string(),
        read: None,
    };
    let answer = client.list_labels(request).await?;
    let columns = if of_facts { FACT_COLUMNS } else { COLUMNS };
    out.messages(&answer.labels, columns, answer.read.into())?;
    for (other, nodes) in &answer.other_nodes {
        let next = if name.is_empty() {
            format!("; to see more: palyra node labels {other}")
        } else {
            String::new()
        };
        note(&format!("nodes with other values of {other}: {nodes}{next}"));
    }
    if answer.truncated {
        note("the fleet has too many different labels to list; name one: palyra node labels NAME");
    } else if answer.labels.is_empty() && out.format.is_table() {
        note("nothing matches; to set a label: palyra node label NODE site=oslo");
    }
    Ok(())
}

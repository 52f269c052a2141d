//! `palyra node ls --columns` and `-o csv`: a row for each node, with the facts and labels that the user names.

use palyra_proto::node::v1::NodeInfo;
use palyra_types::facts::{self, ADDED_NAMES, NAMES, PREFIX};

use crate::shared::failure::{Failure, Result};
use crate::shared::labels::pairs;
use crate::shared::output::table::{column, draw, harmless};
use crate::shared::output::{Format, Out, csv, note};

/// The columns of `-o csv` without `--columns`.
const DEFAULT: &str = "id status team labels hostname os os_release kernel arch agent_version vendor product \
    serial mac address cpus memory disk_size";

/// Refuses a format that has no columns.
pub(super) fn check_format(out: Out) -> Result {
    if out.format.is_table() || out.format == Format::Csv {
        return Ok(());
    }
    Err(Failure::usage(
        "--columns needs a table or CSV",
        "leave out -o, or write -o csv",
    ))
}

/// A node's value in the column `name`, which is in lower case. A label hides a fact of the same name, which stays
/// available as `fact.NAME`.
fn value(node: &NodeInfo, name: &str) -> Option<String> {
    let label = |key: &str| {
        let mut labels = node.labels.iter();
        labels
            .find(|(own, _)| own.eq_ignore_ascii_case(key))
            .map(|(_, value)| value.clone())
    };
    match name {
        "name" => Some(node.name.clone()),
        "id" | "device_id" => Some(node.device_id.clone()),
        "status" if node.revoked => Some("revoked".to_owned()),
        "status" => Some(node.status.clone()),
        "team" => Some(node.team.clone()),
        "platform" => Some(node.platform.clone()),
        "labels" => Some(pairs(&node.labels, "", ",")),
        _ => match name.strip_prefix("label:") {
            Some(key) => label(key),
            None => {
                label(name).or_else(|| node.facts.get(name.strip_prefix(PREFIX).unwrap_or(name)).cloned())
            }
        },
    }
}

pub(super) fn print(out: Out, typed: &[String], nodes: &[NodeInfo]) -> Result {
    // Every node has the fact `agent_version`.
    if nodes.iter().any(|node| node.facts.is_empty()) {
        let cause = "the replica runs a release that does not list facts";
        return Err(Failure::local(
            palyra_client::Class::Unsupported,
            cause,
            "upgrade it: palyra cluster status",
        ));
    }
    let mut names = vec!["name".to_owned()];
    let asked = typed.iter().map(|name| name.trim().to_lowercase());
    names.extend(asked.filter(|name| !name.is_empty() && name != "name"));
    if typed.is_empty() {
        names.extend(DEFAULT.split_whitespace().map(str::to_owned));
    }
    for name in &names {
        let fact = name.strip_prefix(PREFIX).unwrap_or(name);
        let is_known = NAMES.contains(&fact) || ADDED_NAMES.contains(&fact) || fact.starts_with(facts::CHECK);
        if !is_known && !nodes.is_empty() && nodes.iter().all(|node| value(node, name).is_none()) {
            note(&format!(
                "warning: no node has the label or fact {name}; see: palyra node labels --facts"
            ));
        }
    }
    let row = |node| Vec::from_iter(names.iter().map(|name| value(node, name).unwrap_or_default()));
    let rows = Vec::from_iter(nodes.iter().map(row));
    if out.format == Format::Csv {
        return out.write(&csv::table(&names, rows));
    }
    // The titles live until the program exits, which it does after this table.
    let columns = Vec::from_iter(
        names
            .iter()
            .map(|name| column(harmless(name).to_uppercase().leak())),
    );
    out.write(&draw(&columns, &rows, out.style, true))
}

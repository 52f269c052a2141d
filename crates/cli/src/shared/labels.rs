//! The `-l` option: label selectors, and the labels given to a node.
//!
//! Replicas of earlier releases support only `key=value` selectors, so the result is filtered again here.

use std::collections::BTreeMap;

use clap::Args;
pub(crate) use palyra_agent::labels::{GivenLabels, parse_given};
use palyra_client::Client;
use palyra_proto::common::v1::Query;
use palyra_proto::node::v1::{ListNodesRequest, NodeInfo};
use palyra_types::labels::Selector;

use crate::shared::failure::{Failure, Result};
use crate::shared::output::Source;
use crate::shared::pages::Limit;

/// Label selectors, in kubectl's syntax.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Labels {
    /// Filter by the labels and facts of nodes. Examples: role=web,site!=brno; 'role in (web,db)'; '!role';
    /// fact.os=debian. If repeated, all selectors must match
    #[arg(short, long = "label", visible_alias = "selector", value_name = "SELECTOR")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
}

impl Labels {
    /// All given selectors, combined with AND.
    pub(crate) fn selector(&self) -> Selector {
        self.labels
            .iter()
            .cloned()
            .fold(Selector::default(), Selector::and)
    }
}

/// Lists the nodes that match `selector` and have `status`. An empty status matches all.
pub(crate) async fn nodes(
    client: &Client,
    status: &str,
    selector: &Selector,
    limit: Limit,
) -> Result<(Vec<NodeInfo>, Source)> {
    limit
        .all(async |page| {
            let request = ListNodesRequest {
                status: status.to_owned(),
                labels: selector.equalities(),
                query: Some(Query {
                    selector: selector.to_string(),
                    ..Query::default()
                }),
                page: Some(page),
                ..ListNodesRequest::default()
            };
            let mut answer = client.list_nodes(request).await?;
            answer.nodes.retain(|node| is_selected(selector, node));
            Ok((answer.nodes, answer.page, answer.read.into()))
        })
        .await
}

pub(crate) fn is_selected(selector: &Selector, node: &NodeInfo) -> bool {
    selector.matches_node(
        |name| node.labels.get(name).map(String::as_str),
        || node.facts.clone(),
    )
}

/// Refuses a value such as `oslo role=web`, which is two labels in one quoted argument. `option` precedes each label on
/// the command line.
pub(crate) fn check_single(name: &str, value: &str, option: &str) -> Result {
    let starts_label = |word: &str| word.find('=').is_some_and(|at| at > 0);
    if !value.split_whitespace().skip(1).any(starts_label) {
        return Ok(());
    }
    Err(Failure::usage(
        format!("the value {value:?} of the label {name:?} looks like several labels"),
        format!("write {option}site=oslo {option}role=web without quotes, or {option}site=oslo,role=web"),
    ))
}

/// Formats labels or facts as `key=value`, each with a prefix.
pub(crate) fn pairs(map: &BTreeMap<String, String>, prefix: &str, separator: &str) -> String {
    Vec::from_iter(map.iter().map(|(key, value)| format!("{prefix}{key}={value}"))).join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_selectors_are_also_applied_on_the_client() {
        let labels = Labels {
            labels: ["role=web", "site!=brno"]
                .map(|text| Selector::parse(text).unwrap())
                .to_vec(),
        };
        let node = |labels: &[(&str, &str)]| NodeInfo {
            labels: labels
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            ..NodeInfo::default()
        };
        let selector = labels.selector();
        assert_eq!(selector.to_string(), "role=web,site!=brno");
        assert!(is_selected(&selector, &node(&[("role", "web")])));
        assert!(!is_selected(
            &selector,
            &node(&[("role", "web"), ("site", "brno")])
        ));
        assert!(is_selected(&Labels::default().selector(), &node(&[])));
    }
}

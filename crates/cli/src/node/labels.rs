//! `-l`: which nodes a command means.
//!
//! Invariant: whatever a replica makes of the request, only nodes that the selector means are answered; replicas of
//! earlier releases know no more than names with a value each.

use clap::Args;
use palyra_client::Client;
use palyra_proto::common::v1::Query;
use palyra_proto::node::v1::{ListNodesRequest, NodeInfo};
use palyra_state::labels::Selector;

use crate::failure::Result;
use crate::output::Source;
use crate::pages::Limit;

/// Labels to select by, as kubectl takes them.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Labels {
    /// Select by the labels of the node or worker: role=web,site!=brno or 'role in (web,db)' or role or '!role'. If
    /// repeated, all must match
    #[arg(short, long = "label", visible_alias = "selector", value_name = "SELECTOR", value_parser = Selector::parse)]
    labels: Vec<Selector>,
}

impl Labels {
    /// All of them as one.
    pub(crate) fn selector(&self) -> Selector {
        self.labels
            .iter()
            .cloned()
            .fold(Selector::default(), Selector::and)
    }
}

/// Nodes of a status (empty: of each) that a selector means.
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
                read: None,
            };
            let mut answer = client.list_nodes(request).await?;
            answer.nodes.retain(|node| is_meant(selector, node));
            Ok((answer.nodes, answer.page, answer.read.into()))
        })
        .await
}

pub(super) fn is_meant(selector: &Selector, node: &NodeInfo) -> bool {
    selector.is_all() || selector.matches(&node.labels)
}

/// Labels that a node is given: `KEY=VALUE`, or several of them with commas between. A comma that is followed by no
/// such pair is part of the value.
pub(super) fn parse_given(text: &str) -> std::result::Result<Given, String> {
    let several = text.contains(',')
        && text
            .split(',')
            .all(|part| super::parse_label(part.trim()).is_ok());
    let parts: Vec<&str> = if several {
        text.split(',').map(str::trim).collect()
    } else {
        vec![text]
    };
    parts
        .into_iter()
        .map(super::parse_label)
        .collect::<std::result::Result<_, _>>()
        .map(Given)
}

/// What one `-l` gives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Given(pub(super) Vec<(String, String)>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_replica_does_not_leave_out_is_left_out_here() {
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
        assert!(is_meant(&selector, &node(&[("role", "web")])));
        assert!(!is_meant(&selector, &node(&[("role", "web"), ("site", "brno")])));
        assert!(is_meant(&Labels::default().selector(), &node(&[])));
    }

    #[test]
    fn one_option_may_give_several_labels() {
        let given = |text| {
            let pairs = parse_given(text).map(|given| given.0);
            pairs.map(|pairs| {
                pairs
                    .into_iter()
                    .map(|(name, value)| format!("{name}:{value}"))
                    .collect::<Vec<_>>()
            })
        };
        assert_eq!(given("role=web,site=brno").unwrap(), ["role:web", "site:brno"]);
        assert_eq!(given("note=a, b=c").unwrap(), ["note:a", "b:c"]);
        assert_eq!(given("note=first, second").unwrap(), ["note:first, second"]);
        assert_eq!(given("a=b=c").unwrap(), ["a:b=c"]);
        assert!(given("role").is_err());
    }
}

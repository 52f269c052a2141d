//! `palyra node health`, `silence`, `unsilence` and `silences`.

use std::time::Duration;

use clap::{ArgGroup, Args};
use palyra_client::Client;
use palyra_proto::check::v1 as wire;
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::node::v1::ListNodesRequest;
use palyra_types::Feature;
use palyra_types::facts::Health;

use crate::shared::failure::Result;
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::labels::Labels;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{Moment, millis, parse_limit, span};
use crate::shared::output::{Out, Source, note};

const CHECKS: &[Field<wire::CheckInfo>] = &[
    column("NODE").cell(|check, _| check.node.clone()),
    column("CHECK").cell(|check, _| check.check.clone()),
    column("STATE").cell(|check, _| {
        let mut state = check.state.clone();
        if check.stale {
            state.push_str(",stale");
        }
        if check.silenced_until_ms > 0 {
            state.push_str(",silenced");
        }
        state
    }),
    wide("SILENCE ENDS").cell(|check, now| Moment(check.silenced_until_ms).to_text(now)),
    wide("DEVICE").cell(|check, _| check.device_id.clone()),
    text("CAUSE").cell(|check, _| check.cause.clone()),
];

const SILENCES: &[Field<wire::SilenceInfo>] = &[
    column("CHECK").cell(|silence, _| silence.check.clone()),
    column("NODES").cell(|silence, _| {
        if !silence.node.is_empty() {
            silence.node.clone()
        } else if !silence.selector.is_empty() {
            silence.selector.clone()
        } else {
            "all".to_owned()
        }
    }),
    column("ENDS").cell(|silence, now| Moment(silence.until_ms).to_text(now)),
    column("BY").cell(|silence, _| silence.by.clone()),
    text("REASON").cell(|silence, _| silence.reason.clone()),
];

/// The options of `palyra node health`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show all checks of this node
    node: Option<String>,
    #[command(flatten)]
    labels: Labels,
    /// Show only the check with this name
    #[arg(long, value_name = "NAME")]
    check: Option<String>,
    /// Include the checks that are ok
    #[arg(long)]
    all: bool,
    /// Show the node's past and present failures of checks and bundles, with the last lines of their logs
    #[arg(long, requires = "node", conflicts_with_all = ["all", "labels"])]
    history: bool,
}

/// A check on some nodes.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("nodes").args(["node", "labels", "all"]).multiple(true))]
pub(crate) struct Scope {
    /// The check's name, such as disk
    check: String,
    /// Only this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    labels: Labels,
    /// All nodes
    #[arg(long, conflicts_with_all = ["node", "labels"])]
    all: bool,
}

/// The options of `palyra node silence`.
#[derive(Debug, Args)]
pub(crate) struct Silence {
    #[command(flatten)]
    scope: Scope,
    /// How long the silence lasts, up to 90d
    #[arg(long = "for", visible_alias = "duration", value_name = "DURATION", value_parser = parse_limit)]
    #[arg(requires = "nodes")]
    duration: Duration,
    /// The reason, recorded in the journal
    #[arg(long)]
    reason: Option<String>,
}

async fn require(client: &Client) -> Result {
    features::require(client, Feature::HealthChecks, "a command for health checks").await
}

/// Reads pages until there are at least `enough` checks.
async fn fetch(
    client: &Client,
    mut request: wire::ListChecksRequest,
    enough: usize,
) -> Result<(Vec<wire::CheckInfo>, Source)> {
    let mut all = Vec::new();
    loop {
        let answer = client.list_checks(request.clone()).await?;
        all.extend(answer.checks);
        let after = answer.page.unwrap_or_default().next;
        if after.is_empty() || all.len() >= enough {
            return Ok((all, answer.read.into()));
        }
        request.page = Some(Page { after, limit: 0 });
    }
}

/// Mentions the nodes that are away, because the list has only the checks that had failed before they left.
async fn note_absent(client: &Client, selector: String) -> Result {
    let request = ListNodesRequest {
        page: Some(Page {
            after: String::new(),
            limit: 1,
        }),
        query: Some(Query {
            selector,
            states: vec!["offline,gone".to_owned()],
            counts: true,
            ..Query::default()
        }),
        ..Default::default()
    };
    match client.list_nodes(request).await?.page.unwrap_or_default().total {
        0 => {}
        count => note(&format!(
            "nodes that are offline and report nothing: {count}; see: palyra node ls --status offline,gone"
        )),
    }
    Ok(())
}

/// Prints the checks, the worst first.
pub(super) async fn list(client: &Client, out: Out, list: List) -> Result {
    if let Some(node) = list.node.as_ref().filter(|_| list.history) {
        return super::failures::list(client, out, node, list.check.unwrap_or_default()).await;
    }
    require(client).await?;
    let request = wire::ListChecksRequest {
        all: list.all || list.node.is_some(),
        node: list.node.unwrap_or_default(),
        selector: list.labels.selector().to_string(),
        check: list.check.unwrap_or_default(),
        ..Default::default()
    };
    let (mut checks, source) = fetch(client, request.clone(), usize::MAX).await?;
    checks.sort_by_cached_key(|check| (std::cmp::Reverse(Health::parse(&check.state)), check.node.clone()));
    out.messages(&checks, CHECKS, source)?;
    if request.node.is_empty() && out.format.is_table() {
        note_absent(client, request.selector.clone()).await?;
    }
    if !request.node.is_empty() && request.check.is_empty() && out.format.is_table() {
        super::failures::note_bundles(client, &request.node).await?;
    }
    if checks.iter().any(|check| !check.cause.is_empty()) && out.format.is_table() {
        note(
            "a cause has the figures of the check's last change; for its time: palyra node health NODE --history",
        );
    }
    if checks.is_empty() && out.format.is_table() {
        note(
            match fetch(client, wire::ListChecksRequest { all: true, ..request }, 1)
                .await?
                .0
                .is_empty()
            {
                true => {
                    "no selected node reports such a check; on a machine, as root: palyra-agent manage --units none"
                }
                false => "every check was ok at its node's last report; to list them, add --all",
            },
        );
    }
    Ok(())
}

pub(super) async fn silences(client: &Client, out: Out) -> Result {
    require(client).await?;
    let answer = client.list_silences(wire::ListSilencesRequest::default()).await?;
    out.messages(&answer.silences, SILENCES, answer.read.into())
}

pub(super) async fn silence(global: &Global, client: &Client, options: Silence) -> Result {
    require(client).await?;
    let done = format!("{} for {}", options.scope.check, span(millis(options.duration)));
    let request = wire::SilenceCheckRequest {
        request_id: global.request_id(),
        check: options.scope.check,
        node: options.scope.node.unwrap_or_default(),
        selector: options.scope.labels.selector().to_string(),
        all: options.scope.all,
        duration_ms: millis(options.duration),
        reason: options.reason.unwrap_or_default(),
    };
    let answer = client.silence_check(request).await?;
    answer
        .warnings
        .iter()
        .for_each(|text| note(&format!("warning: {text}")));
    global
        .out()
        .message(&answer, answer.write.into(), &[("silenced", done)])
}

pub(super) async fn unsilence(global: &Global, client: &Client, scope: Scope) -> Result {
    require(client).await?;
    let request = wire::UnsilenceCheckRequest {
        request_id: global.request_id(),
        check: scope.check.clone(),
        node: scope.node.unwrap_or_default(),
        selector: scope.labels.selector().to_string(),
    };
    let answer = client.unsilence_check(request).await?;
    global
        .out()
        .message(&answer, answer.write.into(), &[("unsilenced", scope.check)])
}

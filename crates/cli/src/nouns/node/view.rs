//! Formats nodes as table rows, labelled lines and JSON.

use std::collections::BTreeMap;

use palyra_client::wall_ms;
use palyra_host::schema::{self, InputSchema};
use palyra_proto::files::v1::FileSpec;
use palyra_proto::node::v1::{Capability, Condition, LinkInfo, NodeInfo};
use serde::Serialize;

use crate::shared::labels::pairs;
use crate::shared::output::table::{Field, column, prefixed, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Record, view};

view! {
    /// A node, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct NodeView from info: NodeInfo {
        device_id: String,
        name: String,
        status: String,
        status_since: Moment = Moment(info.status_since_ms),
        status_reason: String,
        platform: String,
        agent_version: String,
        revoked: bool,
        #[serde(skip_serializing_if = "String::is_empty")]
        team: String,
        labels: BTreeMap<String, String> = info.labels.into_iter().collect(),
        operator_labels: BTreeMap<String, String>,
        overridden_labels: BTreeMap<String, String>,
        /// Missing from a list, unless its selector uses a fact.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        facts: BTreeMap<String, String>,
        /// The version of each installed bundle.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        bundles: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ports: Vec<String>,
        capabilities: Vec<CapabilityView> = info.capabilities.into_iter().map(CapabilityView::from).collect(),
        /// The capabilities whose input schemas are not stored. Missing from a list.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        omitted_schemas: Vec<String>,
        open_dispatches: u64,
        bound_dispatches: u64,
        waiting_dispatches: u64,
        max_concurrency: u32,
        queue_limit: u32,
        session_epoch: u64,
        session_replica: u64,
        transport: String,
        transport_fallback: String,
        /// Missing without a session, and for agents and replicas of earlier releases.
        #[serde(skip_serializing_if = "Option::is_none")]
        link: Option<LinkView> = info.link.map(LinkView::from),
        registered_at: Moment = Moment(info.registered_at_ms),
        generation: u64,
        last_seen: SeenView = SeenView {
            source: info.last_seen_source,
            age_ms: info.last_seen_known.then_some(info.last_seen_age_ms),
            replica: info.last_seen_replica,
            unreachable_ms: info.last_seen_unreachable_ms,
        },
        conditions: Vec<ConditionView> = info.conditions.into_iter().map(ConditionView::from).collect(),
        /// The offline time after which the node counts as gone. `null` means never, and 0 the cluster's default.
        lost_after_ms: Option<u64> = Some(info.lost_after_ms).filter(|ms| *ms != u64::MAX),
        due_at: Moment = Moment(info.due_at_ms),
        #[serde(skip_serializing_if = "Option::is_none")]
        cordon: Option<CordonView> = info.cordon.map(|cordon| CordonView {
            at: Moment(cordon.at_ms),
            by: cordon.by,
            reason: cordon.reason,
        }),
    }
}

view! {
    #[derive(Debug, Clone, Default, Serialize)]
    struct LinkView from link: LinkInfo {
        kind: String,
        heartbeat_interval_ms: u64,
        round_trip_ms: u32,
        sent_bytes: u64,
        received_bytes: u64,
    }
}

impl LinkView {
    fn timing(&self) -> String {
        palyra_output::link::timing(&self.kind, self.heartbeat_interval_ms, self.round_trip_ms)
    }

    fn traffic(&self) -> String {
        palyra_output::link::traffic(self.sent_bytes, self.received_bytes)
    }
}

#[derive(Debug, Clone, Serialize)]
struct CordonView {
    at: Moment,
    by: String,
    reason: String,
}

impl CordonView {
    fn to_text(&self, now: u64) -> String {
        let colon = if self.reason.is_empty() { "" } else { ": " };
        format!("{} by {}{colon}{}", self.at.to_text(now), self.by, self.reason)
    }
}

/// When a node was last seen, and the source of that information.
#[derive(Debug, Clone, Serialize)]
struct SeenView {
    /// The source of the last-seen time: `live`, `record`, `unknown` or `never`.
    source: String,
    age_ms: Option<u64>,
    replica: u64,
    unreachable_ms: u64,
}

impl SeenView {
    fn to_text(&self) -> String {
        let silent = |replica| match self.unreachable_ms {
            0 => format!("unknown: r{replica} has not reported it"),
            ms => format!("unknown: r{replica} unreachable for {}", span(ms)),
        };
        match (self.age_ms, self.source.as_str()) {
            (Some(ms), _) if ms < 1_000 => "now".to_owned(),
            (Some(ms), _) => format!("{} ago", span(ms / 1_000 * 1_000)),
            (None, "unknown") => silent(self.replica),
            (None, _) => "never".to_owned(),
        }
    }
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct ConditionView from condition: Condition {
        r#type: String,
        status: String,
        reason: String,
        message: String,
        since: Moment = Moment(condition.since_ms),
    }
}

impl ConditionView {
    fn to_text(&self, now: u64) -> String {
        let message = prefixed(", ", &self.message);
        let since = span(now.saturating_sub(self.since.0));
        format!(
            "{}={} ({}{message}) for {since}",
            self.r#type, self.status, self.reason
        )
    }
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct CapabilityView from capability: Capability {
        name: String,
        effect: String,
        timeout_ms: u64,
        max_concurrency: u32,
        queue_limit: u32,
        max_attempts: u32,
        backoff_ms: u64,
        retry_on: Vec<String>,
        local_mediation: bool,
        description: String,
        /// Missing from a list.
        #[serde(skip_serializing_if = "InputSchema::is_none")]
        input_schema: InputSchema = InputSchema::parsed(&capability.input_schema),
        #[serde(skip)]
        parameters: String = schema::describe(&capability.input_schema),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        input_files: Vec<FileView> = file_views(capability.files.as_ref().map(|it| &it.inputs)),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        output_files: Vec<FileView> = file_views(capability.files.as_ref().map(|it| &it.outputs)),
    }
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct FileView from spec: FileSpec {
        name: String,
        max_size: u64,
        optional: bool,
    }
}

fn file_views(specs: Option<&Vec<FileSpec>>) -> Vec<FileView> {
    specs.into_iter().flatten().cloned().map(FileView::from).collect()
}

impl CapabilityView {
    fn to_text(&self) -> String {
        let mut words = vec![
            self.effect.clone(),
            span(self.timeout_ms),
            format!("{} at once", self.max_concurrency),
        ];
        if self.queue_limit > 0 {
            words.push(format!("{} may wait", self.queue_limit));
        }
        if self.max_attempts > 1 {
            let on = if self.retry_on.is_empty() {
                String::new()
            } else {
                format!(" after {}", self.retry_on.join(", "))
            };
            let backoff = span(self.backoff_ms);
            words.push(format!(
                "{} attempts{on}, {backoff} apart at first",
                self.max_attempts
            ));
        }
        if self.local_mediation {
            words.push("needs consent at the machine".to_owned());
        }
        for (verb, files) in [("takes", &self.input_files), ("returns", &self.output_files)] {
            words.extend(files.iter().map(|it| {
                let (optional, most) = (
                    if it.optional { "optional " } else { "" },
                    crate::shared::progress::size(it.max_size),
                );
                format!("{verb} {optional}file {} up to {most}", it.name)
            }));
        }
        let description = prefixed(": ", &self.description);
        format!(
            "{} ({}){description}{}",
            self.name,
            words.join(", "),
            self.parameters
        )
    }
}

impl NodeView {
    fn labels_text(&self) -> String {
        pairs(&self.labels, "", ",")
    }

    /// The installed bundles, except the agent, whose version has its own column.
    fn bundles_text(&self) -> String {
        Vec::from_iter(
            self.bundles
                .iter()
                .filter(|(name, _)| *name != palyra_bundle::AGENT)
                .map(|(name, version)| format!("{name}@{version}")),
        )
        .join(",")
    }

    fn replica_text(&self) -> String {
        if self.session_replica == 0 {
            String::new()
        } else {
            format!("r{}", self.session_replica)
        }
    }

    fn lost_after_text(&self, now: u64) -> String {
        let wait = match self.lost_after_ms {
            None => "never".to_owned(),
            Some(0) => "the cluster's default".to_owned(),
            Some(ms) => span(ms),
        };
        let next = match self.status.as_str() {
            "suspect" | "online" => "offline",
            _ => "gone",
        };
        match self.due_at.0 {
            0 => wait,
            at => format!(
                "{wait}; {next} in {}",
                span(at.saturating_sub(now) / 1_000 * 1_000)
            ),
        }
    }

    /// The labelled lines that describe this node in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let since = format!(
            "{} for {}",
            self.status,
            span(now.saturating_sub(self.status_since.0))
        );
        let reason = if self.status_reason.is_empty() {
            String::new()
        } else {
            format!(" ({})", self.status_reason)
        };
        let session = if self.session_epoch == 0 {
            String::new()
        } else {
            format!(
                "epoch {} at {} over {}",
                self.session_epoch,
                self.replica_text(),
                self.transport
            )
        };
        let conditions: Vec<String> = self.conditions.iter().map(|known| known.to_text(now)).collect();
        let capabilities: Vec<String> = self.capabilities.iter().map(CapabilityView::to_text).collect();
        vec![
            ("node", self.device_id.clone()),
            ("name", self.name.clone()),
            ("status", since + &reason),
            (
                "cordoned",
                self.cordon
                    .as_ref()
                    .map(|cordon| cordon.to_text(now))
                    .unwrap_or_default(),
            ),
            ("last seen", self.last_seen.to_text()),
            ("conditions", conditions.join("\n")),
            ("lost after", self.lost_after_text(now)),
            ("platform", self.platform.clone()),
            ("agent", self.agent_version.clone()),
            ("bundles", self.bundles_text()),
            ("team", self.team.clone()),
            ("labels", self.labels_text()),
            ("set by operators", pairs(&self.operator_labels, "", ",")),
            ("overridden", pairs(&self.overridden_labels, "", ",")),
            ("facts", pairs(&self.facts, palyra_types::facts::PREFIX, "\n")),
            ("session", session),
            ("fallback", self.transport_fallback.clone()),
            ("link", self.link.iter().map(LinkView::timing).collect()),
            ("traffic", self.link.iter().map(LinkView::traffic).collect()),
            ("open jobs", self.open_dispatches.to_string()),
            (
                "registered",
                format!(
                    "{}, generation {}",
                    self.registered_at.to_text(now),
                    self.generation
                ),
            ),
            ("capabilities", capabilities.join("\n")),
            (
                "input schemas",
                prefixed(
                    "too large or invalid, so not stored: ",
                    &self.omitted_schemas.join(" "),
                ),
            ),
        ]
    }
}

impl Record for NodeView {
    const VOLATILE: &'static [&'static str] = &["last_seen"];
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| row.name.clone()),
        column("STATUS").cell(|row, _| {
            row.status.clone()
                + if row.cordon.is_some() { ",cordoned" } else { "" }
                + if row.revoked { ",revoked" } else { "" }
        }),
        column("SINCE").cell(|row, now| row.status_since.to_text(now)),
        text("SEEN").cell(|row, _| row.last_seen.to_text()),
        column("JOBS").cell(|row, _| row.open_dispatches.to_string()),
        column("REPLICA").cell(|row, _| row.replica_text()),
        column("AGENT").cell(|row, _| row.agent_version.clone()),
        column("ID").cell(|row, _| row.device_id.clone()),
        wide("TRANSPORT").cell(|row, _| row.transport.clone()),
        wide("REASON").cell(|row, _| row.status_reason.clone()),
        wide("PLATFORM").cell(|row, _| row.platform.clone()),
        wide("CAPABILITIES").cell(|row, _| {
            row.capabilities
                .iter()
                .map(|capability| capability.name.clone())
                .collect::<Vec<_>>()
                .join(",")
        }),
        wide("LABELS").cell(|row, _| row.labels_text()),
        wide("EPOCH").cell(|row, _| row.session_epoch.to_string()),
        text("TEAM").if_filled().cell(|row, _| row.team.clone()),
        text("BUNDLES").if_filled().cell(|row, _| row.bundles_text()),
    ];

    fn key(&self) -> String {
        self.device_id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};

    #[test]
    fn node_list_fits_an_80_column_terminal() {
        let node = |last, name: &str, status: &str, capabilities: &[&str]| {
            let capability = |name: &&str| Capability {
                name: (*name).to_owned(),
                ..Capability::default()
            };
            NodeView::from(NodeInfo {
                device_id: id(last),
                name: name.to_owned(),
                status: status.to_owned(),
                status_since_ms: 1,
                status_reason: "replica_lost".to_owned(),
                labels: [("site".to_owned(), "brno".to_owned())].into(),
                capabilities: capabilities.iter().map(capability).collect(),
                open_dispatches: 12,
                session_replica: 3,
                transport: "quic".to_owned(),
                last_seen_source: "unknown".to_owned(),
                last_seen_replica: 3,
                last_seen_unreachable_ms: 90_000,
                ..NodeInfo::default()
            })
        };
        let nodes = [
            node(
                'N',
                "camera-at-the-north-entrance",
                "suspect",
                &["disk", "logs.summary"],
            ),
            node('P', "web-1", "online", &[]),
        ];
        check::list(&nodes, 3_599_000);
    }
}

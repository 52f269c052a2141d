//! Converts a node's record to the wire message for operators.

use palyra_proto::node::v1 as wire;
use palyra_state::nodes::{self, Capability, Condition, Node};
use palyra_state::{Id, Read, dispatch, identity};

use crate::base::convert;
use crate::domains::nodes::liveness::LastSeen;

pub(crate) fn node_info(view: &dyn Read, record: Node, last_seen: LastSeen) -> wire::NodeInfo {
    let device = identity::device(view, record.device_id).unwrap_or_default();
    let labels = nodes::merge_labels(record.labels.clone(), device.labels.clone());
    let open_dispatches = dispatch::open_count(view, record.device_id);
    let bound_dispatches = dispatch::queue_length(view, record.device_id).bound;
    let seen = seen_info(last_seen);
    let (slots, places) = (dispatch::device_slots(&record), dispatch::device_queue(&record));
    let status = record.status().as_str().to_owned();
    let session = record.session.clone();
    let facts = nodes::reported_facts(view, record.device_id);
    wire::NodeInfo {
        device_id: record.device_id.to_string(),
        revoked: device.status() == palyra_state::identity::DeviceStatus::Revoked,
        name: device.name,
        team: palyra_state::teams::of_device(view, record.device_id),
        status,
        status_since_ms: record.status_since,
        status_reason: record.status_reason,
        platform: record.platform,
        agent_version: record.agent_version,
        capabilities: record.capabilities.into_iter().map(capability_info).collect(),
        overridden_labels: (record.labels.into_iter())
            .filter(|(name, value)| labels.get(name) != Some(value))
            .collect(),
        labels,
        operator_labels: device.labels,
        ports: facts.ports().map(str::to_owned).collect(),
        bundles: (facts.bundles())
            .map(|(name, version)| (name.to_owned(), version.to_owned()))
            .collect(),
        session_epoch: session.as_ref().map_or(0, |session| session.epoch),
        session_replica: session.as_ref().map_or(0, |session| session.replica_id),
        registered_at_ms: record.registered_at,
        generation: record.generation,
        open_dispatches: open_dispatches.into(),
        transport_fallback: session
            .as_ref()
            .map(|session| session.fallback.clone())
            .unwrap_or_default(),
        transport: session.map(|session| session.transport).unwrap_or_default(),
        conditions: record.conditions.into_iter().map(condition_info).collect(),
        lost_after_ms: record.lost_after,
        due_at_ms: record.due_at,
        cordon: record.cordon.map(|cordon| wire::CordonInfo {
            at_ms: cordon.at,
            by: cordon.by,
            reason: cordon.reason,
        }),
        max_concurrency: slots,
        queue_limit: places,
        bound_dispatches: bound_dispatches.into(),
        waiting_dispatches: (open_dispatches - bound_dispatches).into(),
        ..seen
    }
}

/// Adds the facts to a node's description.
pub(crate) fn add_facts(view: &dyn Read, id: Id, info: &mut wire::NodeInfo) {
    info.facts = nodes::facts(view, id);
    info.facts_changed_at_ms = nodes::reported_facts(view, id).changed_at;
}

fn capability_info(capability: Capability) -> wire::Capability {
    wire::Capability {
        effect: capability.effect().as_str().to_owned(),
        timeout_ms: capability.timeout_ms,
        max_concurrency: capability.max_concurrency,
        local_mediation: capability.local_mediation,
        name: capability.name,
        description: capability.description,
        queue_limit: capability.queue_limit,
        max_attempts: capability.max_attempts,
        backoff_ms: capability.backoff_ms,
        retry_on: capability.retry_on,
        files: capability.files.map(|it| crate::base::files::declared_info(*it)),
        input_schema: String::new(),
    }
}

/// Returns a `NodeInfo` with only the last-seen fields set.
fn seen_info(seen: LastSeen) -> wire::NodeInfo {
    let mut info = wire::NodeInfo::default();
    info.last_seen_source = match seen {
        LastSeen::Never => "never",
        LastSeen::Live { age, replica, link } => {
            info.link = link;
            info.last_seen_known = true;
            info.last_seen_age_ms = convert::millis(age);
            info.last_seen_replica = replica;
            "live"
        }
        LastSeen::Recorded { at_ms } => {
            info.last_seen_known = true;
            info.last_seen_age_ms = palyra_platform::wall_ms().saturating_sub(at_ms);
            info.last_seen_at_ms = at_ms;
            "record"
        }
        LastSeen::Unknown { replica, silent_for } => {
            info.last_seen_replica = replica;
            info.last_seen_unreachable_ms = silent_for.map_or(0, convert::millis);
            "unknown"
        }
    }
    .to_owned();
    info
}

fn condition_info(condition: Condition) -> wire::Condition {
    wire::Condition {
        r#type: condition.kind().as_str().to_owned(),
        status: condition.truth().as_str().to_owned(),
        since_ms: condition.since,
        reason: condition.reason,
        message: condition.message,
    }
}

//! The types of events that a receiver can subscribe to, and the spellings and patterns that select them.
//!
//! A receiver stores the result of [`parse`]: canonical names, `NOUN.*` or `*`. Patterns are kept, so that they also
//! cover the events of later releases. Names are stable, because receivers' programs match on them.

/// One type of event.
#[derive(Debug, PartialEq, Eq)]
pub struct EventType {
    /// The stable name, `NOUN.WORD`.
    pub name: &'static str,
    /// When the event is sent.
    pub description: &'static str,
    /// The event that this one ends, if any. It is sent only after that event, and is subscribed to with it.
    pub ends: Option<&'static str>,
    /// Whether a receiver's selector limits the event.
    pub is_about_nodes: bool,
    /// Other names that [`parse`] accepts.
    spellings: &'static [&'static str],
}

impl EventType {
    const fn new(name: &'static str, description: &'static str, spellings: &'static [&'static str]) -> Self {
        EventType {
            name,
            description,
            ends: None,
            is_about_nodes: false,
            spellings,
        }
    }

    const fn ending(self, problem: &'static str) -> Self {
        EventType {
            ends: Some(problem),
            ..self
        }
    }

    const fn about_nodes(self) -> Self {
        EventType {
            is_about_nodes: true,
            ..self
        }
    }
}

pub(crate) const NODE_OFFLINE: &str = "node.offline";
pub(crate) const NODE_ONLINE: &str = "node.online";
pub(crate) const NODE_DEGRADED: &str = "node.degraded";
pub(crate) const NODE_REPAIRED: &str = "node.repaired";
pub(crate) const NODE_UNHEALTHY: &str = "node.unhealthy";
pub(crate) const NODE_HEALTHY: &str = "node.healthy";
pub(crate) const NODE_CLONED: &str = "node.cloned";
pub(crate) const PATCHING_SUMMARY: &str = "patching.summary";
pub(crate) const JOB_FAILED: &str = "job.failed";
pub(crate) const SCHEDULE_FAILING: &str = "schedule.failing";
pub(crate) const SCHEDULE_RECOVERED: &str = "schedule.recovered";
pub(crate) const ROLLOUT_PAUSED: &str = "rollout.paused";
pub(crate) const ROLLOUT_FINISHED: &str = "rollout.finished";
pub(crate) const DEPLOYMENT_STUCK: &str = "deployment.stuck";
pub(crate) const DEPLOYMENT_COMPLETED: &str = "deployment.completed";
pub(crate) const DEPLOYMENT_FAILING: &str = "deployment.failing";
pub(crate) const DEPLOYMENT_RECOVERED: &str = "deployment.recovered";
pub(crate) const APPROVAL_WAITING: &str = "approval.waiting";
pub(crate) const WORKER_QUARANTINED: &str = "worker.quarantined";
pub(crate) const BACKUP_FAILING: &str = "backup.failing";
pub(crate) const BACKUP_RECOVERED: &str = "backup.recovered";
pub(crate) const CERTIFICATE_EXPIRING: &str = "certificate.expiring";
pub(crate) const OPERATOR_EXPIRING: &str = "operator.expiring";
pub(crate) const REPLICA_LOST: &str = "replica.lost";
pub(crate) const REPLICA_BACK: &str = "replica.back";
pub(crate) const RECEIVER_FAILING: &str = "receiver.failing";
pub(crate) const RECEIVER_RECOVERED: &str = "receiver.recovered";
pub(crate) const CLUSTER_DEGRADED: &str = "cluster.degraded";
pub(crate) const CLUSTER_REPAIRED: &str = "cluster.repaired";
pub(crate) const CLUSTER_ALIVE: &str = "cluster.alive";
pub(crate) const JOURNAL_GAP: &str = "journal.gap";

/// Every type of event.
pub const EVENT_TYPES: &[EventType] = &[
    EventType::new(
        NODE_OFFLINE,
        "A node has been offline for the receiver's waiting time",
        &["offline", "node.down", "node.lost"],
    )
    .about_nodes(),
    EventType::new(
        NODE_ONLINE,
        "A node that was reported offline is back",
        &["online", "node.up", "node.back", "node.recovered"],
    )
    .ending(NODE_OFFLINE)
    .about_nodes(),
    EventType::new(
        NODE_DEGRADED,
        "A node has stopped offering a capability, bundle or MCP server",
        &["degraded"],
    )
    .about_nodes(),
    EventType::new(
        NODE_REPAIRED,
        "A node that was reported degraded offers everything again",
        &[],
    )
    .ending(NODE_DEGRADED)
    .about_nodes(),
    EventType::new(
        NODE_UNHEALTHY,
        "A health check, or the job of a schedule on many nodes, fails on a node",
        &["unhealthy", "check.failing", "check.failed"],
    )
    .about_nodes(),
    EventType::new(
        NODE_HEALTHY,
        "A check or job that was reported failing on a node succeeds again",
        &["healthy"],
    )
    .ending(NODE_UNHEALTHY)
    .about_nodes(),
    EventType::new(
        NODE_CLONED,
        "Several machines seem to use one identity, as after imaging an enrolled machine",
        &["cloned", "clone", "device.cloned"],
    )
    .about_nodes(),
    EventType::new(
        PATCHING_SUMMARY,
        "The daily summary of routine patching, in place of its single events",
        &["patch.summary", "patches"],
    )
    .about_nodes(),
    EventType::new(
        JOB_FAILED,
        "A job outside a rollout failed, timed out, was rejected or lost its session",
        &["job.failing", "dispatch.failed"],
    )
    .about_nodes(),
    EventType::new(
        SCHEDULE_FAILING,
        "A schedule keeps failing, cannot start its work, or was paused by the cluster",
        &["schedule.failed"],
    ),
    EventType::new(
        SCHEDULE_RECOVERED,
        "A schedule that was reported failing works again",
        &[],
    )
    .ending(SCHEDULE_FAILING),
    EventType::new(ROLLOUT_PAUSED, "A rollout was paused", &[]),
    EventType::new(
        ROLLOUT_FINISHED,
        "A rollout succeeded, failed or was cancelled",
        &["rollout.done", "rollout.completed"],
    ),
    EventType::new(
        DEPLOYMENT_STUCK,
        "More nodes of a deployment lack its revision until a person helps",
        &[],
    ),
    EventType::new(
        DEPLOYMENT_COMPLETED,
        "A revision of a deployment has passed its waves",
        &["deployment.complete"],
    ),
    EventType::new(
        DEPLOYMENT_FAILING,
        "The application of a deployment is failing or stopped on a node",
        &["deployment.unhealthy"],
    )
    .about_nodes(),
    EventType::new(
        DEPLOYMENT_RECOVERED,
        "An application that was reported failing or stopped on a node works again",
        &["deployment.healthy"],
    )
    .ending(DEPLOYMENT_FAILING)
    .about_nodes(),
    EventType::new(
        APPROVAL_WAITING,
        "A run, schedule, rollout or pairing request waits for a decision",
        &["approval.pending", "approval.opened", "approval.requested"],
    ),
    EventType::new(
        WORKER_QUARANTINED,
        "A worker was quarantined",
        &["worker.quarantine"],
    )
    .about_nodes(),
    EventType::new(
        BACKUP_FAILING,
        "The scheduled backup failed or is overdue",
        &["backup.failed"],
    ),
    EventType::new(BACKUP_RECOVERED, "The scheduled backup works again", &[]).ending(BACKUP_FAILING),
    EventType::new(
        CERTIFICATE_EXPIRING,
        "A certificate of a CA, a replica or the last admin expires soon",
        &["cert.expiring"],
    ),
    EventType::new(
        OPERATOR_EXPIRING,
        "An operator's access expires within a week, and their automation with it",
        &["access.expiring"],
    ),
    EventType::new(
        REPLICA_LOST,
        "A replica has stopped answering the leader",
        &["replica.down", "replica.offline"],
    ),
    EventType::new(
        REPLICA_BACK,
        "A replica that was reported lost answers again",
        &["replica.up", "replica.online", "replica.recovered"],
    )
    .ending(REPLICA_LOST),
    EventType::new(
        RECEIVER_FAILING,
        "Messages to another receiver cannot be delivered",
        &["receiver.failed", "notify.failing"],
    ),
    EventType::new(
        RECEIVER_RECOVERED,
        "A receiver that was reported failing takes messages again",
        &["notify.recovered"],
    )
    .ending(RECEIVER_FAILING),
    EventType::new(
        CLUSTER_DEGRADED,
        "A replica could not start again, a clock is wrong, or a restored copy runs beside its source",
        &["replica.degraded"],
    ),
    EventType::new(
        CLUSTER_REPAIRED,
        "A reported fault of the cluster is repaired",
        &[],
    )
    .ending(CLUSTER_DEGRADED),
    EventType::new(
        CLUSTER_ALIVE,
        "The periodic sign of life",
        &["alive", "heartbeat"],
    ),
    EventType::new(
        JOURNAL_GAP,
        "Journal rows were trimmed before they were read. Every receiver gets this event",
        &[],
    ),
];

/// Returns the canonical form of one event name or pattern. Letter case is ignored, and `-`, `_`, `:` or a space may
/// stand for the dot. A noun alone, also in the plural, means `NOUN.*`, and `all` means `*`.
///
/// # Errors
/// The cause, with the names that come closest.
pub fn parse(text: &str) -> Result<String, String> {
    let typed = text.trim_matches(|one: char| one.is_whitespace() || one == '\u{feff}');
    let name = typed.to_lowercase().replace(['-', '_', ':', ' '], ".");
    if matches!(name.as_str(), "*" | "*.*" | "all") {
        return Ok("*".to_owned());
    }
    let (first, word) = name.split_once('.').unwrap_or((&name, "*"));
    let first = first.strip_suffix('s').unwrap_or(first);
    let singular = format!("{first}.{word}");
    let is_named = |it: &&EventType| {
        it.name == singular
            || it
                .spellings
                .iter()
                .any(|other| *other == singular || *other == name)
    };
    if let Some(found) = EVENT_TYPES.iter().find(is_named) {
        return Ok(found.name.to_owned());
    }
    let names = || EVENT_TYPES.iter().map(|it| it.name);
    let mut close: Vec<&str> = names().filter(|it| noun(it) == first).collect();
    if close.is_empty() {
        close.extend(names());
    } else if word == "*" {
        return Ok(singular);
    }
    let shown: String = typed.chars().take(64).collect();
    Err(format!(
        "{shown:?} is not an event; choose from {}",
        close.join(", ")
    ))
}

/// Whether a receiver with these stored names and patterns gets the event `name`.
#[must_use]
pub fn wants(subscribed: &[String], name: &str) -> bool {
    let ends = EVENT_TYPES
        .iter()
        .find(|it| it.name == name)
        .and_then(|it| it.ends);
    // The summary replaces other events, which a receiver of all events must keep getting.
    let is_among_all = name != PATCHING_SUMMARY;
    subscribed.iter().any(|one| {
        (one == "*" && is_among_all)
            || one == name
            || Some(one.as_str()) == ends
            || one.strip_suffix(".*") == Some(noun(name))
    })
}

/// Whether a selector would limit any of these stored names and patterns.
#[must_use]
pub fn any_about_nodes(subscribed: &[String]) -> bool {
    EVENT_TYPES
        .iter()
        .any(|it| it.is_about_nodes && wants(subscribed, it.name))
}

fn noun(name: &str) -> &str {
    name.split_once('.').map_or(name, |(noun, _)| noun)
}

/// The type of problem whose end this type of event reports, if it reports one.
pub(crate) fn ended_by(kind: &str) -> Option<&'static str> {
    EVENT_TYPES.iter().find(|it| it.name == kind)?.ends
}

/// The type of event that reports the end of this type of problem, if there is one.
pub(crate) fn end_of(problem: &str) -> Option<&'static str> {
    Some(EVENT_TYPES.iter().find(|it| it.ends == Some(problem))?.name)
}

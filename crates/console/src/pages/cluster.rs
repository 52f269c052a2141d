//! The cluster page, which shows the status of each replica. It works without a quorum.

use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};

use crate::actions::table as action;
use crate::charts::Diagram;
use crate::params::Params;
use crate::view::{
    Body, Note, Page, Row, Section, Span, because, link, mono, number, quiet, row, state, strong, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{duration, grouped, size};

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page> {
    let status: StatusResponse = visit.get("ClusterService/Status").await?;
    let leader = status
        .replicas
        .iter()
        .find(|replica| replica.id == status.leader_id && replica.reachable);
    let skew = status
        .replicas
        .iter()
        .map(|replica| replica.clock_skew_ms)
        .max()
        .unwrap_or(0);
    let facts = vec![
        (
            "Leader",
            vec![strong(leader.map_or("none", |leader| &leader.name))],
        ),
        (
            "Voters",
            vec![
                number(status.voters),
                quiet(format!("· a majority is {}", status.voters / 2 + 1)),
            ],
        ),
        ("Failures tolerated", vec![number(status.failures_tolerated)]),
        ("Sessions", vec![text(balance(status.session_imbalance))]),
        (
            "Clocks",
            vec![text(format!("within {}", duration(skew.max(1_000))))],
        ),
        ("Feature level", vec![number(status.feature_level)]),
        ("Cluster id", vec![mono(&status.cluster_id)]),
        ("Trust domain", vec![mono(&status.trust_domain)]),
    ];
    let rows = status
        .replicas
        .iter()
        .map(|replica| replica_row(visit, &status, replica))
        .collect();
    let headings = [
        "Replica",
        "Role",
        "Lag~",
        "Nodes~",
        "Disk free~",
        "Certificate expires~",
        "Version~",
        "State hash~",
        "Actions",
    ];
    let troubles = Some(troubles(&status)).filter(|notes| !notes.is_empty());
    let mut sections =
        Vec::from_iter(troubles.map(|notes| Section::new("Needs attention", Body::Notes(notes))));
    sections.extend([
        Section::table("Replicas", &headings, rows).command("palyra cluster status"),
        picture(&status),
        Section::facts("Quorum", facts).half(),
    ]);
    sections.extend(sites(&status));
    Ok(Page::new(
        "cluster",
        "Cluster",
        vec![action::SNAPSHOT.button(visit, "")],
        sections,
    ))
}

/// The effect of losing each zone, and the replicas that are not ordinary voters.
fn sites(status: &StatusResponse) -> Option<Section> {
    let mut notes = Vec::new();
    for zone in &status.zones {
        let tone = if zone.tolerated { "good" } else { "warn" };
        notes.push(Note::new(tone, vec![text(zone.summary())], Vec::new()));
    }
    for replica in &status.replicas {
        let tone = if replica.unaware_nodes() > 0 || !replica.reachable {
            "warn"
        } else {
            "idle"
        };
        notes.extend(
            replica
                .purpose()
                .map(|purpose| Note::new(tone, vec![text(purpose)], Vec::new())),
        );
    }
    (!notes.is_empty()).then(|| Section::new("Sites", Body::Notes(notes)))
}

fn balance(imbalance: u64) -> String {
    match imbalance {
        0 => "even".to_owned(),
        count => format!("uneven: one replica is {} from the mean", grouped(count)),
    }
}

fn replica_row(visit: &Visit<'_>, status: &StatusResponse, replica: &ReplicaStatus) -> Row {
    let (up, votes) = (replica.reachable, replica.status == "voter");
    let furthest = status
        .replicas
        .iter()
        .map(|other| other.applied_index)
        .max()
        .unwrap_or(0);
    let others = || {
        status
            .replicas
            .iter()
            .filter(|other| other.id != replica.id && other.status == "voter")
    };
    let is_needed = votes && others().filter(|other| other.reachable).count() <= others().count() / 2 + 1;
    let actions = [
        action::TRANSFER
            .button(visit, replica.id)
            .off_if(replica.id == status.leader_id, "it is already the leader")
            .off_if(!up || !votes, "it is not a reachable voter"),
        action::REMOVE_REPLICA.button(visit, replica.id).off_if(
            is_needed,
            "no further failure would be tolerated; join another replica first",
        ),
    ];
    let hash = [
        mono(replica.state_hash.get(..8).unwrap_or_default()),
        quiet(format!("at {}", grouped(replica.applied_index))).when(up),
    ];
    row![replica.id;
        [strong(&replica.name), quiet(&replica.availability_zone).when(!replica.availability_zone.is_empty())],
        [state(&replica.role), quiet("stopping").when(replica.draining)],
        [number(furthest - replica.applied_index).when(up)],
        [number(replica.sessions).when(up)],
        [text(size(replica.disk_free_bytes)).when(replica.disk_bytes > 0)],
        [time(replica.certificate_not_after_ms)],
        [text(&replica.version)],
        hash,
        actions,
    ]
}

pub(super) fn picture(status: &StatusResponse) -> Section {
    Section::new("Topology", Body::Diagram(Diagram::of(status)))
        .aside(vec![text(format!("term {}", status.term))])
        .half()
}

/// Returns a warning for each problem with the cluster's replicas.
pub(super) fn troubles(status: &StatusResponse) -> Vec<Note> {
    let mut notes = Vec::new();
    for replica in &status.replicas {
        let differs = |other: &ReplicaStatus| {
            other.reachable
                && other.applied_index == replica.applied_index
                && other.state_hash != replica.state_hash
        };
        let (trouble, next) = if !replica.reachable {
            ("is not responding.", "Restart or replace it.")
        } else if status.replicas.iter().any(differs) {
            (
                "has a different state hash from another replica at the same index.",
                "If this persists, keep the data directories and replace the replica that differs.",
            )
        } else if replica.disk_free_bytes < replica.disk_bytes / 20 {
            (
                "has less than 5 % of its disk free.",
                "It stops when the disk is full.",
            )
        } else {
            continue;
        };
        notes.push(Note::new(
            "bad",
            vec![strong(&replica.name), text(trouble), quiet(next)],
            Vec::new(),
        ));
    }
    notes.extend(status.warnings.iter().map(|warning| warning_note(warning)));
    notes
}

/// Splits `CODE: problem; next step`, so that the problem comes first and stands out.
fn warning_note(warning: &str) -> Note {
    let coded = warning.split_once(": ").filter(|(code, _)| !code.contains(' '));
    let (code, rest) = coded.unwrap_or(("", warning));
    let (problem, next) = rest.rsplit_once("; ").unwrap_or((rest, ""));
    let line = vec![
        text(problem),
        page_of(next).unwrap_or(Span::Nothing),
        because(next),
    ];
    Note::new("warn", line, vec![mono(code)])
}

/// Links to the page that corresponds to the command in a warning's next step, with the command's filters.
fn page_of(next: &str) -> Option<Span> {
    let words = Vec::from_iter(next.rsplit_once("palyra ")?.1.split([' ', '`']));
    let (path, label) = match words[..] {
        ["notify", _, name, ..] => return Some(link(format!("notifications/{name}"), "Show receiver")),
        ["schedule", ..] => ("schedules", "Show schedules"),
        ["backup" | "vault", ..] => ("backups", "Show backups"),
        ["rollout", ..] => ("rollouts", "Show rollouts"),
        ["deployment", ..] => ("deployments", "Show deployments"),
        ["node", "health", ..] => ("health", "Show checks"),
        ["node", ..] => ("nodes", "Show nodes"),
        ["approval", ..] => ("approvals", "Show approvals"),
        ["pairing", ..] => ("keys", "Show keys"),
        ["blob", ..] => ("blobs", "Show blobs"),
        ["operator", ..] => ("security", "Show operators"),
        _ => return None,
    };
    let filters = words
        .windows(2)
        .fold(Params::default(), |filters, pair| match pair {
            ["--state" | "--status", states] => filters.and("states", states),
            ["-l", selector] => filters.and("selector", selector),
            _ => filters,
        });
    Some(link(filters.at(path), label))
}

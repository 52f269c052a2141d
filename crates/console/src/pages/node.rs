//! The page of a single machine: its status with advice, past failures, identity, capabilities and recent activity.

use palyra_proto::node::v1::{
    DeviceInfo, GetDeviceResponse, GetNodeResponse, NodeInfo, WatchRevocationResponse,
};
use palyra_types::facts::{CAUSE, CHECK, Health};
use palyra_types::names::LOGS_READ;

use super::{jobs, journal, labels, nodes};
use crate::actions::table as action;
use crate::charts::Bar;
use crate::params::Params;
use crate::view::{
    Body, Note, Page, Section, Span, actor, because, mono, quiet, row, state, strong, text, time, tone,
};
use crate::visit::{Result, Visit};
use crate::words::{absence, duration, size};

pub(super) async fn page(visit: &Visit<'_>, id: &str) -> Result<Page> {
    let found: GetDeviceResponse = visit
        .ask("FleetService/GetDevice", Params::of("device_id", id))
        .await?;
    let device = found.device.unwrap_or_default();
    let (id, trusted) = (&device.id, device.status == "trusted");
    let node = match visit
        .ask::<GetNodeResponse>("FleetService/GetNode", Params::of("device_id", id))
        .await
    {
        Ok(found) => found.node.unwrap_or_default(),
        Err(failure) if failure.retryable => return Err(failure),
        // A device has no node record before its agent first runs, or after the device is removed.
        Err(_) => NodeInfo::default(),
    };
    let registered = !node.device_id.is_empty();
    let cordon = if node.cordon.is_some() {
        &action::UNCORDON
    } else {
        &action::CORDON
    };
    let head = vec![
        state(if trusted && registered {
            &node.status
        } else {
            &device.status
        }),
        standard_job(visit, &node, LOGS_READ, "Read a log").when(trusted),
        standard_job(visit, &node, "service.restart", "Restart a service").when(trusted),
        standard_job(visit, &node, "machine.reboot", "Reboot").when(trusted),
        cordon.button(visit, id).when(trusted && registered),
        action::LABEL.button(visit, id).when(trusted),
        action::RENAME.button(visit, id).when(trusted),
        action::ROTATE.button(visit, id).when(trusted),
        action::REVOKE.button(visit, id).when(trusted),
        action::REPLACE
            .button(visit, id)
            .when(device.replaced_by.is_empty()),
        action::REMOVE_DEVICE
            .button(visit, id)
            .when(device.status == "revoked"),
    ];
    let mut sections = vec![if trusted {
        standing(visit, &device, &node)
    } else {
        revocation(visit, &device).await?
    }];
    if registered {
        sections.extend(super::failures::of_node(visit, id).await?);
    }
    sections.extend([facts(visit, &device, &node), certificates(&device)]);
    sections.extend([labels::of_machine(&device, &node), labels::facts_of(&node)]);
    sections.extend(super::bundles::of_node(&node));
    sections.extend(super::saved_data::of_node(visit, id).await);
    sections.extend(trusted.then(|| capabilities(visit, &node)));
    sections.extend([
        jobs::of_node(visit, id).await?,
        journal::latest(visit, "Journal", id).await?,
    ]);
    Ok(Page::new(
        "nodes",
        if device.name.is_empty() { id } else { &device.name },
        head,
        sections,
    ))
}

/// Returns an explanation of a node status and the command to run next.
fn advice(status: &str) -> (&'static str, &'static str) {
    match status {
        "online" => ("The node is connected and responding.", ""),
        "suspect" => (
            "The node has just lost its connection. Its jobs wait while it connects to another replica.",
            "",
        ),
        "offline" => (
            "The node is not connected. Its jobs wait until their deadline. On the machine, run:",
            "palyra node status",
        ),
        "gone" => (
            "The node has been offline too long, and gets no jobs until it reconnects. Revoke it if it is lost. On \
             the machine, run:",
            "palyra node status",
        ),
        _ => (
            "The node is paired, but its agent has not connected yet. On the machine, run:",
            "palyra node start",
        ),
    }
}

/// A note for each check that is not `ok`.
fn failing_checks(node: &NodeInfo) -> impl Iterator<Item = Note> {
    node.facts.iter().filter_map(|(name, state)| {
        let check = name
            .strip_prefix(CHECK)
            .filter(|_| state != Health::Ok.as_str())?;
        let cause = node.facts.get(&[CAUSE, check].concat()).map_or("", |it| it);
        let line = vec![
            text("Check"),
            strong(check),
            text(format!("is {state}")),
            because(cause),
        ];
        Some(Note::new(
            if state == "critical" { "bad" } else { "warn" },
            line,
            Vec::new(),
        ))
    })
}

fn standing(visit: &Visit<'_>, device: &DeviceInfo, node: &NodeInfo) -> Section {
    let (what, next) = advice(&node.status);
    let mut notes = vec![Note::new(
        tone(&node.status),
        vec![text(what), mono(next)],
        vec![time(node.status_since_ms)],
    )];
    notes.extend(failing_checks(node));
    for condition in node
        .conditions
        .iter()
        .filter(|one| one.status.eq_ignore_ascii_case("false") && one.reason != node.status)
    {
        let line = vec![
            text(format!(
                "Not {}: {}",
                condition.r#type.to_lowercase(),
                absence(&condition.reason)
            )),
            because(&condition.message),
        ];
        notes.push(Note::new("idle", line, vec![time(condition.since_ms)]));
    }
    if let Some(cordon) = &node.cordon {
        let line = vec![
            text("The node accepts no new jobs: cordoned by"),
            actor(&cordon.by),
            because(&cordon.reason),
        ];
        notes.push(Note::new("warn", line, vec![time(cordon.at_ms)]));
    }
    if let Some(clone) = &device.suspicion {
        let line = vec![
            text("Two machines seem to use this identity."),
            mono(&clone.taken_from),
            text("and").when(!clone.taken_from.is_empty()),
            mono(&clone.refused_from),
        ];
        notes.push(Note::new(
            "bad",
            line,
            vec![action::CLEAR_CLONE.button(visit, &device.id)],
        ));
    }
    if let Some(rotation) = device
        .rotation
        .as_ref()
        .filter(|rotation| rotation.used_at_ms == 0)
    {
        let line = vec![
            text("Key rotation was requested by"),
            actor(&rotation.requested_by),
            because(&rotation.reason),
        ];
        notes.push(Note::new(
            "warn",
            line,
            vec![quiet("due"), time(rotation.deadline_at_ms)],
        ));
    }
    Section::new("State", Body::Notes(notes))
}

/// Shows who revoked the device and which replicas have enforced the revocation.
async fn revocation(visit: &Visit<'_>, device: &DeviceInfo) -> Result<Section> {
    let request = Params::of("device_id", &device.id).and("wait_ms", 300);
    let progress: WatchRevocationResponse = visit.ask("FleetService/WatchRevocation", request).await?;
    let line = vec![
        text("Revoked by"),
        actor(&device.revoked_by),
        because(&device.reason),
    ];
    let mut notes = vec![Note::new("bad", line, vec![time(device.revoked_at_ms)])];
    notes.extend(progress.replicas.iter().map(|replica| {
        let (tone, what) = match replica.state.as_str() {
            "closed" => ("good", "has disconnected the device".to_owned()),
            "lapsed" => ("good", "has no quorum and serves no nodes".to_owned()),
            _ => (
                "warn",
                format!(
                    "may serve it for {} more: {}",
                    duration(replica.lapses_in_ms),
                    replica.reason
                ),
            ),
        };
        Note::new(tone, vec![strong(&replica.name), text(what)], Vec::new())
    }));
    let sum = text(if progress.complete {
        "enforced everywhere"
    } else {
        "in progress"
    });
    Ok(Section::new("Revocation", Body::Notes(notes))
        .aside(vec![sum])
        .command(&format!("palyra device revocation {}", device.id)))
}

fn facts(visit: &Visit<'_>, device: &DeviceInfo, node: &NodeInfo) -> Section {
    let slots = format!(
        "{} of {} in use, {} waiting",
        node.bound_dispatches, node.max_concurrency, node.waiting_dispatches
    );
    let link = node.link.clone().unwrap_or_default();
    let timing = format!(
        "heartbeat every {}, round trip {} ms",
        duration(link.heartbeat_interval_ms),
        link.round_trip_ms
    );
    let traffic = format!(
        "{} sent, {} received",
        size(link.sent_bytes),
        size(link.received_bytes)
    );
    let reported = |spans: [Span; 2]| spans.map(|span| span.when(node.link.is_some())).into();
    let facts = vec![
        ("Team", vec![nodes::team(visit, &device.team)]),
        (
            "Connected to",
            vec![
                text(nodes::connection(visit, node)),
                quiet(&node.transport_fallback),
            ],
        ),
        ("Link", reported([text(&link.kind), quiet(timing)])),
        (
            "Traffic",
            reported([text(traffic), quiet("since the agent's start")]),
        ),
        ("Memory", in_use(link.memory_percent, "")),
        ("Disk", in_use(link.disk_percent, "of /var")),
        ("Slots", vec![text(slots).when(node.max_concurrency > 0)]),
        ("Agent", vec![text(&node.agent_version), quiet(&node.platform)]),
        ("Paired", vec![time(device.paired_at_ms)]),
        (
            "Approved by",
            vec![actor(&device.paired_by), quiet(&device.paired_by_token)],
        ),
        ("Id", vec![mono(&device.id)]),
    ];
    Section::facts("Machine", facts)
        .command(&format!("palyra node describe {}", device.id))
        .half()
}

/// A bar for a percentage of the last heartbeat. Nothing if the node has reported none.
fn in_use(percent: u32, of: &str) -> Vec<Span> {
    if percent == 0 {
        return Vec::new();
    }
    let words = format!("{percent}% in use");
    vec![
        Span::Bar(Bar::filled(percent.into(), 100, &words)),
        text(words),
        quiet(of),
    ]
}

fn certificates(device: &DeviceInfo) -> Section {
    let rows = device.certificates.iter().rev().map(|one| {
        let begun = mono(one.fingerprint.get(..12).unwrap_or_default());
        row![one.fingerprint; [begun], [state(&one.status)], [time(one.not_after_ms)]]
    });
    Section::table(
        "Certificates",
        &["Fingerprint", "State", "Expires"],
        rows.collect(),
    )
    .command(&format!("palyra device describe {}", device.id))
    .half()
}

/// The button that opens the form for a job on the node.
fn invoke(visit: &Visit<'_>, node: &NodeInfo, capability: &str) -> Span {
    let given = Params::of("device_id", &node.device_id).and("capability", capability);
    action::INVOKE
        .button_with(visit, &given)
        .off_if(node.cordon.is_some(), "the node is cordoned")
        .off_if(node.status == "gone", "the node is gone")
}

/// The button for a standard capability, if the node offers it.
fn standard_job(visit: &Visit<'_>, node: &NodeInfo, capability: &str, label: &str) -> Span {
    let is_offered = node.capabilities.iter().any(|offered| offered.name == capability);
    invoke(visit, node, capability).labelled(label).when(is_offered)
}

fn capabilities(visit: &Visit<'_>, node: &NodeInfo) -> Section {
    let rows = node.capabilities.iter().map(|one| {
        let run = invoke(visit, node, &one.name);
        row![one.name; [strong(&one.name)], [quiet(&one.description)], [text(&one.effect)], [run]]
    });
    Section::table(
        "Capabilities",
        &["Name", "Description~", "Effect~", "Action"],
        rows.collect(),
    )
}

//! The list of receivers of notifications and audit exports, and the page of one receiver with its unsent messages.
//!
//! A receiver's URL is a secret. The API returns only its scheme, host and port.

use palyra_proto::notify::v1::{GetReceiverResponse, ListReceiversResponse, ReceiverInfo};

use super::parts::{attention, tags, wrapped};
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{
    Line, Note, Page, Row, Section, actor, because, item, link, mono, number, quiet, row, state, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{count, duration, grouped, quoted};

fn is_export(it: &ReceiverInfo) -> bool {
    it.spec.as_ref().is_some_and(|spec| spec.format == "journal")
}

fn backlog(it: &ReceiverInfo) -> Line {
    match it.unsent {
        0 => vec![quiet("none")],
        unsent => vec![number(unsent), quiet("· oldest"), time(it.oldest_unsent_at_ms)],
    }
}

fn problem(it: &ReceiverInfo) -> Option<Note> {
    let line = vec![
        item("notifications", &it.name, &it.name),
        because(&it.problem),
        because(&it.fix),
    ];
    (!it.problem.is_empty()).then(|| Note::new("bad", line, vec![time(it.failing_since_at_ms)]))
}

fn table<'a>(visit: &Visit<'_>, title: &'static str, all: impl Iterator<Item = &'a ReceiverInfo>) -> Section {
    let row = |it: &ReceiverInfo| -> Row {
        let format = it.spec.as_ref().map_or("", |spec| &spec.format);
        row![it.name;
            [item("notifications", &it.name, &it.name)],
            [state(&it.state)],
            [mono(&it.address), quiet(format).when(!is_export(it))],
            backlog(it),
            [time(it.delivered_at_ms), quiet("never").when(it.delivered_at_ms == 0)],
            [action::TEST_RECEIVER.button(visit, &it.name)],
        ]
    };
    let headings = [
        "Name",
        "State",
        "Sends to~",
        "Unsent~",
        "Last delivered~",
        "Action",
    ];
    Section::table(title, &headings, all.map(row).collect()).command("palyra notify ls")
}

pub(super) async fn list(visit: &Visit<'_>) -> Result<Page> {
    let all = visit
        .get::<ListReceiversResponse>("NotifyService/ListReceivers")
        .await?
        .receivers;
    let mut sections = Vec::from_iter(attention(all.iter().filter_map(problem)));
    sections.extend([
        table(visit, "Receivers", all.iter().filter(|it| !is_export(it)))
            .aside(vec![action::ADD_RECEIVER.button(visit, "")])
            .or_first_step(
                "Nobody is notified yet. A receiver gets a message when, for example, a node goes offline or an \
                 approval waits. It can be Slack, Discord, ntfy or any HTTP server.",
                "palyra notify create ops --url URL",
            ),
        table(visit, "Audit exports", all.iter().filter(|it| is_export(it)))
            .aside(vec![action::ADD_EXPORT.button(visit, "")])
            .or_first_step(
                "The journal is not exported. An export sends every row with its hash chain to an HTTP server or \
                 an S3 bucket.",
                "palyra notify create audit --format journal --url URL",
            ),
    ]);
    Ok(Page::new("notifications", "Notifications", Vec::new(), sections))
}

fn settings(it: &ReceiverInfo) -> Section {
    let (spec, has_events) = (it.spec.clone().unwrap_or_default(), !is_export(it));
    let alive = spec.alive_every_ms.map(|ms| match ms {
        0 => "never".to_owned(),
        ms => format!("every {}", duration(ms)),
    });
    let or_default = |set: Option<String>| vec![set.map_or_else(|| quiet("default"), text).when(has_events)];
    let events = if spec.events.is_empty() {
        or_default(None)
    } else {
        tags(&spec.events)
    };
    let nodes = Params::of("selector", &spec.selector).at("nodes");
    let facts = vec![
        ("Sends to", vec![mono(&it.address)]),
        ("Format", vec![text(&spec.format)]),
        ("Store", vec![mono(&spec.s3_endpoint), quiet(&spec.s3_region)]),
        ("Events", events),
        (
            "Nodes",
            vec![link(nodes, &spec.selector).when(!spec.selector.is_empty())],
        ),
        ("Offline after", or_default(spec.offline_after_ms.map(duration))),
        ("Sign of life", or_default(alive)),
        ("Links open", vec![mono(&spec.console_url)]),
        ("Private ranges", tags(&spec.allow_private)),
        ("Created", vec![time(it.created_at_ms), actor(&it.owner)]),
    ];
    let command = format!("palyra notify describe {}", quoted(&it.name));
    Section::facts("Settings", facts).command(&command).half()
}

pub(super) async fn one(visit: &Visit<'_>, name: &str) -> Result<Page> {
    let found: GetReceiverResponse = visit
        .ask("NotifyService/GetReceiver", Params::of("name", name))
        .await?;
    let it = found.receiver.unwrap_or_default();
    let health = vec![
        ("Delivered", vec![text(count(it.delivered, "message"))]),
        ("Last delivered", vec![time(it.delivered_at_ms)]),
        ("Unsent", backlog(&it)),
        ("Failing since", vec![time(it.failing_since_at_ms)]),
        ("Paused", vec![text(&it.pause_reason)]),
        ("Old secret expires", vec![time(it.old_secret_until_at_ms)]),
    ];
    let test = format!("palyra notify test {}", quoted(&it.name));
    let mut sections = Vec::from_iter(attention(problem(&it)));
    sections.extend([
        Section::facts("Health", health).command(&test).half(),
        settings(&it),
    ]);
    if !found.unsent.is_empty() {
        let rows = (found.unsent.iter())
            .map(|one| row![one.id; [time(one.at_ms)], [mono(&one.event)], [wrapped(&one.title)]]);
        let shown = quiet(format!(
            "the oldest {} of {}",
            found.unsent.len(),
            grouped(it.unsent)
        ));
        sections.push(
            Section::table("Unsent messages", &["Since", "Event~", "Title"], rows.collect())
                .aside(vec![shown.when(it.unsent > found.unsent.len() as u64)]),
        );
    }
    let is_stopped = ["paused", "suspended"].contains(&it.state.as_str());
    let head = vec![
        state(&it.state),
        action::TEST_RECEIVER.button(visit, &it.name),
        action::PAUSE_RECEIVER.button(visit, &it.name).when(!is_stopped),
        action::RESUME_RECEIVER.button(visit, &it.name).when(is_stopped),
        action::ROTATE_RECEIVER.button(visit, &it.name),
        action::REMOVE_RECEIVER.button(visit, &it.name),
    ];
    Ok(Page::new("notifications", &it.name, head, sections))
}

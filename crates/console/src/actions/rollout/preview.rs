//! The preview of a rollout: what would happen to the selected nodes, and the button that starts it.

use palyra_proto::rollout::v1::{PreviewGroup, PreviewRolloutResponse};

use super::{START_ROLLOUT, command};
use crate::charts::Bar;
use crate::params::Params;
use crate::progress::{Group, Progress, Wave};
use crate::view::{Body, Button, Form, Note, Page, Section, Span, mono, quiet, strong, text};
use crate::visit::Visit;
use crate::words::{count, grouped, spaced, visible};

/// The most node names shown for each outcome.
const NAMES: usize = 10;

/// Builds the page that asks to confirm a rollout on `total` nodes. `found` is `None` if the preview failed.
pub(super) fn page(
    visit: &Visit<'_>,
    values: &Params,
    found: Option<&PreviewRolloutResponse>,
    total: u32,
    request_id: &str,
) -> Page {
    let mut submit = START_ROLLOUT.control(visit, &Params::default());
    let follows = values.has("follow");
    if total == 0 && !follows && submit.off.is_empty() {
        "no node matches".clone_into(&mut submit.off);
    }
    let later = if follows {
        " Nodes that match later are added too."
    } else {
        ""
    };
    let form = Form {
        to: submit.to.clone(),
        lead: format!(
            "If more than {} match when it starts, the rollout is cancelled before any job runs.{later}",
            count(total.into(), "node")
        ),
        hidden: values.with("max_targets", total).and("request_id", request_id),
        fields: Vec::new(),
        submit: Button {
            label: "Start".into(),
            ..submit
        },
        back: String::new(),
        pattern: String::new(),
        edits: true,
    };
    let mut sections = found.map(describe).unwrap_or_default();
    sections.push(Section::new("Confirm", Body::Form(form)).command(&command(values)));
    Page::new("rollouts", "Preview of the rollout", Vec::new(), sections).still()
}

fn describe(found: &PreviewRolloutResponse) -> Vec<Section> {
    let spec = found.spec.clone().unwrap_or_default();
    let shares = found
        .groups
        .iter()
        .map(|group| (outcome(group).0, u64::from(group.count)));
    let pauses = match spec.max_failures.as_str() {
        "" => "It does not pause, however many nodes fail.".to_owned(),
        "0" => "It pauses at the first failure.".to_owned(),
        limit => format!("It pauses when the failures exceed {limit}."),
    };
    let progress = Progress {
        figure: grouped(found.total.into()),
        unit: if found.total == 1 {
            "node selected"
        } else {
            "nodes selected"
        }
        .to_owned(),
        aside: vec![mono(&spec.capability)],
        bar: Bar::in_order(&Vec::from_iter(shares)),
        tone: if spec.max_failures.is_empty() {
            "warn"
        } else {
            "good"
        },
        status: vec![text(pauses)],
        waves: Wave::all(&found.waves, ""),
    };
    let note = |tone, words: &str| Note::new(tone, vec![text(words)], Vec::new());
    let mut notes: Vec<Note> = found
        .warnings
        .iter()
        .map(|warning| note("warn", warning))
        .chain(found.notes.iter().map(|words| note("idle", words)))
        .collect();
    if found.needs_approval {
        notes.push(note(
            "warn",
            "A second person must approve the rollout before any job starts.",
        ));
    }
    if found.once > 0 {
        let nodes = count(found.once.into(), "node");
        notes.push(note(
            "idle",
            &format!("The capability never runs twice on {nodes}, not even in a retry."),
        ));
    }
    let mut sections = vec![Section::new("Progress", Body::Progress(Box::new(progress)))];
    sections.extend((!notes.is_empty()).then(|| Section::new("Before you start", Body::Notes(notes))));
    sections.push(Section::new(
        "Nodes",
        Body::Groups(found.groups.iter().map(group).collect()),
    ));
    sections
}

/// Returns the target state whose symbol stands for a group, and what would happen to its nodes.
fn outcome(group: &PreviewGroup) -> (&'static str, &'static str) {
    match group.outcome.as_str() {
        "ready" => ("succeeded", ""),
        "offline" => ("offline", "will run when connected"),
        _ => ("skipped", "will be skipped"),
    }
}

fn group(group: &PreviewGroup) -> Group {
    let (state, effect) = outcome(group);
    let words = spaced(&group.outcome).replace("no capability", "without the capability");
    let names = group.nodes.iter().take(NAMES);
    let mut nodes: Vec<Span> = names.map(|name| Span::Text("tag", visible(name))).collect();
    let others = u64::from(group.count).saturating_sub(nodes.len() as u64);
    nodes.push(quiet(format!("and {} more", grouped(others))).when(others > 0));
    Group {
        state,
        heading: vec![
            strong(format!("{} {words}", grouped(group.count.into()))),
            quiet(effect),
        ],
        output: String::new(),
        nodes,
    }
}

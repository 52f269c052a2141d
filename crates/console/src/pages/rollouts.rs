//! The list of rollouts, and how other pages mention a rollout. The page of one rollout is in [`one`].

mod grid;
mod one;
mod results;

use palyra_proto::rollout::v1::{ListRolloutsResponse, RolloutInfo, RolloutSpec};

use crate::actions::table as action;
use crate::charts::Bar;
use crate::list::List;
use crate::params::Params;
use crate::progress::by_state;
use crate::view::{
    Body, Button, Note, Page, Row, Span, actor, because, item, link, mono, quiet, row, state, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{grouped, spaced};
pub(super) use one::page as one;

static ROLLOUTS: List = List {
    path: "rollouts",
    title: "Rollouts",
    call: "RolloutService/ListRollouts",
    command: "palyra rollout ls",
    columns: &[
        ("Rollout", ""),
        ("State", ""),
        ("Progress", ""),
        ("Capability~", ""),
        ("Nodes~", ""),
        ("Started~", ""),
        ("By~", ""),
    ],
    boxes: &[],
    sort: "",
    has_states: false,
    actions: &[],
};

/// The states by which the list can be filtered.
const FILTERS: [&str; 6] = ["", "open", "paused", "succeeded", "failed", "cancelled"];

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let request = ROLLOUTS.request(view).only(&["states", "after", "limit"]);
    let found = visit.ask::<ListRolloutsResponse>(ROLLOUTS.call, request).await;
    let found = found.map(|found| (found.rollouts.iter().map(rollout_row).collect(), found.page));
    let mut page = ROLLOUTS.page(visit, view, found)?;
    let section = &mut page.sections[0];
    section.command = section.command.replace(" --desc", "");
    if let Body::Table(table) = &mut section.body
        && let Some(filters) = &mut table.filters
    {
        let first = view.without(&["after", "done"]);
        filters.chips = FILTERS
            .map(|state| ROLLOUTS.state_chip(&first, state, String::new()))
            .into();
    }
    let start = Button {
        style: "main",
        ..action::START_ROLLOUT.control(visit, &Params::of("scope", "selector"))
    };
    Ok(Page {
        head: vec![Span::Button(start).when(action::START_ROLLOUT.is_offered(visit))],
        ..page
    })
}

fn rollout_row(rollout: &RolloutInfo) -> Row {
    let (spec, counts) = (
        rollout.spec.clone().unwrap_or_default(),
        rollout.targets.unwrap_or_default(),
    );
    let failures = counts.failed + counts.unknown;
    row![rollout.id;
        [item("rollouts", &rollout.id, &rollout.name)],
        [state(&rollout.state), why(rollout)],
        [
            Span::Bar(Bar::in_order(&by_state(&counts))),
            text(format!("{} of {}", grouped(counts.succeeded.into()), grouped(counts.total.into()))),
            because(format!("{} failed", grouped(counts.failed.into()))).when(counts.failed > 0),
            because(format!("{} unknown", grouped(counts.unknown.into()))).when(failures > counts.failed),
        ],
        [mono(&spec.capability)],
        [selection(&spec)],
        [time(rollout.created_at_ms)],
        [actor(&rollout.owner)],
    ]
}

/// Says why a rollout was paused or stopped. It follows the state, so it does not repeat the state's word.
fn why(rollout: &RolloutInfo) -> Span {
    let repeated = format!("{} ", rollout.state);
    because(rollout.reason.trim_start_matches(&repeated))
}

/// Describes which nodes a rollout selects.
pub(super) fn selection(spec: &RolloutSpec) -> Span {
    match (spec.selector.as_str(), spec.all) {
        ("", true) => text("all nodes"),
        ("", false) => text("named nodes"),
        (selector, _) => Span::Link(
            "tag",
            Params::of("selector", selector).at("nodes"),
            crate::words::visible(selector),
        ),
    }
}

/// Lists the newest paused rollouts for the overview, except those with these ids.
pub(super) async fn paused(visit: &Visit<'_>, most: u32, except: &[&str]) -> Result<Vec<Note>> {
    let request = Params::of("states", "paused").and("limit", most as usize + except.len());
    let found: ListRolloutsResponse = visit.ask(ROLLOUTS.call, request).await?;
    let note = |rollout: &RolloutInfo| {
        let line = vec![
            text("Rollout"),
            item("rollouts", &rollout.id, &rollout.name),
            text("is paused"),
            why(rollout),
        ];
        let bar = Bar::in_order(&by_state(&rollout.targets.unwrap_or_default()));
        Note::new("warn", line, vec![Span::Bar(bar)])
    };
    let listed = found.rollouts.iter().filter(|it| !except.contains(&&*it.id));
    let mut notes = Vec::from_iter(listed.map(note));
    if found.page.is_some_and(|page| !page.next.is_empty()) {
        let more = link("rollouts?states=paused", "More paused rollouts");
        notes.push(Note::new("warn", vec![more], Vec::new()));
    }
    Ok(notes)
}

/// Explains a target's reason in words.
fn explained(reason: &str) -> Span {
    quiet(explanation(reason))
}

fn explanation(reason: &str) -> String {
    match reason {
        "denied" => "the access policy does not allow it",
        "no_capability" => "the node does not offer the capability or the check",
        "wrong_files" => "the node's capability declares other files, or a lower size limit",
        "cordoned" => "the node is cordoned",
        "superseded" => "a newer change has reached the node",
        "newer_version" => "the node has a newer version",
        "unselected" => "the node no longer matches the selector",
        "offline" => "the node is not connected",
        "expired" => "the time limit passed before its turn",
        "revoked" => "the device was revoked",
        "paired_again" => "another machine has paired as this device",
        "ran_before" => "an earlier try may have run it",
        "restored" => "it may have run before the cluster was restored",
        "timed_out" => "the node reported nothing before the timeout",
        "session_lost" => "the node reconnected without the job",
        "unchecked" => "the result came too late for the check",
        "error" => "the program reported an error",
        "rejected" => "the node refused to start the job",
        "check_failed" => "the check failed",
        "silent" => "the node disconnected after its job",
        "label_limit" => "waiting for a place under the limit per label",
        "checking" => "waiting for the check",
        other => return spaced(other),
    }
    .to_owned()
}

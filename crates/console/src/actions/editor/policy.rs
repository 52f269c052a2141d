//! The editor of the access policy with its dry run, and the form that explains a decision.

use palyra_proto::policy::v1::{ExplainPolicyResponse, PolicyReplay, SetAccessPolicyResponse};

use super::review::{self, Draft};
use super::{Editor, Widget, control, invalid, is_typed};
use crate::actions::Action;
use crate::pages::parts::{attention, problem, tags, wrapped};
use crate::pages::policy::{chosen, versions};
use crate::params::Params;
use crate::view::{Section, Span, item, number, quiet, row, strong, text, time};
use crate::visit::{Result, Visit};
use crate::words::{count, grouped};

/// The text that the editor starts with if no policy is in force. It allows what the roles allow.
const STARTER: &str = "@id(\"everything\")\npermit (principal, action, resource);";

pub(super) async fn editor(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Editor> {
    let mut values = given.clone();
    if !is_typed(given) {
        let all = versions(visit).await?;
        let start = chosen(visit, &all, given).await?;
        values = Params::of("text", start.as_ref().map_or(STARTER, |it| &it.text))
            .and("expected_version", all.first().map_or(0, |newest| newest.version));
    }
    let hint = "A request is denied unless a permit matches it and no forbid does.";
    let controls = vec![control("text", "Policy, in Cedar", Widget::Lines(18), hint).required()];
    Ok(review::editor(visit, action, &values, controls))
}

pub(super) fn request(given: &Params) -> Params {
    // The form's values are trimmed. A file ends with a line break, and should not differ from the stored text.
    (given.only(&["expected_version", "reason"])).and("text", format_args!("{}\n", given.get("text")))
}

pub(super) async fn draft(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Draft> {
    let tried: SetAccessPolicyResponse = visit
        .ask(action.call, request(given).and("dry_run", true))
        .await?;
    let replay = tried.replay.unwrap_or_default();
    let mut sections = Vec::from_iter(attention(tried.warnings.iter().map(|it| problem("warn", it, ""))));
    sections.extend(dry_run(&replay));
    sections.push(
        Section::text("New policy", given.get("text")).aside(vec![text(count(tried.rules.into(), "rule"))]),
    );
    Ok(Draft {
        sections,
        values: given.clone(),
        obstacle: "",
    })
}

fn dry_run(replay: &PolicyReplay) -> Vec<Section> {
    let denied = Span::State(
        if replay.denied > 0 { "bad" } else { "good" },
        grouped(replay.denied),
    );
    let gone = quiet("· their node or tool no longer exists");
    let facts = vec![
        (
            "Jobs and runs since",
            vec![
                time(replay.since_ms),
                quiet("· less than the whole week").when(!replay.complete),
            ],
        ),
        ("Would be allowed", vec![number(replay.allowed)]),
        ("Would be denied", vec![denied]),
        (
            "Not tested",
            [number(replay.skipped), gone]
                .map(|it| it.when(replay.skipped > 0))
                .into(),
        ),
    ];
    let rows = replay.denials.iter().enumerate().map(|(at, it)| {
        row![at;
            [text(&it.principal)],
            [strong(&it.name)],
            [item("nodes", &it.node_id, &it.node_name)],
            [number(it.count)],
            [wrapped(&it.reason)],
        ]
    });
    let denials = Section::table(
        "Would be denied",
        &["Who", "Uses", "Node", "Times~", "Why~"],
        rows.collect(),
    );
    let mut sections = vec![Section::facts("Dry run", facts)];
    sections.extend((!replay.denials.is_empty()).then_some(denials));
    sections
}

#[rustfmt::skip]
pub(super) fn question(visit: &Visit<'_>, action: &Action, given: &Params) -> Editor {
    let controls = vec![
        control("principal", "Who", Widget::Line, "An operator (ann) or a token (ann/ci). Default: you."),
        control("node", "Node", Widget::Line, "Its name. For a tool, the default is any worker that offers it."),
        control("capability", "Capability", Widget::Line, "Such as echo."),
        control("tool", "Or tool", Widget::Line, "A tool that runs on workers."),
        control("targets", "Nodes in the rollout", Widget::Line, "Default: a single job."),
    ];
    Editor::new(visit, action, given, controls)
}

pub(super) async fn answer(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Vec<Section>> {
    if given.has("capability") == given.has("tool") {
        return Err(invalid("Capability", "fill in either a capability or a tool"));
    }
    let request = given.only(&["principal", "node", "capability", "tool", "targets"]);
    let it: ExplainPolicyResponse = visit.ask(action.call, request).await?;
    let labels: Vec<String> = it
        .labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let policy = match it.version {
        0 => "none is in force".to_owned(),
        version => format!("version {version}"),
    };
    let facts = vec![
        ("Decision", review::verdict(it.allowed, &it.reason)),
        (
            "Who",
            vec![text(&it.principal), quiet(format!("· with the role {}", it.role))],
        ),
        ("Node", vec![item("nodes", &it.node_id, &it.node_name)]),
        ("Labels", tags(&labels)),
        ("Policy", vec![text(policy)]),
    ];
    let rules: Vec<&str> = it.rules.iter().map(|rule| rule.text.as_str()).collect();
    let mut sections = vec![Section::facts("Answer", facts)];
    sections.extend((!rules.is_empty()).then(|| Section::text("Deciding rules", &rules.join("\n\n"))));
    Ok(sections)
}

//! The forms that test a URL against the egress rules, allow one URL, and edit the lists of the rules.

use palyra_types::allowlist::{Allowlist, Target};

use super::review::{self, Draft};
use super::{Editor, Widget, control, invalid, is_typed};
use crate::actions::Action;
use crate::actions::table::EDIT_EGRESS;
use crate::pages::egress::in_force;
use crate::pages::parts::{attention, problem, tags};
use crate::params::Params;
use crate::view::{Section, mono};
use crate::visit::{Result, Visit, refusal};

/// The lists of names, as (field, label, hint).
#[rustfmt::skip]
const LISTS: [(&str, &str, &str); 5] = [
    ("hosts", "Hosts", "Exact names or addresses, one on each line."),
    ("dns_suffixes", "Domains with their subdomains", "Such as example.com."),
    ("schemes", "Schemes", "https, http or both."),
    ("allow_private", "Private ranges", "The ranges that a listed host may resolve to, such as 10.1.0.0/16."),
    ("tolerated", "No quarantine for", "Domains that are refused without quarantining the worker."),
];

/// The lists in the order of [`LISTS`].
fn lists(it: &mut Allowlist) -> [&mut Vec<String>; 5] {
    [
        &mut it.hosts,
        &mut it.dns_suffixes,
        &mut it.schemes,
        &mut it.allow_private,
        &mut it.tolerated,
    ]
}

fn entries(typed: &str) -> impl Iterator<Item = &str> {
    (typed.split(|c: char| c == ',' || c == '\u{feff}' || c.is_whitespace()))
        .filter(|entry| !entry.is_empty())
}

fn target(given: &Params) -> Result<Target> {
    Target::from_url(given.get("url")).map_err(|denial| invalid("URL", denial.message))
}

fn url_control() -> super::Control {
    control("url", "URL", Widget::Line, "Such as https://api.example.com.").required()
}

pub(super) async fn editor(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Editor> {
    if action.name != EDIT_EGRESS.name {
        // An added URL does not depend on the version that the user has seen so far.
        return Ok(review::editor(
            visit,
            action,
            &given.without(&["expected_version"]),
            vec![url_control()],
        ));
    }
    let mut values = given.clone();
    if !is_typed(given) {
        let (mut list, policy) = in_force(visit).await?;
        let ports: Vec<String> = list.ports.iter().map(u32::to_string).collect();
        values = Params::of("expected_version", policy.version).and("ports", ports.join(", "));
        for ((field, ..), entries) in LISTS.iter().zip(lists(&mut list)) {
            values = values.and(field, entries.join(if *field == "schemes" { ", " } else { "\n" }));
        }
    }
    let widget = |field| match field {
        "schemes" => Widget::Line,
        "hosts" => Widget::Lines(8),
        _ => Widget::Lines(3),
    };
    let mut controls =
        Vec::from(LISTS.map(|(field, label, hint)| control(field, label, widget(field), hint)));
    controls.insert(3, control("ports", "Ports", Widget::Line, "Such as 443, 8443."));
    Ok(review::editor(visit, action, &values, controls))
}

/// The rules in force, the rules that the form asks for, and the version of the former.
async fn change(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<(Allowlist, Allowlist, u64)> {
    let (before, policy) = in_force(visit).await?;
    let mut after = before.clone();
    if action.name == EDIT_EGRESS.name {
        for ((field, ..), list) in LISTS.iter().zip(lists(&mut after)) {
            *list = entries(given.get(field)).map(str::to_owned).collect();
        }
        let port =
            |typed: &str| (typed.parse()).map_err(|_| invalid("Ports", format!("“{typed}” is not a port")));
        after.ports = entries(given.get("ports")).map(port).collect::<Result<_>>()?;
    } else {
        after.add(&target(given)?).map_err(|denial| match denial.rule {
            "allow_private" => refusal(
                "invalid",
                denial.message,
                "add its private range under “Edit rules”",
            ),
            _ => invalid("URL", denial.message),
        })?;
    }
    let after = after.canonical().map_err(|cause| invalid("Rules", cause))?;
    Ok((before, after, policy.version))
}

pub(super) async fn draft(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Draft> {
    let (before, after, version) = change(visit, action, given).await?;
    if given.has("expected_version") && given.get("expected_version") != version.to_string() {
        let cause = "someone has changed the rules since this form was opened";
        return Err(refusal("invalid", cause, "go back, and open the form again"));
    }
    let facts = vec![
        ("Adds", tags(&after.beyond(&before))),
        ("Removes", tags(&before.beyond(&after))),
    ];
    let mut sections = Vec::from_iter(attention(
        after.warnings().iter().map(|it| problem("warn", it, "")),
    ));
    sections.extend((after != before).then(|| Section::facts("Change", facts)));
    Ok(Draft {
        sections,
        values: given.with("expected_version", version),
        obstacle: if after == before {
            "the rules already say this"
        } else {
            ""
        },
    })
}

pub(super) async fn request(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Params> {
    let (_, mut after, _) = change(visit, action, given).await?;
    let mut request = (given.only(&["expected_version", "reason"]))
        .and("max_connections", after.max_connections)
        .and("max_sent_bytes", after.max_sent_bytes)
        .and("max_received_bytes", after.max_received_bytes)
        .and("idle_timeout_ms", after.idle_timeout_ms);
    request = (after.ports.iter()).fold(request, |request, port| request.and("ports", port));
    for ((field, ..), list) in LISTS.iter().zip(lists(&mut after)) {
        request = list
            .iter()
            .fold(request, |request, entry| request.and(field, entry));
    }
    Ok(request)
}

pub(super) fn question(visit: &Visit<'_>, action: &Action, given: &Params) -> Editor {
    Editor::new(visit, action, given, vec![url_control()])
}

pub(super) async fn answer(visit: &Visit<'_>, given: &Params) -> Result<Vec<Section>> {
    let (target, (list, _)) = (target(given)?, in_force(visit).await?);
    let decision = match list.judge_target(&target) {
        Ok(listed) => review::verdict(true, &format!("{} is in `{}`", listed.entry, listed.rule)),
        Err(denial) => review::verdict(false, &denial.message),
    };
    let facts = vec![("Target", vec![mono(target.to_string())]), ("Decision", decision)];
    Ok(vec![Section::facts("Answer", facts)])
}

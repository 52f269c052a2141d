//! The list of configuration sets, and the page of one set with the objects that it created.

use std::collections::BTreeSet;

use palyra_proto::common::v1::PageInfo;
use palyra_proto::config::v1::{ConfigSet, ListConfigSetsResponse, ObjectName};

use super::parts::{paging, wrapped};
use crate::params::Params;
use crate::view::{Page, Row, Section, Span, item, link, number, row, text};
use crate::visit::{Result, Visit, refusal};
use crate::words::{count, quoted, spaced};

const LIST: &str = "ConfigService/ListConfigSets";
/// The number of objects on one page of a set.
const ROWS: usize = 100;

/// Links to the page that shows the object.
fn object(it: &ObjectName) -> Span {
    let to = match it.kind.as_str() {
        "access_policy" => "policy".to_owned(),
        "worker_policy" => "workers".to_owned(),
        "approval_policy" => "approvals".to_owned(),
        "device_policy" => "devices".to_owned(),
        "egress" => "egress".to_owned(),
        "provider" => "providers".to_owned(),
        "project" => "budgets".to_owned(),
        "budget" => format!("budgets/{}", it.name),
        "enrolment_key" => format!("keys/{}", it.name),
        "schedule" => format!("schedules/{}", it.name),
        "deployment" => format!("deployments/{}", it.name),
        "receiver" => format!("notifications/{}", it.name),
        // A node's name may have any characters, so it cannot be part of a path.
        _ => Params::of("text", it.name.split('/').next().unwrap_or_default()).at("nodes"),
    };
    link(
        to,
        &if it.name.is_empty() {
            spaced(&it.kind)
        } else {
            it.name.clone()
        },
    )
}

fn list_row(it: &ConfigSet) -> Row {
    let kinds: BTreeSet<String> = it.objects.iter().map(|object| spaced(&object.kind)).collect();
    let more = if it.objects.len() < it.count as usize {
        ", …"
    } else {
        ""
    };
    row![it.name;
        [item("sets", &it.name, &it.name)],
        [number(it.count)],
        [wrapped(&(Vec::from_iter(kinds).join(", ") + more))],
        [text(it.operators.join(", "))],
    ]
}

pub(super) async fn list(visit: &Visit<'_>) -> Result<Page> {
    let found: ListConfigSetsResponse = visit.get(LIST).await?;
    let rows = found.sets.iter().map(list_row).collect();
    let table = Section::table("Sets", &["Set", "Objects", "Kinds", "Applied by~"], rows)
        .command("palyra apply --help")
        .or_first_step(
            "No files have been applied yet. Export the configuration, keep it in Git, and apply it from there.",
            "palyra export > palyra.toml",
        );
    Ok(Page::new("sets", "Configuration sets", Vec::new(), vec![table]))
}

pub(super) async fn one(visit: &Visit<'_>, name: &str, view: &Params) -> Result<Page> {
    let found: ListConfigSetsResponse = visit.ask(LIST, Params::of("set", name)).await?;
    let missing = || {
        refusal(
            "not_found",
            "there is no such configuration set",
            "choose one from the list",
        )
    };
    let it = found.sets.first().ok_or_else(missing)?;
    let start: usize = view.get("after").parse().unwrap_or(0);
    let end = start.saturating_add(ROWS);
    let rows = (it.objects.iter().skip(start).take(ROWS))
        .map(|one| row![format!("{}/{}", one.kind, one.name); [object(one)], [text(spaced(&one.kind))]]);
    let page = PageInfo {
        next: if end < it.objects.len() {
            end.to_string()
        } else {
            String::new()
        },
        ..PageInfo::default()
    };
    let about = format!(
        "{}, applied by {}",
        count(it.count.into(), "object"),
        it.operators.join(", ")
    );
    let mut aside = vec![text(about)];
    aside.extend(paging(&format!("sets/{}", it.name), view, Some(&page)));
    let note =
        text("The next apply of this set's files undoes changes that were made here or with other commands.");
    let sections = vec![
        Section::table("Objects", &["Object", "Kind"], rows.collect())
            .aside(aside)
            .command(&format!("palyra export --set {}", quoted(&it.name))),
        Section::note("Drift", "idle", vec![note])
            .command(&format!("palyra diff -f DIR --set {}", quoted(&it.name))),
    ];
    Ok(Page::new("sets", &it.name, Vec::new(), sections))
}

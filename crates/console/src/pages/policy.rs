//! The access policy page: the text in force or of an earlier version, the list of versions, and the schema.

use palyra_proto::policy::v1::{
    GetAccessPolicyResponse, GetPolicySchemaResponse, ListPolicyVersionsResponse, PolicyVersion,
};

use super::parts::{first_step, wrapped};
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{Page, Section, actor, link, quiet, row, state, text, time};
use crate::visit::{Result, Visit};

/// Returns the versions, newest first and without their texts.
pub(crate) async fn versions(visit: &Visit<'_>) -> Result<Vec<PolicyVersion>> {
    let found: ListPolicyVersionsResponse = visit.get("PolicyService/ListPolicyVersions").await?;
    Ok(found.versions)
}

/// Returns the version that `view` names, or else the one in force, if there is one.
pub(crate) async fn chosen(
    visit: &Visit<'_>,
    all: &[PolicyVersion],
    view: &Params,
) -> Result<Option<PolicyVersion>> {
    let active = all.first().filter(|newest| newest.status == "active");
    let request = match active {
        _ if view.has("version") => view.only(&["version"]),
        Some(active) => Params::of("version", active.version),
        None => return Ok(None),
    };
    let found: GetAccessPolicyResponse = visit.ask("PolicyService/GetAccessPolicy", request).await?;
    Ok(found.policy)
}

pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let all = versions(visit).await?;
    let shown = chosen(visit, &all, view).await?;
    let is_active = shown.as_ref().is_some_and(|it| it.status == "active");
    let newest = Params::of("expected_version", all.first().map_or(0, |it| it.version));
    let head = vec![
        action::EXPLAIN_POLICY.button(visit, ""),
        action::EDIT_POLICY.button_with(visit, &view.only(&["version"])),
        action::REMOVE_POLICY.button_with(visit, &newest).when(is_active),
        link("policy/schema", "Schema"),
    ];
    let mut sections = vec![match shown {
        Some(it) => Section::text(if is_active { "In force" } else { "Earlier version" }, &it.text)
            .aside(vec![
                text(format!("version {}, set by", it.version)),
                actor(&it.set_by),
                time(it.set_at_ms),
            ])
            .command(&format!("palyra policy get {}", it.version)),
        None => first_step(
            "No policy in force",
            "Roles alone decide. A policy, written in Cedar, limits who may use which capability or tool where.",
            "palyra policy set -f policy.cedar --dry-run",
        ),
    }];
    let rows = all.iter().map(|it| {
        let (name, is_removal) = (format!("Version {}", it.version), it.status == "removal");
        let to = Params::of("version", it.version).at("policy");
        row![it.version;
            [link(to, &name).when(!is_removal), quiet(&name).when(is_removal)],
            [state(&it.status)],
            [time(it.set_at_ms)],
            [actor(&it.set_by)],
            [wrapped(&it.reason)],
        ]
    });
    if !all.is_empty() {
        let headings = ["Version", "State", "Set", "By~", "Reason~"];
        sections.push(Section::table("Versions", &headings, rows.collect()).command("palyra policy history"));
    }
    Ok(Page::new("policy", "Access policy", head, sections))
}

pub(super) async fn schema(visit: &Visit<'_>) -> Result<Page> {
    let found: GetPolicySchemaResponse = visit.get("PolicyService/GetPolicySchema").await?;
    let section = Section::text("Schema", &found.schema).command("palyra policy schema");
    Ok(Page::new(
        "policy",
        "Schema of the access policy",
        Vec::new(),
        vec![section],
    ))
}

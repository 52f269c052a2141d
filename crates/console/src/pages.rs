//! Routes a console URL to the function that builds its page.

mod approvals;
mod backups;
mod blobs;
pub(crate) mod browsers;
mod bundles;
mod cluster;
mod connections;
pub(crate) mod deployments;
mod diagnosis;
pub(crate) mod egress;
mod failures;
mod files;
mod grants;
mod health;
mod jobs;
mod journal;
mod keys;
mod labels;
mod limits;
mod memory;
pub(crate) mod models;
mod node;
mod nodes;
mod notifications;
pub(crate) mod overview;
pub(crate) mod parts;
pub(crate) mod policy;
mod rollouts;
mod runs;
mod saved_data;
mod schedules;
mod search;
mod secrets;
mod security;
mod sets;
mod settings;
pub(crate) mod tasks;
mod workers;

use crate::actions;
use crate::params::Params;
use crate::view::{Page, Section, mono, text};
use crate::visit::{Failure, Result, Visit, refusal};

/// Builds the page at `path`, which is relative to the console's root. `view` is the URL's query.
pub async fn page(visit: &Visit<'_>, path: &str, view: &Params) -> Result<Page> {
    let path = path.trim_end_matches('/');
    let mut page = route(visit, path, view).await?;
    if let Ok(action) = actions::named(view.get("done")) {
        page.sections
            .insert(0, Section::note("Done", "good", vec![text(action.done())]));
    }
    Ok(page)
}

async fn route(visit: &Visit<'_>, path: &str, view: &Params) -> Result<Page> {
    match path.split_once('/').unwrap_or((path, "")) {
        _ if !visit.has_page(path) => Err(missing()),
        ("do", name) if !actions::named(name)?.is_open(visit) => Err(missing()),
        ("", "") => overview::page(visit, view).await,
        ("nodes", "") => nodes::nodes(visit, view).await,
        ("devices", "") => nodes::devices(visit, view).await,
        ("nodes" | "devices", id) => node::page(visit, id).await,
        ("health", "") => health::page(visit, view).await,
        ("connections", "") => connections::page(visit, view).await,
        ("labels", "") => labels::page(visit, view).await,
        ("bundles", "") => bundles::page(visit, view).await,
        ("jobs", "") => jobs::list(visit, view).await,
        ("jobs", id) => jobs::one(visit, id).await,
        ("rollouts", "") => rollouts::list(visit, view).await,
        ("rollouts", id) => rollouts::one(visit, id, view).await,
        ("deployments", "") => deployments::list(visit).await,
        ("deployments", name) => deployments::one(visit, name, view).await,
        ("approvals", "") => approvals::page(visit, view).await,
        ("keys", "") => keys::list(visit).await,
        ("keys", name) => keys::one(visit, name, view).await,
        ("workers", "") => workers::list(visit, view).await,
        ("workers", id) => workers::one(visit, id).await,
        ("runs", "") => runs::list(visit, view).await,
        ("runs", id) => runs::one(visit, id).await,
        ("browsers", "") => browsers::page(visit).await,
        ("memory", "") => memory::list(visit, view).await,
        ("memory", name) => memory::one(visit, name, view).await,
        ("leases", "") => workers::leases(visit, view).await,
        ("tasks", "") => tasks::list(visit, view).await,
        ("tasks", id) => tasks::one(visit, id, view).await,
        ("providers", "") => models::providers(visit).await,
        ("budgets", "") => models::budgets(visit).await,
        ("budgets", name) => models::budget(visit, name).await,
        ("schedules", "") => schedules::list(visit, view).await,
        ("schedules", name) => schedules::one(visit, name).await,
        ("grants", "") => grants::page(visit, view).await,
        ("blobs", "") => blobs::list(visit, view).await,
        ("blobs", digest) => blobs::one(visit, digest).await,
        ("egress", "") => egress::page(visit, view).await,
        ("secrets", "") => secrets::list(visit).await,
        ("secrets", name) => secrets::one(visit, name).await,
        ("backups", "") => backups::page(visit, view).await,
        ("policy", "") => policy::page(visit, view).await,
        ("policy", "schema") => policy::schema(visit).await,
        ("limits", "") => limits::page(visit).await,
        ("notifications", "") => notifications::list(visit).await,
        ("notifications", name) => notifications::one(visit, name).await,
        ("sets", "") => sets::list(visit).await,
        ("sets", name) => sets::one(visit, name, view).await,
        ("diagnosis", "") => diagnosis::page(visit).await,
        ("cluster", "") => cluster::page(visit).await,
        ("security", "") => security::page(visit).await,
        ("journal", "") => journal::list(visit, view).await,
        ("journal", "verify") => journal::verify(visit).await,
        ("journal", cursor) => journal::proof(visit, cursor).await,
        ("search", "") => search::page(visit, view).await,
        ("settings", "") => Ok(settings::page(visit)),
        ("do", "start-rollout") => actions::rollout::page(visit, view).await,
        ("do", name) => match actions::editor::named(name) {
            Some(action) => actions::editor::page(visit, action, view).await,
            None => actions::named(name)?.page(visit, view).await,
        },
        _ => Err(missing()),
    }
}

/// Builds an error page. After a retryable error the page stays live and shows the requested content once it loads.
pub fn failure(failure: Failure) -> Page {
    let title = if failure.class == "not_found" {
        "Not found"
    } else {
        "Not available"
    };
    let page = Page::new("none", title, Vec::new(), vec![refused(&failure)]);
    Page {
        still: !failure.retryable,
        refused: failure.class,
        ..page
    }
}

pub(crate) fn refused(failure: &Failure) -> Section {
    let title = if failure.unknown {
        "Outcome unknown"
    } else {
        "Refused"
    };
    let next = if failure.unknown {
        "submit the form again: it takes effect at most once"
    } else {
        &failure.next
    };
    Section::facts(
        title,
        vec![
            ("Cause", vec![text(&failure.message)]),
            ("Next", vec![text(next)]),
        ],
    )
    .aside(vec![mono(&failure.code)])
}

pub(crate) fn missing() -> Failure {
    refusal(
        "not_found",
        "there is no such page",
        "choose one from the navigation",
    )
}

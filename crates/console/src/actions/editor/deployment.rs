//! The forms that change a deployment's version or one of its settings.
//!
//! The first submission shows the dry run of `SetDeployment`. Its confirmation carries the revision that the preview
//! was based on, so the cluster refuses it if somebody has made another one since.

use palyra_proto::deployment::v1::{DeploymentChange, DeploymentSpec, GetDeploymentResponse};
use palyra_proto::rollout::v1::RolloutSpec;
use serde_json::{Value, json};

use super::review::{self, Draft};
use super::{Editor, Widget, control, invalid, is_typed};
use crate::actions::table::CHANGE_VERSION;
use crate::actions::{Action, Outcome};
use crate::pages::deployments::{pairs, preview, required};
use crate::params::Params;
use crate::visit::{Result, Visit, refusal};

async fn read(visit: &Visit<'_>, given: &Params) -> Result<GetDeploymentResponse> {
    visit
        .ask("DeploymentService/GetDeployment", given.only(&["name"]))
        .await
}

pub(super) async fn editor(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Editor> {
    let spec = match read(visit, given).await {
        // The form keeps the typed values, and only lacks its hints.
        Err(_) if is_typed(given) => DeploymentSpec::default(),
        found => required(&found?.deployment)?.1.clone(),
    };
    let controls = if action.name == CHANGE_VERSION.name {
        vec![control("version", "Version", Widget::Line, &present(&spec.bundle)).required()]
    } else {
        let settings = present(&pairs(&spec.settings).join(", "));
        vec![
            control("setting", "Setting", Widget::Line, &settings).required(),
            control(
                "value",
                "Value",
                Widget::Line,
                "For all nodes without an override.",
            ),
            control(
                "remove",
                "Remove the setting and its overrides instead",
                Widget::Check,
                "",
            ),
        ]
    };
    let mut editor = review::editor(visit, action, given, controls);
    editor.hidden = given.only(&["name"]);
    editor.back = action.back(given);
    Ok(editor)
}

fn present(value: &str) -> String {
    if value.is_empty() {
        String::new()
    } else {
        format!("Now: {value}")
    }
}

pub(super) async fn submit(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Outcome> {
    let found = read(visit, given).await?;
    let reviewed = given
        .get("expected_revision")
        .parse::<u32>()
        .ok()
        .filter(|_| given.has("reviewed"));
    let base = reviewed.unwrap_or(required(&found.deployment)?.0.revision);
    let revision = found
        .revisions
        .into_iter()
        .find(|revision| revision.number == base);
    let Some(mut spec) = revision.and_then(|revision| revision.spec) else {
        return Err(refusal(
            "conflict",
            format!("the deployment has no revision {base}"),
            "preview the change again",
        ));
    };
    let edit = if action.name == CHANGE_VERSION.name {
        change_version(&mut spec, given)
    } else {
        change_setting(&mut spec, given)?
    };
    let request = Params::of(Params::JSON, json!({ "spec": spec_json(&spec) }))
        .and("reason", given.get("reason"))
        .and("expected_revision", base);
    if reviewed.is_some() {
        visit
            .calls
            .call(action.call, request.and("request_id", given.get("request_id")))
            .await?;
        return Ok(Outcome::Redirect(
            Params::of("done", action.name).at(&action.back(given)),
        ));
    }
    let change: DeploymentChange = visit.ask(action.call, request.and("dry_run", true)).await?;
    let typed = given.only(&[
        "name",
        "version",
        "setting",
        "value",
        "remove",
        "reason",
        "request_id",
    ]);
    let draft = Draft {
        sections: preview(&change, &edit.summary)?,
        values: typed
            .and("expected_revision", base)
            .and(edit.option, edit.argument),
        obstacle: if change.changed {
            ""
        } else {
            "nothing would change"
        },
    };
    let label = format!(
        "Deploy {} as revision {}",
        required(&change.deployment)?.1.bundle,
        base + 1
    );
    Ok(Outcome::Page(review::preview(visit, action, &label, draft)))
}

/// Describes a change of the spec, in words and as an option of `palyra deployment set`.
struct Edit {
    summary: String,
    option: &'static str,
    argument: String,
}

fn change_version(spec: &mut DeploymentSpec, given: &Params) -> Edit {
    let before = std::mem::take(&mut spec.bundle);
    let typed = given.get("version");
    spec.bundle = match before.split_once('@') {
        Some((bundle, _)) if !typed.contains('@') => format!("{bundle}@{typed}"),
        _ => typed.to_owned(),
    };
    Edit {
        summary: format!("from {before} to {}", spec.bundle),
        option: "bundle",
        argument: spec.bundle.clone(),
    }
}

fn change_setting(spec: &mut DeploymentSpec, given: &Params) -> Result<Edit> {
    let name = given.get("setting");
    let value = given.get("value");
    if !given.has("remove") {
        spec.settings.insert(name.to_owned(), value.to_owned());
        return Ok(Edit {
            summary: format!("set {name}={value}"),
            option: "set",
            argument: format!("{name}={value}"),
        });
    }
    if !value.is_empty() {
        return Err(invalid("Value", "a setting that is removed cannot have one"));
    }
    spec.settings.remove(name);
    for layer in &mut spec.overrides {
        layer.settings.remove(name);
    }
    Ok(Edit {
        summary: format!("unset {name}"),
        option: "unset",
        argument: name.to_owned(),
    })
}

/// The spec as the HTTP API takes it. The patterns name every field, so that a form cannot drop one that is added.
fn spec_json(
    DeploymentSpec {
        name,
        bundle,
        rollout,
        settings,
        overrides,
    }: &DeploymentSpec,
) -> Value {
    let overrides = overrides
        .iter()
        .map(|layer| json!({ "labels": layer.labels, "node": layer.node, "settings": layer.settings }));
    json!({
        "name": name,
        "bundle": bundle,
        "rollout": rollout.as_ref().map(rollout_json),
        "settings": settings,
        "overrides": Vec::from_iter(overrides),
    })
}

fn rollout_json(rollout: &RolloutSpec) -> Value {
    let RolloutSpec {
        selector,
        all,
        waves,
        soak_ms,
        check,
        max_in_flight,
        per_label,
        window,
        zone,
        max_failures,
        timeout_ms,
        silence_ms,
        teams,
        // A deployment has none of these.
        capability: _,
        input: _,
        nodes: _,
        follow_selector: _,
        until_ms: _,
        files: _,
    } = rollout;
    json!({
        "selector": selector, "all": all, "teams": teams,
        "waves": waves, "soak_ms": soak_ms, "check": check, "max_failures": max_failures,
        "max_in_flight": max_in_flight, "per_label": per_label, "window": window, "zone": zone,
        "timeout_ms": timeout_ms, "silence_ms": silence_ms,
    })
}

//! The form that replaces a machine.
//!
//! The first submission shows the dry run of `ReplaceDevice`. Its confirmation carries the ids of both machines, so a
//! name that has moved since cannot select another one.

use palyra_proto::node::v1::ReplaceDeviceResponse;

use super::review::{self, Draft};
use super::{Editor, Widget, control, is_typed};
use crate::actions::{Action, Outcome};
use crate::pages::deployments::pairs;
use crate::pages::parts::{problem, tags};
use crate::params::Params;
use crate::view::{Body, Section, item, quiet, text};
use crate::visit::{Result, Visit};

pub(super) async fn editor(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Editor> {
    let name = match action.target.find(visit, action, given).await {
        Err(_) if is_typed(given) => String::new(),
        found => found?.name,
    };
    let hint = "The name or id of the enrolled machine that takes this one's place.";
    let controls = vec![control("new_device_id", "New machine", Widget::Line, hint).required()];
    let mut editor = review::editor(visit, action, given, controls);
    editor.hidden = given.only(&["device_id"]).and("name", name);
    editor.back = action.back(given);
    Ok(editor)
}

pub(super) async fn submit(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Outcome> {
    let request = given.only(&["device_id", "new_device_id", "reason"]);
    let preview: ReplaceDeviceResponse = visit
        .ask(action.call, request.clone().and("dry_run", true))
        .await?;
    let to_type = action.target.find(visit, action, given).await?.to_type;
    if given.has("reviewed") {
        action.check_confirmation(given, &to_type)?;
        let request = request.and("request_id", given.get("request_id"));
        let answer = visit.calls.call(action.call, request).await?;
        let outcome = action.then.outcome(visit, action, given, answer.clone())?;
        return Ok(action.warn_if_unconfirmed(&answer, outcome));
    }
    let draft = Draft {
        sections: effects(&preview),
        values: given
            .only(&["reason", "request_id"])
            .and("device_id", &preview.device_id)
            .and("new_device_id", &preview.new_device_id)
            .and("to_type", to_type),
        obstacle: if preview.already {
            "the machine has been replaced already"
        } else {
            ""
        },
    };
    let label = format!("Replace {} with {}", preview.name, preview.new_name_before);
    Ok(Outcome::Page(review::preview(visit, action, &label, draft)))
}

fn effects(preview: &ReplaceDeviceResponse) -> Vec<Section> {
    let list = |names: &[String]| vec![text(names.join(", "))];
    let facts = vec![
        (
            "New machine",
            vec![
                item("nodes", &preview.new_device_id, &preview.new_name_before),
                quiet(format!("becomes {}", preview.name)),
            ],
        ),
        (
            "Old machine",
            vec![
                item("nodes", &preview.device_id, &preview.name),
                quiet(format!("is revoked, and becomes {}", preview.old_name_after)),
            ],
        ),
        ("Labels", tags(&pairs(&preview.labels))),
        ("Team", vec![text(&preview.team)]),
        ("Overrides in", list(&preview.overrides)),
        ("Secrets", list(&preview.secrets)),
        ("Schedules", list(&preview.schedules)),
        ("Saved data", list(&preview.saved_data)),
        ("Secrets to rotate", list(&preview.secrets_to_rotate)),
    ];
    let mut sections = vec![Section::facts("Preview", facts)];
    if !preview.warnings.is_empty() {
        let warnings = preview
            .warnings
            .iter()
            .map(|warning| problem("warn", warning, ""));
        sections.push(Section::new("Warnings", Body::Notes(warnings.collect())));
    }
    sections
}

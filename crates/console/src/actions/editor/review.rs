//! Forms that show something before they change anything: editors of rules with a preview, and questions.
//!
//! An editor's first submission shows a [`Draft`]. The draft's form carries the same values in hidden fields, with the
//! version that they were compared with, so only the reviewed change can be activated.

use super::{Control, Editor, Widget, control, egress, policy};
use crate::actions::table::{EDIT_POLICY, EXPLAIN_POLICY, TEST_EGRESS};
use crate::actions::{Action, Outcome, fill};
use crate::params::Params;
use crate::view::{Body, Form, Line, Page, Section, because, state};
use crate::visit::{Result, Visit};

/// A change that has been checked, but not made.
pub(super) struct Draft {
    /// The effect of the change.
    pub(super) sections: Vec<Section>,
    /// The values that make this change when they are submitted again. `to_type` confirms an irreversible one.
    pub(super) values: Params,
    /// The reason why there is nothing to activate, or empty.
    pub(super) obstacle: &'static str,
}

pub(super) fn editor(
    visit: &Visit<'_>,
    action: &Action,
    values: &Params,
    mut controls: Vec<Control>,
) -> Editor {
    controls.push(control(
        "reason",
        "Reason (optional)",
        Widget::Line,
        "Recorded in the journal.",
    ));
    let mut editor = Editor::new(visit, action, values, controls);
    editor.hidden = values.only(&["expected_version"]);
    editor.submit.label = "Preview".into();
    editor
}

pub(super) fn verdict(is_allowed: bool, reason: &str) -> Line {
    vec![
        state(if is_allowed { "allowed" } else { "denied" }),
        because(reason),
    ]
}

pub(super) async fn submit(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Outcome> {
    let is_policy = action.name == EDIT_POLICY.name;
    if [EXPLAIN_POLICY.name, TEST_EGRESS.name].contains(&action.name) {
        let answer = match action.name == EXPLAIN_POLICY.name {
            true => policy::answer(visit, action, given).await?,
            false => egress::answer(visit, given).await?,
        };
        let mut page = super::page(visit, action, given).await?;
        page.sections.splice(..0, answer);
        return Ok(Outcome::Page(page));
    }
    if given.has("reviewed") && given.has("expected_version") {
        let request = match is_policy {
            true => policy::request(given),
            false => egress::request(visit, action, given).await?,
        };
        let request = request.and("request_id", given.get("request_id"));
        let answer = visit.calls.call(action.call, request).await?;
        let back = Outcome::Redirect(Params::of("done", action.name).at(action.back));
        return Ok(action.warn_if_unconfirmed(&answer, back));
    }
    let draft = match is_policy {
        true => policy::draft(visit, action, given).await?,
        false => egress::draft(visit, action, given).await?,
    };
    Ok(Outcome::Page(preview(visit, action, "Activate", draft)))
}

/// Shows a draft with a button that has this label.
pub(super) fn preview(visit: &Visit<'_>, action: &Action, label: &str, mut draft: Draft) -> Page {
    let mut submit = action.control(visit, &Params::default());
    label.clone_into(&mut submit.label);
    if submit.off.is_empty() {
        draft.obstacle.clone_into(&mut submit.off);
    }
    let form = Form {
        to: submit.to.clone(),
        lead: action.consequence.to_owned(),
        hidden: draft.values.with("reviewed", true),
        fields: Vec::from_iter(action.confirmation(draft.values.get("to_type"))),
        submit,
        back: action.back(&draft.values),
        pattern: String::new(),
        edits: true,
    };
    let confirm = Section::new("Confirm", Body::Form(form)).command(&fill(action.command, &draft.values));
    draft.sections.push(confirm);
    Page::new(action.area(), action.label, Vec::new(), draft.sections).still()
}

//! Forms whose choices and initial values come from the cluster, and forms with a preview.
//!
//! Each kind has a function that builds its [`Editor`] from the typed values, and one that builds its API request. A
//! form that is shown again keeps everything that the user typed or chose, even if the cluster cannot be read.

mod deployment;
mod egress;
mod models;
mod policy;
mod receiver;
mod replacement;
mod review;
mod task;

pub(crate) use task::follow_up;

use super::table::{
    ADD_BUDGET, ADD_EXPORT, ADD_PROJECT, ADD_PROVIDER, ADD_RECEIVER, ALLOW_EGRESS, CHANGE_SETTING,
    CHANGE_VERSION, CONTINUE_TASK, EDIT_BUDGET, EDIT_EGRESS, EDIT_POLICY, EDIT_PROJECT, EDIT_PROVIDER,
    EXPLAIN_POLICY, REPLACE, START_TASK, TEST_EGRESS,
};
use super::{Action, Outcome};
use crate::pages;
use crate::params::Params;
use crate::view::{Body, Button, Page, Section};
use crate::visit::{Failure, Result, Visit, refusal};
use crate::words::visible;

static ACTIONS: [&Action; 18] = [
    &REPLACE,
    &CHANGE_VERSION,
    &CHANGE_SETTING,
    &START_TASK,
    &CONTINUE_TASK,
    &ADD_PROVIDER,
    &EDIT_PROVIDER,
    &ADD_BUDGET,
    &EDIT_BUDGET,
    &ADD_PROJECT,
    &EDIT_PROJECT,
    &EDIT_POLICY,
    &EXPLAIN_POLICY,
    &EDIT_EGRESS,
    &ALLOW_EGRESS,
    &TEST_EGRESS,
    &ADD_RECEIVER,
    &ADD_EXPORT,
];

/// A form, with the controls that are always visible and those under "More options".
#[derive(Debug)]
pub(crate) struct Editor {
    pub(crate) lead: &'static str,
    pub(crate) values: Params,
    pub(crate) hidden: Params,
    pub(crate) controls: Vec<Control>,
    pub(crate) more: Vec<Control>,
    pub(crate) submit: Button,
    /// The page that "Back" opens. Empty for a form inside another page.
    pub(crate) back: String,
}

impl Editor {
    fn new(visit: &Visit<'_>, action: &Action, values: &Params, controls: Vec<Control>) -> Editor {
        Editor {
            lead: action.consequence,
            values: values.clone(),
            hidden: Params::default(),
            controls,
            more: Vec::new(),
            submit: action.control(visit, &Params::default()),
            back: action.back.to_owned(),
        }
    }

    pub(crate) fn uses_more(&self) -> bool {
        self.more.iter().any(|control| self.values.has(control.name))
    }

    pub(crate) fn is_chosen(&self, name: &str, value: &str) -> bool {
        self.values.pairs().any(|pair| pair == (name, value))
    }
}

#[derive(Debug)]
pub(crate) struct Control {
    pub(crate) name: &'static str,
    pub(crate) label: &'static str,
    pub(crate) hint: String,
    pub(crate) required: bool,
    pub(crate) widget: Widget,
}

#[derive(Debug)]
pub(crate) enum Widget {
    Line,
    /// A text area with this number of rows.
    Lines(u8),
    Check,
    Select(Vec<Choice>),
    /// Check boxes under headings, which may be empty. The search box has the field `search`.
    Boxes {
        groups: Vec<(String, Vec<Choice>)>,
        has_search: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) value: String,
    pub(crate) label: String,
    pub(crate) about: String,
}

fn choice(value: &str, label: &str) -> Choice {
    Choice {
        value: value.to_owned(),
        label: visible(label),
        about: String::new(),
    }
}

fn control(name: &'static str, label: &'static str, widget: Widget, hint: &str) -> Control {
    Control {
        name,
        label,
        hint: visible(hint),
        required: false,
        widget,
    }
}

impl Control {
    fn required(self) -> Control {
        Control {
            required: true,
            ..self
        }
    }
}

/// Choices for `names`, and for the values of `field` that are not among them, so that saving does not drop those.
fn choices(mut names: Vec<String>, values: &Params, field: &str) -> Vec<Choice> {
    names.extend(values.only(&[field]).pairs().map(|pair| pair.1.to_owned()));
    names.sort();
    names.dedup();
    names.iter().map(|name| choice(name, name)).collect()
}

/// A drop-down list whose first entry, `none`, has an empty value.
fn optional(none: &str, choices: Vec<Choice>) -> Widget {
    Widget::Select([choice("", none)].into_iter().chain(choices).collect())
}

fn boxes(choices: Vec<Choice>) -> Widget {
    Widget::Boxes {
        groups: vec![(String::new(), choices)],
        has_search: false,
    }
}

/// Whether the values come from a form that the user has already seen.
fn is_typed(values: &Params) -> bool {
    values.has("request_id")
}

/// Reads a list of choices. If that fails, a form with typed values is shown without the choices.
async fn listed<A: prost::Message + Default>(visit: &Visit<'_>, call: &str, values: &Params) -> Result<A> {
    match visit.get(call).await {
        Err(_) if is_typed(values) => Ok(A::default()),
        answer => answer,
    }
}

fn invalid(label: &str, cause: impl std::fmt::Display) -> Failure {
    refusal("invalid", format!("{label}: {cause}"), "correct the form")
}

/// Reads an optional duration, and returns its milliseconds as a request's value.
fn millis(label: &str, typed: &str) -> Result<String> {
    if typed.is_empty() {
        return Ok(String::new());
    }
    match palyra_host::duration::parse(typed).map(|parsed| parsed.as_millis()) {
        Ok(0) => Err(invalid(label, "it must be longer than zero")),
        Ok(ms) => Ok(ms.to_string()),
        Err(cause) => Err(invalid(label, cause)),
    }
}

/// Returns the action `name` if this module has its form.
pub(crate) fn named(name: &str) -> Option<&'static Action> {
    ACTIONS.into_iter().find(|action| action.name == name)
}

pub(crate) async fn page(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Page> {
    form(visit, action, given, &visit.request_id).await
}

async fn form(visit: &Visit<'_>, action: &Action, given: &Params, request_id: &str) -> Result<Page> {
    let mut editor = match action.name {
        "start-task" => task::start(visit, given).await?,
        "continue-task" => follow_up(visit, given.get("after"), given),
        "change-version" | "change-setting" => deployment::editor(visit, action, given).await?,
        "replace" => replacement::editor(visit, action, given).await?,
        "edit-policy" => policy::editor(visit, action, given).await?,
        "explain-policy" => policy::question(visit, action, given),
        "edit-egress" | "allow-egress" => egress::editor(visit, action, given).await?,
        "test-egress" => egress::question(visit, action, given),
        "add-receiver" | "add-export" => receiver::editor(visit, action, given),
        _ => models::editor(visit, action, given).await?,
    };
    editor.hidden = editor.hidden.with("request_id", request_id);
    if editor.back.is_empty() {
        editor.back = action.back(given);
    }
    let title = format!("{} {}", action.label, editor.hidden.get("name"));
    let mut sections = Vec::new();
    if action.name == START_TASK.name && !editor.values.has("model") && !is_typed(given) {
        sections.push(pages::models::no_provider(visit));
    }
    let command = super::fill(
        action.command,
        &given
            .clone()
            .and("url", if given.has("url") { "" } else { "URL" }),
    );
    sections.push(Section::new("Plan", Body::Editor(Box::new(editor))).command(&command));
    Ok(Page::new(action.area(), title.trim_end(), Vec::new(), sections).still())
}

pub(super) async fn submit(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Outcome> {
    if given.has("find") || given.has("edit") {
        return Ok(Outcome::Page(page(visit, action, given).await?));
    }
    let saved = match action.area() {
        "tasks" => task::save(visit, action, given).await.map(Outcome::Redirect),
        "policy" | "egress" => review::submit(visit, action, given).await,
        "deployments" => deployment::submit(visit, action, given).await,
        "nodes" => replacement::submit(visit, action, given).await,
        "notifications" => receiver::save(visit, action, given).await,
        _ => models::save(visit, action, given).await,
    };
    let failure = match saved {
        Ok(outcome) => return Ok(outcome),
        Err(failure) => failure,
    };
    let request_id = if failure.unknown || failure.retryable {
        given.get("request_id")
    } else {
        &visit.request_id
    };
    let mut page = form(visit, action, &given.with("request_id", request_id), request_id).await?;
    page.sections.insert(0, pages::refused(&failure));
    page.refused = failure.class;
    Ok(Outcome::Page(page))
}

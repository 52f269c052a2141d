//! The forms that add and edit providers, budgets and projects.
//!
//! The API replaces a record as a whole, so an edit form starts with every field of the stored record. Secrets are
//! chosen by name from a list, so that nobody pastes a key into a form.

use palyra_proto::model::v1::{
    BudgetInfo, ListBudgetsResponse, ListProjectsResponse, ListProvidersResponse, ProviderInfo,
};
use palyra_proto::vault::v1::ListSecretsResponse;

use super::{
    Control, Editor, Widget, boxes, choice, choices, control, invalid, is_typed, listed, millis, optional,
};
use crate::actions::Action;
use crate::actions::Outcome;
use crate::params::Params;
use crate::visit::{Result, Visit, refusal};
use crate::words::grouped;

/// The form fields that hold a list, with one entry on each line.
const LISTS: [&str; 5] = ["models", "omit", "headers", "pass_headers", "members"];

/// The names of the models that clients can ask for, in the order of their providers.
pub(super) fn offered(all: &ListProvidersResponse) -> Vec<String> {
    let typed = all.providers.iter().flat_map(|provider| &provider.models);
    let name = |model: &String| model.split('=').next().unwrap_or_default().to_owned();
    typed.map(name).collect()
}

/// Returns whether the action edits a record, and the kind of that record.
fn subject(action: &Action) -> (bool, &'static str) {
    let (verb, noun) = action.name.split_once('-').unwrap_or_default();
    (verb == "edit", noun)
}

fn flag(is_set: bool) -> &'static str {
    if is_set { "true" } else { "" }
}

fn provider_values(it: ProviderInfo) -> Params {
    let settings = it.settings.unwrap_or_default();
    let timeout = match it.timeout_ms {
        ms if ms % 60_000 == 0 => format!("{}m", ms / 60_000),
        ms if ms % 1_000 == 0 => format!("{}s", ms / 1_000),
        ms => format!("{ms}ms"),
    };
    let values = Params::of("name", it.name)
        .and("url", it.url)
        .and("models", it.models.join("\n"))
        .and("secret", it.secret)
        .and("priority", it.priority)
        .and("loopback", flag(it.loopback))
        .and("timeout", timeout)
        .and("step", it.step)
        .and("no_stream", flag(settings.no_stream))
        .and("omit", settings.omit.join("\n"))
        .and("max_tokens_field", settings.max_tokens_field)
        .and("headers", settings.headers.join("\n"))
        .and("pass_headers", settings.pass_headers.join("\n"));
    let extra = settings.extra_secrets.iter();
    extra.fold(values, |values, name| values.and("extra_secrets", name))
}

fn budget_values(it: BudgetInfo) -> Params {
    Params::of("name", it.name)
        .and("principal", it.principal)
        .and("project", it.project)
        .and("model", it.model)
        .and("per", it.per)
        .and("tokens", it.tokens.map(grouped).unwrap_or_default())
        .and("requests", it.requests.map(grouped).unwrap_or_default())
}

/// The form values of the stored record, if there is one with this name.
async fn stored(visit: &Visit<'_>, noun: &str, name: &str) -> Result<Option<Params>> {
    let all: Vec<Params> = match noun {
        "provider" => {
            let found: ListProvidersResponse = visit.get("ModelService/ListProviders").await?;
            found.providers.into_iter().map(provider_values).collect()
        }
        "budget" => {
            let found: ListBudgetsResponse = visit.get("ModelService/ListBudgets").await?;
            found.budgets.into_iter().map(budget_values).collect()
        }
        _ => {
            let found: ListProjectsResponse = visit.get("ModelService/ListProjects").await?;
            let projects = found.projects.into_iter();
            projects
                .map(|it| Params::of("name", it.name).and("members", it.members.join("\n")))
                .collect()
        }
    };
    Ok(all
        .into_iter()
        .find(|one| one.get("name").eq_ignore_ascii_case(name)))
}

pub(super) async fn editor(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Editor> {
    let (edits, noun) = subject(action);
    let values = if edits && !is_typed(given) {
        let missing = || {
            refusal(
                "not_found",
                format!("there is no such {noun}"),
                "choose one from the list",
            )
        };
        stored(visit, noun, given.get("name"))
            .await?
            .ok_or_else(missing)?
    } else {
        given.clone()
    };
    let members = "One on each line: an operator (ann), or one of their API tokens (ann/ci).";
    let (controls, more) = match noun {
        "provider" => provider(visit, &values).await?,
        "budget" => (budget(visit, &values, edits).await?, Vec::new()),
        _ => (
            vec![control("members", "Members", Widget::Lines(5), members)],
            Vec::new(),
        ),
    };
    let mut editor = Editor::new(visit, action, &values, controls);
    editor.more = more;
    if edits {
        editor.hidden = values.only(&["name"]);
        editor.submit.label = "Save".into();
    } else {
        let hint = "Lower-case letters, digits, “.”, “_” and “-”.";
        editor
            .controls
            .insert(0, control("name", "Name", Widget::Line, hint).required());
    }
    Ok(editor)
}

#[rustfmt::skip]
async fn provider(visit: &Visit<'_>, values: &Params) -> Result<(Vec<Control>, Vec<Control>)> {
    let vault: ListSecretsResponse = listed(visit, "SecretService/ListSecrets", values).await?;
    let names: Vec<String> = vault.secrets.into_iter().map(|secret| secret.name).collect();
    let secret = optional("none", choices(names.clone(), values, "secret"));
    let extra = boxes(choices(names, values, "extra_secrets"));
    let fields = ["max_tokens", "max_completion_tokens"].map(|field| choice(field, field));
    let controls = vec![
        control("url", "URL", Widget::Line,
            "Such as https://api.example.com/v1, or “test” for the built-in test provider.").required(),
        control("secret", "Secret with the API key", secret,
            "Store it first with “palyra secret set”, for the tool provider.NAME."),
        control("priority", "Priority", Widget::Line, "The lowest is tried first. Default: 0."),
        control("models", "Models", Widget::Lines(3),
            "One on each line. NAME=UPSTREAM renames the provider's model.").required(),
        control("loopback", "The server runs on each replica's own machine (loopback)", Widget::Check, ""),
    ];
    let more = vec![
        control("timeout", "Idle timeout", Widget::Line, "How long the provider may send nothing. Default: 2m."),
        control("step", "Tokens reserved at a time", Widget::Line, "Default: 512."),
        control("max_tokens_field", "Field for the token limit", optional("as the client wrote it", fields.into()), ""),
        control("no_stream", "Request complete responses, not streams", Widget::Check, ""),
        control("omit", "Fields to leave out", Widget::Lines(2), "One on each line, such as stream_options."),
        control("headers", "Headers", Widget::Lines(2),
            "One “Name: value” on each line. Every role can read them, so do not put keys here."),
        control("pass_headers", "Client headers to forward", Widget::Lines(2), "One name on each line."),
        control("extra_secrets", "More secrets", extra, "Each secret is sent in its own header."),
    ];
    Ok((controls, more))
}

#[rustfmt::skip]
async fn budget(visit: &Visit<'_>, values: &Params, edits: bool) -> Result<Vec<Control>> {
    let providers: ListProvidersResponse = listed(visit, "ModelService/ListProviders", values).await?;
    let projects: ListProjectsResponse = listed(visit, "ModelService/ListProjects", values).await?;
    let projects = projects.projects.into_iter().map(|project| project.name).collect();
    let windows = ["day", "month", "hour", "minute"].map(|per| choice(per, per));
    let mut controls = vec![
        control("per", "Per", Widget::Select(windows.into()), "Windows follow the calendar, in UTC."),
        control("tokens", "Tokens", Widget::Line, "Such as 200k or 1.5M. Empty: no limit."),
        control("requests", "Requests", Widget::Line, "Empty: no limit."),
        control("principal", "Caller", Widget::Line,
            "An operator (ann), a token (ann/ci), or * for each operator separately. Empty: everybody together."),
        control("project", "Project", optional("any", choices(projects, values, "project")), ""),
        control("model", "Model", optional("any", choices(offered(&providers), values, "model")), ""),
    ];
    controls.extend(edits.then(|| control("reset", "Reset the current usage to zero", Widget::Check, "")));
    Ok(controls)
}

/// Splits a list into its entries. Commas also separate entries, except in headers and in lines of the `known` list.
fn entries<'a>(field: &str, typed: &'a str, known: &str) -> Vec<&'a str> {
    let split = |line: &'a str| {
        if field == "headers" || known.lines().any(|other| other == line) {
            vec![line]
        } else {
            line.split(',').map(str::trim).collect()
        }
    };
    typed.lines().map(str::trim).flat_map(split).collect()
}

fn request(noun: &str, given: &Params, known: &Params) -> Result<Params> {
    let mut request = given.only(&["request_id", "name"]);
    let fields: &[&str] = match noun {
        "provider" => &[
            "url",
            "models",
            "secret",
            "priority",
            "loopback",
            "timeout",
            "step",
            "no_stream",
            "omit",
            "max_tokens_field",
            "headers",
            "pass_headers",
            "extra_secrets",
        ],
        "budget" => &[
            "principal",
            "project",
            "model",
            "per",
            "tokens",
            "requests",
            "reset",
        ],
        _ => &["members"],
    };
    for (field, typed) in given.only(fields).pairs() {
        request = match field {
            "timeout" => request.and("timeout_ms", millis("Idle timeout", typed)?),
            "tokens" | "requests" => {
                let count = palyra_host::count::parse(typed).map_err(|cause| invalid(field, cause))?;
                request.and(field, count)
            }
            _ if LISTS.contains(&field) => entries(field, typed, known.get(field))
                .into_iter()
                .fold(request, |request, entry| request.and(field, entry)),
            _ => request.and(field, typed),
        };
    }
    Ok(request)
}

/// Stores the record, and returns the address of its list. Adding never replaces a record, and editing creates none.
pub(super) async fn save(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Outcome> {
    let ((edits, noun), name) = (subject(action), given.get("name"));
    let known = stored(visit, noun, name).await?;
    if known.is_some() != edits {
        let (cause, next) = match edits {
            true => ("has been removed", "add it again from the list"),
            false => ("already exists", "choose another name, or edit it in the list"),
        };
        return Err(refusal("invalid", format!("the {noun} {name} {cause}"), next));
    }
    let request = request(noun, given, &known.unwrap_or_default())?;
    let answer = visit.calls.call(action.call, request).await?;
    let back = Outcome::Redirect(Params::of("done", action.name).at(action.back));
    Ok(action.warn_if_unconfirmed(&answer, back))
}

//! Applies the commands that manage providers, projects and budgets.

use super::history::{self, WindowUsage};
use super::{
    Action, Budget, EACH, Kind, Project, Provider, Remove, SetBudget, Settings, Usage, budgets, calls,
    providers, usages,
};
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::tables::{BUDGET_USAGE, BUDGETS, PROJECTS, PROVIDERS, Table, Text};
use crate::txn::Txn;
use crate::{Feature, access, check, cluster, limits, ownership, tasks};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Reserve(command) => {
            return match command.task_id {
                Some(id) => tasks::as_owner(txn, id, |txn| calls::reserve(txn, command)),
                None => calls::reserve(txn, command),
            };
        }
        Action::Extend(command) => return Ok(calls::extend(txn, command)),
        Action::Expire(command) => return Ok(calls::expire(txn, command)),
        Action::Settle(command) => calls::settle(txn, command),
        Action::SetProvider(command) => set_provider(txn, &command.provider)?,
        Action::SetProject(command) => set_project(txn, &command.project)?,
        Action::SetBudget(command) => set_budget(txn, command)?,
        Action::Remove(command) => remove(txn, command)?,
    }
    Ok(Reply::done())
}

pub(super) fn unknown(kind: &str, name: &str) -> Reject {
    Reject::new(Code::NotConfigured, [&kind, &check::quoted(name)])
}

fn store<V: prost::Message + Default>(
    txn: &mut Txn<'_>,
    table: &Table<V>,
    name: &str,
    record: &V,
    limit: usize,
) -> Result<(), Reject> {
    if !check::is_short_name(name) {
        return Err(check::invalid(
            "the name",
            &"use lower-case letters, digits, `.`, `_` and `-`, 63 at most",
        ));
    }
    txn.put(table, name, record);
    check::count(
        &format!("the list of {}", table.name()),
        table.suffixes(txn, (), limit + 1).len(),
        limit,
    )
}

/// Whether the table already has this record. Below feature level 5, setting it again still writes a journal row.
fn is_stored<V: prost::Message + Default + PartialEq>(
    txn: &Txn<'_>,
    table: &Table<V>,
    name: &str,
    record: &V,
) -> bool {
    cluster::has(txn, Feature::IdempotentSettings) && table.get(txn, name).as_ref() == Some(record)
}

fn check_settings(settings: &Settings) -> Result<(), Reject> {
    for (what, list) in [
        ("the list of omitted fields", &settings.omit),
        ("the list of headers", &settings.headers),
        ("the list of forwarded headers", &settings.pass_headers),
        ("the list of secrets", &settings.extra_secrets),
    ] {
        check::count(what, list.len(), limits::PROVIDER_SETTINGS)?;
        for entry in list {
            check::filled(&format!("an entry in {what}"), entry, limits::REASON_MAX)?;
        }
    }
    check::text("the URL's query", &settings.query, limits::REASON_MAX)?;
    check::text(
        "the limit's field",
        &settings.max_tokens_field,
        limits::SHORT_NAME_MAX,
    )
}

fn set_provider(txn: &mut Txn<'_>, provider: &Provider) -> Result<(), Reject> {
    check::text("the URL", &provider.url, limits::REASON_MAX)?;
    check::text("the secret", &provider.secret, limits::SHORT_NAME_MAX)?;
    check::count(
        "the list of models",
        provider.models.len(),
        limits::PROVIDER_MODELS,
    )?;
    if provider.models.is_empty() {
        return Err(check::invalid("the list of models", &"it is empty"));
    }
    for name in provider
        .models
        .iter()
        .flat_map(|offer| [&offer.name, &offer.upstream])
    {
        check::filled("a model's name", name, limits::MODEL_NAME)?;
    }
    provider.settings.iter().try_for_each(check_settings)?;
    if is_stored(txn, &PROVIDERS, &provider.name, provider) {
        return Ok(());
    }
    store(txn, &PROVIDERS, &provider.name, provider, limits::PROVIDERS)?;
    let names: Vec<_> = provider.models.iter().map(|offer| offer.name.as_str()).collect();
    let secrets: Vec<_> = provider.secrets().map(String::as_str).collect();
    let detail = [
        ("url", provider.url.clone()),
        ("models", names.join(",")),
        ("secret", secrets.join(",")),
    ];
    txn.emit("provider.set", &provider.name, detail);
    Ok(())
}

/// Checks that the operator exists. The token need not exist yet, so that it can have a budget from its first call.
fn check_principal(txn: &Txn<'_>, principal: &str) -> Result<(), Reject> {
    let (operator, token) = principal
        .split_once('/')
        .map_or((principal, None), |(one, other)| (one, Some(other)));
    token.map_or(Ok(()), |token| {
        check::filled("the token's name", token, limits::SHORT_NAME_MAX)
    })?;
    access::active(txn, operator)
        .map(drop)
        .map_err(|_| unknown("operator", operator))
}

fn set_project(txn: &mut Txn<'_>, project: &Project) -> Result<(), Reject> {
    check::count(
        "the list of members",
        project.members.len(),
        limits::PROJECT_MEMBERS,
    )?;
    project
        .members
        .iter()
        .try_for_each(|member| check_principal(txn, member))?;
    // Setting a project again also readmits the members that were barred from its memory.
    let memory = crate::memory::scope(txn, &format!("project:{}", project.name));
    if is_stored(txn, &PROJECTS, &project.name, project) && memory.is_none_or(|it| it.barred.is_empty()) {
        return Ok(());
    }
    crate::memory::on_members_change(txn, &project.name, &project.members);
    store(txn, &PROJECTS, &project.name, project, limits::PROJECTS)?;
    crate::memory::on_project_set(txn, &project.name);
    txn.emit(
        "project.set",
        &project.name,
        [("members", project.members.join(","))],
    );
    Ok(())
}

/// Validates a budget and its filters, because a mistyped filter would silently limit nothing.
fn check_budget(txn: &Txn<'_>, budget: &Budget) -> Result<(), Reject> {
    if budget.tokens.or(budget.requests).is_none() {
        return Err(check::invalid(
            "the budget",
            &"it limits neither tokens nor requests",
        ));
    }
    if !["", EACH].contains(&budget.principal.as_str()) {
        check_principal(txn, &budget.principal)?;
    }
    if !budget.project.is_empty() && !PROJECTS.has(txn, budget.project.as_str()) {
        return Err(unknown("project", &budget.project));
    }
    if budget.model.is_empty() {
        Ok(())
    } else {
        check_model(txn, &budget.model)
    }
}

pub(crate) fn check_model(txn: &Txn<'_>, model: &str) -> Result<(), Reject> {
    let is_served = providers(txn)
        .iter()
        .flat_map(|provider| &provider.models)
        .any(|offer| offer.name == model);
    if is_served {
        Ok(())
    } else {
        Err(unknown("model", model))
    }
}

fn set_budget(txn: &mut Txn<'_>, command: &SetBudget) -> Result<(), Reject> {
    let (given, name) = (&command.budget, command.budget.name.as_str());
    check_budget(txn, given)?;
    let counts_alike = |known: &Budget| {
        (&known.principal, &known.project, &known.model, known.window)
            == (&given.principal, &given.project, &given.model, given.window)
    };
    let kept = BUDGETS
        .get(txn, name)
        .filter(counts_alike)
        .map(|known| known.serial);
    let budget = Budget {
        serial: kept.unwrap_or(txn.index),
        ..given.clone()
    };
    if !command.reset && is_stored(txn, &BUDGETS, name, &budget) {
        return Ok(());
    }
    store(txn, &BUDGETS, name, &budget, limits::BUDGETS)?;
    if kept.is_none() {
        forget_usages(txn, name);
    } else if command.reset {
        for usage in usages(txn, name) {
            if let Some(counts) = WindowUsage::of(&usage) {
                history::record(txn, name, counts);
            }
            let usage = Usage { until: 0, ..usage };
            txn.put(&BUDGET_USAGE, (Text(name), usage.holder.as_str()), &usage);
        }
    }
    let shown = |limit: Option<u64>| limit.map(|limit| limit.to_string()).unwrap_or_default();
    let detail = [
        ("per", budget.window().as_str().to_owned()),
        ("tokens", shown(budget.tokens)),
        ("requests", shown(budget.requests)),
        ("principal", budget.principal),
        ("project", budget.project),
        ("model", budget.model),
        ("reset", (command.reset || kept.is_none()).to_string()),
    ];
    txn.emit("budget.set", name, detail);
    Ok(())
}

fn forget_usages(txn: &mut Txn<'_>, budget: &str) {
    history::forget(txn, budget);
    for usage in usages(txn, budget) {
        txn.delete(&BUDGET_USAGE, (Text(budget), usage.holder.as_str()));
    }
}

fn remove(txn: &mut Txn<'_>, command: &Remove) -> Result<(), Reject> {
    let name = command.name.as_str();
    let action = match command.kind() {
        Kind::Provider if PROVIDERS.has(txn, name) => {
            txn.delete(&PROVIDERS, name);
            ownership::release(txn, ownership::Kind::Provider, name);
            "provider.removed"
        }
        Kind::Project if PROJECTS.has(txn, name) => {
            if let Some(budget) = budgets(txn).iter().find(|budget| budget.project == name) {
                return Err(Reject::new(Code::ProjectHasBudget, [&name, &budget.name]));
            }
            if let Some(scope) = crate::memory::scope(txn, &format!("project:{name}")) {
                return Err(Reject::new(Code::ProjectHasMemory, [&name, &scope.items]));
            }
            crate::memory::on_members_change(txn, name, &[]);
            txn.delete(&PROJECTS, name);
            ownership::release(txn, ownership::Kind::Project, name);
            "project.removed"
        }
        Kind::Budget if BUDGETS.has(txn, name) => {
            forget_usages(txn, name);
            txn.delete(&BUDGETS, name);
            ownership::release(txn, ownership::Kind::Budget, name);
            "budget.removed"
        }
        kind => return Err(unknown(kind.as_str(), name)),
    };
    txn.emit(action, name, []);
    Ok(())
}

/// Corrects the deadlines of open calls, and ends each budget's window when the true one ends. What was spent stays.
pub(super) fn on_time_reset(txn: &mut Txn<'_>, fix: crate::clock::Correction) {
    txn.change_all(&crate::tables::MODEL_CALLS, |it| {
        fix.fields([&mut it.deadline_at])
    });
    txn.change_keys(&crate::tables::MODEL_CALLS_DUE, 0, &|time| fix.time(time));
    for budget in super::budgets(txn) {
        let until = budget.window().end_after(txn.now);
        for mut usage in super::usages(txn, &budget.name) {
            if usage.until > until {
                usage.until = until;
                txn.put(&BUDGET_USAGE, (Text(&budget.name), usage.holder.as_str()), &usage);
            }
        }
    }
}

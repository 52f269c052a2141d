//! Handlers that set, list and remove projects and token budgets.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use palyra_proto::model::v1 as wire;
use palyra_state::Read;
use palyra_state::models::{self, Budget, Kind, Project, Usage, Window};

use super::providers::{Change, change_setting, remove_setting};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector::name_of;
use crate::control::handle::Handle;

/// For a per-operator budget, the maximum number of operators whose usage is listed.
const HOLDERS_SHOWN: usize = 100;

fn window_of(typed: &str) -> Result<Window, Error> {
    Ok(match name_of(typed).as_str() {
        "minute" | "min" | "1m" => Window::Minute,
        "hour" | "hourly" | "h" | "1h" => Window::Hour,
        "day" | "daily" | "d" | "1d" | "24h" => Window::Day,
        "month" | "monthly" => Window::Month,
        _ => {
            return Err(Error::invalid(
                "per",
                "it is missing or unknown",
                "use minute, hour, day or month",
            ));
        }
    })
}

fn info_of(view: &dyn Read, budget: Budget, wall_ms: u64) -> wire::BudgetInfo {
    let mut stored = models::usages(view, &budget.name);
    stored.extend(stored.is_empty().then(Usage::default));
    let mut usages: Vec<_> = stored
        .into_iter()
        .map(|usage| usage.at(budget.window(), wall_ms))
        .collect();
    usages.sort_by_key(|usage| Reverse(usage.spent));
    let usages = usages
        .into_iter()
        .take(HOLDERS_SHOWN)
        .map(|usage| wire::UsageInfo {
            operator: usage.holder,
            spent_tokens: usage.spent,
            reserved_tokens: usage.reserved,
            requests: usage.requests,
            resets_at_ms: usage.until,
        });
    let history = models::history(view, &budget, wall_ms)
        .into_iter()
        .map(|past| wire::WindowUsage {
            start_ms: budget.window().start_of(past.until - 1),
            end_ms: past.until,
            spent_tokens: past.spent,
            requests: past.requests,
        });
    wire::BudgetInfo {
        history: history.collect(),
        per: budget.window().as_str().to_owned(),
        name: budget.name,
        principal: budget.principal,
        project: budget.project,
        model: budget.model,
        tokens: budget.tokens,
        requests: budget.requests,
        usages: usages.collect(),
    }
}

/// Builds the command that sets a project.
pub(crate) fn project_of(request: &wire::SetProjectRequest) -> models::SetProject {
    let members: BTreeSet<_> = request.members.iter().map(|member| name_of(member)).collect();
    let project = Project {
        name: name_of(&request.name),
        members: Vec::from_iter(members),
    };
    models::SetProject { project }
}

/// Builds the command that sets a budget.
pub(crate) fn budget_of(request: &wire::SetBudgetRequest) -> Result<models::SetBudget, Error> {
    let budget = Budget {
        name: name_of(&request.name),
        principal: name_of(&request.principal),
        project: name_of(&request.project),
        model: request.model.trim().to_owned(),
        window: window_of(&request.per)?.into(),
        tokens: request.tokens,
        requests: request.requests,
        serial: 0,
    };
    let command = models::SetBudget {
        budget,
        reset: request.reset,
    };
    Ok(command)
}

pub(crate) async fn set_project(
    handle: &Handle,
    caller: &Caller,
    request: wire::SetProjectRequest,
) -> Change {
    change_setting(handle, caller, &request.request_id, project_of(&request).into()).await
}

pub(crate) async fn remove_project(
    handle: &Handle,
    caller: &Caller,
    request: wire::RemoveSettingRequest,
) -> Change {
    remove_setting(handle, caller, Kind::Project, request).await
}

pub(crate) async fn list_projects(
    handle: &Handle,
    _: &Caller,
    request: wire::ListSettingsRequest,
) -> Result<wire::ListProjectsResponse, Error> {
    let (view, read) = handle.read(request.read).await?;
    let all = models::projects(&view)
        .into_iter()
        .map(|Project { name, members }| wire::ProjectInfo { name, members });
    Ok(wire::ListProjectsResponse {
        projects: all.collect(),
        read: Some(read),
    })
}

pub(crate) async fn set_budget(handle: &Handle, caller: &Caller, request: wire::SetBudgetRequest) -> Change {
    let command = budget_of(&request)?;
    change_setting(handle, caller, &request.request_id, command.into()).await
}

pub(crate) async fn remove_budget(
    handle: &Handle,
    caller: &Caller,
    request: wire::RemoveSettingRequest,
) -> Change {
    remove_setting(handle, caller, Kind::Budget, request).await
}

pub(crate) async fn list_budgets(
    handle: &Handle,
    _: &Caller,
    request: wire::ListSettingsRequest,
) -> Result<wire::ListBudgetsResponse, Error> {
    let (view, read) = handle.read(request.read).await?;
    let all = models::budgets(&view)
        .into_iter()
        .map(|budget| info_of(&view, budget, handle.wall_time_estimate()));
    Ok(wire::ListBudgetsResponse {
        budgets: all.collect(),
        read: Some(read),
    })
}

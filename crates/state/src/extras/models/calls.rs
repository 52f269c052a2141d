//! Token accounting for a model call: reserve before it starts, extend while it streams, settle when it finishes.

use super::history::{self, WindowUsage};
use super::rules::check_model;
use super::{Budget, Call, Charge, EACH, Expire, Extend, Reserve, Settle, Usage, Window, budgets, projects};
use crate::access::{self, Role};
use crate::ids::Id;
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::tables::{BUDGET_USAGE, BUDGETS, MODEL_CALLS, MODEL_CALLS_DUE, OPERATORS, PROVIDERS, Text};
use crate::txn::Txn;
use crate::{check, limits, vault};

/// The maximum number of admins that a rejection message names.
const ADMINS_NAMED: usize = 3;

/// A budget, together with one holder's usage in the current window.
struct Account {
    budget: Budget,
    usage: Usage,
    /// The stored counts, if they belong to an earlier window.
    ended: Option<WindowUsage>,
}

impl Account {
    fn open(r: &dyn Read, budget: Budget, holder: &str, wall_ms: u64) -> Account {
        let stored = BUDGET_USAGE.get(r, (Text(&budget.name), holder));
        let ended = stored
            .as_ref()
            .filter(|stored| stored.until <= wall_ms)
            .and_then(WindowUsage::of);
        let usage = Usage {
            holder: holder.to_owned(),
            ..stored.unwrap_or_default()
        }
        .at(budget.window(), wall_ms);
        Account { budget, usage, ended }
    }

    /// The accounts that a call is charged to, except budgets that have since been removed or redefined.
    fn of(r: &dyn Read, call: &Call, wall_ms: u64) -> Vec<Account> {
        let open = |charge: &Charge| {
            let budget = BUDGETS
                .get(r, charge.budget.as_str())
                .filter(|budget| budget.serial == charge.serial)?;
            Some(Account::open(r, budget, &charge.holder, wall_ms))
        };
        call.charges.iter().filter_map(open).collect()
    }

    fn room(&self) -> u64 {
        self.budget.tokens.map_or(u64::MAX, |limit| {
            limit.saturating_sub(self.usage.spent + self.usage.reserved)
        })
    }

    fn store(&self, txn: &mut Txn<'_>) {
        if let Some(ended) = self.ended {
            history::record(txn, &self.budget.name, ended);
        }
        txn.put(
            &BUDGET_USAGE,
            (Text(&self.budget.name), self.usage.holder.as_str()),
            &self.usage,
        );
    }

    /// The reason why this budget cannot cover the call, if any. If other calls' reservations leave too few tokens, the
    /// call is told to wait instead of getting a shorter response.
    fn refusal(&self, r: &dyn Read, least: u64, wanted: u64) -> Option<Reject> {
        let Account { budget, usage, .. } = self;
        let (unit, limit, used, held, needed) = match (budget.requests, budget.tokens) {
            (Some(limit), _) if usage.requests >= limit => ("requests", limit, usage.requests, 0, 1),
            (_, Some(limit)) if self.room() < least => ("tokens", limit, usage.spent, usage.reserved, least),
            (_, Some(limit)) if self.room() < wanted && usage.reserved > 0 => (
                "tokens",
                limit,
                usage.spent,
                usage.reserved,
                wanted.min(limit.saturating_sub(usage.spent)),
            ),
            _ => return None,
        };
        let may_pass_soon = used + needed <= limit || (budget.window() == Window::Minute && needed <= limit);
        let code = if may_pass_soon {
            Code::RateLimited
        } else {
            Code::BudgetSpent
        };
        let allowance = format!("{limit} {unit} per {}", budget.window().as_str());
        Some(Reject::new(
            code,
            [
                &budget.name,
                &allowance,
                &used,
                &held,
                &needed,
                &usage.until,
                &admins(r),
            ],
        ))
    }
}

/// Why an open call cannot reserve a total of `tokens`; `None` if it can.
#[must_use]
pub fn shortage(r: &dyn Read, call_id: Id, tokens: u32, wall_ms: u64) -> Option<Reject> {
    let call = MODEL_CALLS.get(r, call_id)?;
    Account::of(r, &call, wall_ms)
        .into_iter()
        .find_map(|mut account| {
            account.budget.requests = None;
            account.usage.reserved -= u64::from(call.reserved);
            account.refusal(r, tokens.into(), 0)
        })
}

fn admins(r: &dyn Read) -> String {
    let all = OPERATORS.list(r, (), usize::MAX).into_iter();
    let admins = all.filter(|one| one.role() == Role::Admin && access::active(r, &one.name).is_ok());
    admins
        .take(ADMINS_NAMED)
        .map(|one| one.name)
        .collect::<Vec<_>>()
        .join(", ")
}

fn name_of(who: &Principal) -> String {
    format!("{}/{}", who.operator, who.token)
        .trim_end_matches('/')
        .to_owned()
}

/// Returns the operator's name in `ann` or `ann/ci`.
fn operator_of(principal: &str) -> &str {
    principal.split('/').next().unwrap_or(principal)
}

/// The projects to which an operator (`ann`) or a token (`ann/ci`) may charge calls, by name.
#[must_use]
pub fn projects_of(r: &dyn Read, principal: &str) -> Vec<String> {
    let all = projects(r);
    let listing = |member: &str| -> Vec<String> {
        all.iter()
            .filter(|one| one.members.iter().any(|listed| listed == member))
            .map(|one| one.name.clone())
            .collect()
    };
    // A token that is itself a project member cannot use its operator's other projects.
    Some(listing(principal))
        .filter(|own| !own.is_empty())
        .unwrap_or_else(|| listing(operator_of(principal)))
}

/// The project that a call is charged to. A project member can only make calls within their own projects.
pub(crate) fn project_of(r: &dyn Read, who: &Principal, named: &str) -> Result<String, Reject> {
    let name = name_of(who);
    let own = projects_of(r, &name);
    let cause = match (named, own.as_slice()) {
        ("", []) if !who.is_read_only() => return Ok(String::new()),
        ("", [only]) => return Ok(only.clone()),
        ("", []) => "is a viewer, and in no project".to_owned(),
        ("", _) => format!("is in several projects and names none: {}", own.join(", ")),
        _ if own.iter().any(|one| one == named) => return Ok(named.to_owned()),
        _ => format!("is not in the project {}", check::quoted(named)),
    };
    Err(Reject::new(Code::NotInProject, [&name, &cause]))
}

pub(super) fn reserve(txn: &mut Txn<'_>, command: &Reserve) -> Result<Reply, Reject> {
    if let Some(known) = MODEL_CALLS.get(txn, command.call_id) {
        return Ok(Reply::Counted(Counted {
            count: known.reserved,
        }));
    }
    let (principal, project) = if command.payer.is_empty() {
        let who = Principal::of(txn, txn.actor)
            .ok_or_else(|| Reject::new(Code::NotAllowed, [txn.actor, &"models.reserve"]))?;
        (name_of(&who), project_of(txn, &who, &command.project))
    } else {
        (command.payer.clone(), Ok(command.project.clone()))
    };
    check_model(txn, &command.model)?;
    let operator = operator_of(&principal);
    let mut call = Call {
        id: command.call_id,
        principal: principal.clone(),
        project: project?,
        model: command.model.clone(),
        ..Call::default()
    };
    let applies = |budget: &Budget| {
        ["", EACH, operator, &principal].contains(&budget.principal.as_str())
            && ["", &call.project].contains(&budget.project.as_str())
            && ["", &call.model].contains(&budget.model.as_str())
    };
    let open = |budget: Budget| {
        let holder = if budget.principal == EACH { operator } else { "" };
        Account::open(txn, budget, holder, command.wall_ms)
    };
    let mut accounts: Vec<_> = budgets(txn).into_iter().filter(applies).map(open).collect();
    // Report an exhausted budget in preference to a rate limit, so that the client does not wait and retry in vain.
    let refusals = accounts
        .iter()
        .filter_map(|account| account.refusal(txn, command.least.into(), command.wanted.into()));
    if let Some(refusal) = refusals.min_by_key(|refusal| refusal.kind() == Code::RateLimited) {
        return Err(refusal);
    }
    for Account { budget, usage, .. } in &mut accounts {
        usage.requests += 1;
        call.charges.push(Charge {
            budget: budget.name.clone(),
            serial: budget.serial,
            holder: usage.holder.clone(),
        });
    }
    Ok(hold(txn, call, accounts, command.wanted.max(command.least)))
}

pub(super) fn extend(txn: &mut Txn<'_>, command: &Extend) -> Reply {
    let Some(call) = MODEL_CALLS.get(txn, command.call_id) else {
        return Reply::Counted(Counted { count: 0 });
    };
    txn.delete(&MODEL_CALLS_DUE, (call.deadline_at, call.id));
    let accounts = Account::of(txn, &call, command.wall_ms);
    hold(txn, call, accounts, command.wanted)
}

fn hold(txn: &mut Txn<'_>, mut call: Call, accounts: Vec<Account>, wanted: u32) -> Reply {
    let more = accounts
        .iter()
        .map(Account::room)
        .fold(wanted.saturating_sub(call.reserved).into(), u64::min);
    for mut account in accounts {
        account.usage.reserved += more;
        account.store(txn);
    }
    call.reserved += more as u32;
    call.deadline_at = txn.now + limits::RESERVATION_TTL;
    txn.put(&MODEL_CALLS, call.id, &call);
    txn.mark(&MODEL_CALLS_DUE, (call.deadline_at, call.id));
    Reply::Counted(Counted { count: call.reserved })
}

pub(super) fn settle(txn: &mut Txn<'_>, command: &Settle) {
    let Some(call) = MODEL_CALLS.get(txn, command.call_id) else {
        return;
    };
    for mut account in Account::of(txn, &call, command.wall_ms) {
        account.usage.reserved -= u64::from(call.reserved);
        account.usage.spent += u64::from(command.tokens);
        account.store(txn);
    }
    txn.delete(&MODEL_CALLS, call.id);
    txn.delete(&MODEL_CALLS_DUE, (call.deadline_at, call.id));
    if let Some(provider) = PROVIDERS.get(txn, command.provider.as_str()) {
        provider.secrets().for_each(|name| vault::note_use(txn, name));
    }
    let detail = [
        ("principal", call.principal),
        ("project", call.project),
        ("model", call.model),
        ("provider", command.provider.clone()),
        ("tokens", command.tokens.to_string()),
        ("estimated", command.is_estimate.to_string()),
        ("outcome", command.outcome.clone()),
    ];
    txn.emit("model.called", call.id, detail);
}

pub(super) fn expire(txn: &mut Txn<'_>, command: &Expire) -> Reply {
    let due = MODEL_CALLS_DUE.due(txn, txn.now, limits::FIRE_BATCH);
    for &call_id in &due {
        let lost = Settle {
            call_id,
            tokens: MODEL_CALLS.get(txn, call_id).map_or(0, |call| call.reserved),
            is_estimate: true,
            provider: String::new(),
            outcome: "unknown".to_owned(),
            wall_ms: command.wall_ms,
        };
        settle(txn, &lost);
    }
    Reply::Counted(Counted {
        count: due.len() as u32,
    })
}

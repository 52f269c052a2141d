//! The limits that an admin sets for operators and tokens, and the rate limit on jobs and runs.
//!
//! The rate limit is decided in apply, so it is exact however many replicas a caller uses, and it covers the jobs and
//! runs that schedules and tasks start.

pub use palyra_types::Rate;

use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::tables::{LIMITS, RATE_USAGE, Text};
use crate::txn::Txn;
use crate::{access, check, limits};

/// The principal name of the default limit, which applies to each operator without its own setting.
pub const EACH: &str = "*";

/// The limits of one principal. An unset field falls back to the limit for all operators ([`EACH`]), then the default.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Limit {
    /// Whom the limit applies to: [`EACH`] (all operators), an operator, or `OPERATOR/TOKEN`. A token's limit can set
    /// only `jobs`, and its operator's limit applies too.
    #[prost(string, tag = "1")]
    pub principal: String,
    /// The rate limit on starting jobs and runs.
    #[prost(message, optional, tag = "2")]
    pub jobs: Option<Rate>,
    /// The share of each pool in percent, 1 to 100.
    #[prost(uint32, optional, tag = "3")]
    pub share_percent: Option<u32>,
    /// The rate limit on creating tokens, sessions and operator certificates. Each replica enforces it separately.
    #[prost(message, optional, tag = "4")]
    pub credentials: Option<Rate>,
    /// The rate limit on other audited changes. Each replica enforces it separately.
    #[prost(message, optional, tag = "5")]
    pub changes: Option<Rate>,
}

/// All limits that were set.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Limits {
    /// The limits, sorted by principal.
    #[prost(message, repeated, tag = "1")]
    pub limits: Vec<Limit>,
}

impl Limits {
    fn of(&self, principal: &str) -> Option<&Limit> {
        self.limits.iter().find(|limit| limit.principal == principal)
    }

    /// An operator's own setting, or else the one for all operators. Also returns the principal it was set for.
    pub fn setting<T>(&self, operator: &str, pick: impl Fn(&Limit) -> Option<T>) -> Option<(&str, T)> {
        let mut found = [operator, EACH]
            .into_iter()
            .filter_map(|principal| self.of(principal));
        found.find_map(|limit| Some((limit.principal.as_str(), pick(limit)?)))
    }
}

/// The token bucket of one principal under one limit.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RateUsage {
    /// Log time in microseconds at which the bucket is full again.
    #[prost(uint64, tag = "1")]
    pub full_at_us: u64,
}

/// Replaces a principal's limits; a limit with no fields set is removed. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetLimit {
    /// The principal and its settings.
    #[prost(message, required, tag = "1")]
    pub limit: Limit,
}

/// The limits that were set.
#[must_use]
pub fn limits_in_force(r: &dyn Read) -> Limits {
    LIMITS.get(r, ()).unwrap_or_default()
}

/// Counts one job or run against the rates of the acting operator and of its token.
pub(crate) fn charge_job(txn: &mut Txn<'_>) -> Result<(), Reject> {
    let Some(all) = LIMITS.get(txn, ()) else {
        return Ok(());
    };
    let Some(who) = Principal::of(txn, txn.actor) else {
        return Ok(());
    };
    let token = who.to_string();
    let of_token = all.of(&token).filter(|_| !who.token.is_empty());
    let of_token = of_token.and_then(|limit| Some((limit.principal.as_str(), limit.jobs?)));
    let of_operator = all.setting(&who.operator, |limit| limit.jobs);
    for (holder, setting) in [(&token, of_token), (&who.operator, of_operator)] {
        let Some((set_for, rate)) = setting else { continue };
        let key = (Text(set_for), holder.as_str());
        let usage = RATE_USAGE.get(txn, key).unwrap_or_default();
        let full_at_us = rate
            .take(usage.full_at_us, txn.now)
            .map_err(|wait| Reject::new(Code::JobRateExceeded, [holder, &rate, &wait]))?;
        txn.put(&RATE_USAGE, key, &RateUsage { full_at_us });
    }
    Ok(())
}

/// Deletes an operator's token bucket for the default rate limit ([`EACH`]).
pub(crate) fn forget_usage(txn: &mut Txn<'_>, operator: &str) {
    txn.delete(&RATE_USAGE, (Text(EACH), operator));
}

pub(crate) fn set_limit(txn: &mut Txn<'_>, command: &SetLimit) -> Result<Reply, Reject> {
    let new = &command.limit;
    let mut all = limits_in_force(txn);
    let old = all.of(&new.principal).cloned();
    let is_removal = [new.jobs, new.credentials, new.changes] == [None; 3] && new.share_percent.is_none();
    if is_removal && old.is_none() {
        let cause = format_args!(
            "{} has no limit; see `palyra limit ls`",
            check::quoted(&new.principal)
        );
        return Err(check::invalid("the principal", &cause));
    }
    if old.as_ref() == Some(new) {
        return Ok(Reply::done());
    }
    all.limits.retain(|limit| limit.principal != new.principal);
    if !is_removal {
        check_limit(txn, new)?;
        all.limits.push(new.clone());
        all.limits.sort_by(|a, b| a.principal.cmp(&b.principal));
        check::count("the list of limits", all.limits.len(), limits::PRINCIPAL_LIMITS)?;
    }
    if all.limits.is_empty() {
        txn.delete(&LIMITS, ());
    } else {
        txn.put(&LIMITS, (), &all);
    }
    if old.and_then(|old| old.jobs) != new.jobs {
        for holder in RATE_USAGE.suffixes(txn, Text(&new.principal), usize::MAX) {
            txn.delete(
                &RATE_USAGE,
                (Text(&new.principal), &*String::from_utf8_lossy(&holder)),
            );
        }
    }
    let shown = |rate: Option<Rate>| rate.map_or_else(String::new, |rate| rate.to_string());
    let share = new
        .share_percent
        .map_or_else(String::new, |percent| format!("{percent}%"));
    let detail = [
        ("jobs", shown(new.jobs)),
        ("share", share),
        ("credentials", shown(new.credentials)),
        ("changes", shown(new.changes)),
    ];
    let action = if is_removal {
        "access.limit_removed"
    } else {
        "access.limit_set"
    };
    txn.emit(action, &new.principal, detail);
    Ok(Reply::done())
}

/// Removes the limits of an operator and its tokens, so that a later operator of that name starts with the defaults.
pub(crate) fn drop_limits(txn: &mut Txn<'_>, operator: &str) {
    for old in limits_in_force(txn).limits {
        if old.principal.split('/').next() == Some(operator) {
            let limit = Limit {
                principal: old.principal,
                ..Limit::default()
            };
            // Removing a limit that exists is never refused.
            let _ = set_limit(txn, &SetLimit { limit });
        }
    }
}

fn check_limit(r: &dyn Read, limit: &Limit) -> Result<(), Reject> {
    for rate in [limit.jobs, limit.credentials, limit.changes]
        .into_iter()
        .flatten()
    {
        let is_valid = (1..=limits::RATE_COUNT_MAX).contains(&rate.count)
            && (limits::SECOND..=limits::DAY).contains(&rate.per_ms);
        if !is_valid {
            let most = limits::RATE_COUNT_MAX;
            let cause = format_args!("{rate} is not 1 to {most} in a period of 1s to 1d");
            return Err(check::invalid("the rate", &cause));
        }
    }
    if let Some(percent) = limit.share_percent.filter(|percent| !(1..=100).contains(percent)) {
        return Err(check::invalid(
            "the share",
            &format_args!("{percent}% is not between 1% and 100%"),
        ));
    }
    let (operator, token) = match limit.principal.split_once('/') {
        None if limit.principal == EACH => return Ok(()),
        None => (limit.principal.as_str(), None),
        Some((operator, token)) => (operator, Some(token)),
    };
    if !check::is_short_name(operator) {
        return Err(Reject::new(Code::BadOperatorName, [&check::quoted(operator)]));
    }
    access::active(r, operator)?;
    let Some(token) = token else { return Ok(()) };
    if limit.share_percent.is_some() || limit.credentials.is_some() || limit.changes.is_some() {
        let cause = format_args!("a token has only a rate of jobs; set the rest for {operator}");
        return Err(check::invalid("the limit", &cause));
    }
    let tokens = access::tokens(r, Some(operator));
    let Some((fingerprint, _)) = tokens.iter().find(|(_, it)| it.name == token && !it.is_browser()) else {
        return Err(Reject::new(
            Code::NoSuchToken,
            [&check::quoted(token), &check::quoted(operator)],
        ));
    };
    let actor = crate::Actor::Operator {
        name: operator.to_owned(),
        fingerprint: *fingerprint,
    };
    match Principal::of(r, &actor).filter(|first| first.token != token) {
        Some(first) => {
            let cause = format_args!("{token} was made by another token and counts as {first}");
            Err(check::invalid("the principal", &cause))
        }
        None => Ok(()),
    }
}

//! The health of machines: the nodes with a check that is not `ok`, and [`SilenceRecord`]s. The states are facts.
//!
//! Invariants: a silence changes no fact, so selectors still see the check; there is one silence for a check and a
//! scope; a silence ends when its operator loses the right to it.

pub use crate::commands::health::{Action, Command};
use crate::extras::Extra;
use crate::ids::Id;
use crate::invariants::Findings;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::read::Read;
use crate::reject::{Code, Reject, refusals};
use crate::reply::Reply;
use crate::rights::{self, Kind};
use crate::teams::{self, Teams};
use crate::txn::Txn;
use crate::{check, limits, nodes, tables};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("health.silenced", &["selector"]),
        operators("health.unsilenced", &["selector"]),
    ],
    class: |noun, _| (noun == "health").then_some(Class::Audit),
    unjournaled: &[],
    invariants,
    on_restore: |_, _| {},
    on_time_reset: |txn, fix| {
        txn.change_all(&crate::tables::SILENCES, |silence| {
            fix.fields([&mut silence.at, &mut silence.until])
        })
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    2900 NoSuchSilence NotFound:
        "the check {0} has no such silence",
        "list the silences with `palyra node silences`";
    2901 TooManySilences Exhausted:
        "{0} has {1} silences, which is the limit",
        "silence many nodes with one selector, or end a silence with `palyra node unsilence CHECK`";
}

/// A check on some nodes. Without a selector and a device, it is the check on all nodes.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Scope {
    /// The check's name.
    #[prost(string, tag = "1")]
    pub check: String,
    /// The selector, which is evaluated on each read.
    #[prost(string, tag = "2")]
    pub selector: String,
    /// The only node.
    #[prost(message, optional, tag = "3")]
    pub device_id: Option<Id>,
}

/// A time in which a check causes no notifications or warnings.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SilenceRecord {
    /// The silence's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The check and the nodes.
    #[prost(message, required, tag = "2")]
    pub scope: Scope,
    /// The actor that set it.
    #[prost(string, tag = "3")]
    pub by: String,
    /// The operator's reason.
    #[prost(string, tag = "4")]
    pub reason: String,
    /// When it was set.
    #[prost(uint64, tag = "5")]
    pub at: u64,
    /// When it expires. The next [`Silence`] deletes it then.
    #[prost(uint64, tag = "6")]
    pub until: u64,
    /// The teams of its operator, if limited. It covers only their nodes.
    #[prost(message, optional, tag = "70")]
    pub teams: Option<crate::teams::Teams>,
}

/// Sets a silence, in place of one with the same scope. Actor: an operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Silence {
    /// The id of the new silence.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The check and the nodes.
    #[prost(message, required, tag = "2")]
    pub scope: Scope,
    /// The duration, at most `limits::SILENCE_MAX`.
    #[prost(uint64, tag = "3")]
    pub duration_ms: u64,
    /// The operator's reason.
    #[prost(string, tag = "4")]
    pub reason: String,
}

/// Ends the silence with this scope or, if the scope is all nodes, every silence of the check. Actor: an operator.
/// Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Unsilence {
    /// The check and the nodes.
    #[prost(message, required, tag = "1")]
    pub scope: Scope,
}

/// The silences that expire after `now`.
#[must_use]
pub fn silences(r: &dyn Read, now: u64) -> Vec<SilenceRecord> {
    let mut all = tables::SILENCES.list(r, (), usize::MAX);
    all.retain(|silence| silence.until > now);
    all
}

/// The ids of up to `limit` nodes with a check that is not `ok`, starting after `after`.
#[must_use]
pub fn unhealthy(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Id> {
    tables::NODES_UNHEALTHY.ids(r, (), after, limit)
}

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Silence(command) => silence(txn, command)?,
        Action::Unsilence(Unsilence { scope }) => {
            let is_all = scope.selector.is_empty() && scope.device_id.is_none();
            let mut found = silences(txn, txn.now);
            found.retain(|silence| silence.scope == *scope || is_all && silence.scope.check == scope.check);
            if let Some(own) = teams::limit_of(txn, txn.actor) {
                found.retain(|silence| own.covers(silence.teams.as_ref()));
            }
            if found.is_empty() {
                return Err(Reject::new(Code::NoSuchSilence, [&check::quoted(&scope.check)]));
            }
            for silence in found {
                end(txn, silence.id, "");
            }
        }
    }
    Ok(Reply::done())
}

fn silence(txn: &mut Txn<'_>, command: &Silence) -> Result<(), Reject> {
    let Silence {
        id,
        scope,
        duration_ms,
        reason,
    } = command.clone();
    check::id("the id of a silence", id)?;
    check::text("the selector", &scope.selector, limits::SILENCE_SELECTOR)?;
    check::text("the reason", &reason, limits::REASON_MAX)?;
    if !check::is_short_name(&scope.check) {
        return Err(check::invalid(
            "the check",
            &format_args!("{} is not a valid name", check::quoted(&scope.check)),
        ));
    } else if !(limits::SECOND..=limits::SILENCE_MAX).contains(&duration_ms) {
        let maximum = crate::duration(limits::SILENCE_MAX);
        return Err(check::invalid(
            "the duration",
            &format_args!("it must be from 1s to {maximum}"),
        ));
    }
    let by = txn.actor.to_string();
    let at = txn.now;
    let of_device = scope.device_id.and_then(|id| teams::records::device(txn, id));
    let teams = teams::limit_of(txn, txn.actor).map(|own| of_device.unwrap_or(own));
    let is_replaced = |silence: &SilenceRecord| {
        silence.until <= at || (silence.scope == scope && silence.teams == teams) || silence.id == id
    };
    let (replaced, kept): (Vec<_>, Vec<_>) = silences(txn, 0).into_iter().partition(is_replaced);
    if kept.len() >= limits::SILENCES {
        return Err(Reject::new(
            Code::TooManySilences,
            [&"the cluster", &limits::SILENCES],
        ));
    } else if kept.iter().filter(|silence| silence.by == by).count() >= limits::SILENCES_OF_OPERATOR {
        return Err(Reject::new(
            Code::TooManySilences,
            [&by, &limits::SILENCES_OF_OPERATOR],
        ));
    }
    for silence in &replaced {
        delete(txn, silence.id);
    }
    let [selector, device, team_names, reason_detail] = details(&scope, teams.as_ref(), &reason);
    let duration = ("duration", crate::duration(duration_ms));
    let detail = [selector, device, team_names, reason_detail, duration];
    txn.emit("health.silenced", &scope.check, detail);
    let record = SilenceRecord {
        id,
        scope,
        by,
        reason,
        at,
        until: at.saturating_add(duration_ms),
        teams,
    };
    txn.put(&tables::SILENCES, id, &record);
    rights::record(txn, Kind::Silence, id);
    Ok(())
}

fn details(scope: &Scope, teams: Option<&Teams>, reason: &str) -> [(&'static str, String); 4] {
    let device = scope.device_id.map(|id| id.to_string()).unwrap_or_default();
    [
        ("selector", scope.selector.clone()),
        ("device", device),
        (
            teams::records::DETAIL,
            teams.map(Teams::to_string).unwrap_or_default(),
        ),
        ("reason", reason.to_owned()),
    ]
}

fn delete(txn: &mut Txn<'_>, id: Id) {
    txn.delete(&tables::SILENCES, id);
    rights::release(txn, Kind::Silence, id);
}

/// Ends a silence, and returns its check unless it had expired.
pub(crate) fn end(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let silence = tables::SILENCES.get(txn, id)?;
    delete(txn, id);
    if silence.until <= txn.now {
        return None;
    }
    let detail = details(&silence.scope, silence.teams.as_ref(), reason);
    txn.emit("health.unsilenced", &silence.scope.check, detail);
    Some(silence.scope.check)
}

fn invariants(r: &dyn Read, findings: &mut Findings) {
    nodes::outages::invariants(r, findings);
    let mut expected = tables::FACTS.ids(r, (), None, usize::MAX);
    expected.retain(|id| nodes::reported_facts(r, *id).is_unhealthy());
    findings.equal(
        "unhealthy nodes are indexed",
        "the index",
        unhealthy(r, None, usize::MAX),
        expected,
    );
}

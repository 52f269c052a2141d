//! Hands an operator's automation to another operator, so that it outlives its author ([`Transfer`]).
//!
//! Automation is what goes on working without a person: deployments, schedules, receivers, exports and enrolment keys.
//! The approvals that it rests on, and the names of bundles, go with it.
//!
//! Invariants: both the caller and the new owner have every right that a record needs, or nothing is transferred; a
//! record that was changed after [`Transfer::changed_since`] is never transferred.

use palyra_types::rights::permissions::PUSH;

use super::{Kind, Origin, Rights, StoppedRecord, objects, open, origin, release_own, store};
use crate::approvals::{self, Subject};
use crate::ids::{Fingerprint, Id};
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::rollouts::{self, State};
use crate::tables::{ORIGINS_OF, Text};
use crate::txn::Txn;
use crate::{access, bundles, check, deployments, extras, limits, pairing};

/// The kinds of record that can be automation. A rollout is automation only if it belongs to a deployment.
const AUTOMATION: [Kind; 4] = [Kind::Schedule, Kind::Rollout, Kind::EnrolmentKey, Kind::Receiver];
/// The kinds that record a decision or a resume, on which the automation of any operator may rest.
const SUPPORTS: [Kind; 4] = [
    Kind::Decision,
    Kind::Resumption,
    Kind::ResumedSchedule,
    Kind::Extension,
];

/// The new owner of an operator's automation, and the time from which changed records are left out.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Transfer {
    /// The new owner. In a removal it may be empty, to stop only what the operator has recently handed to others.
    #[prost(string, tag = "1")]
    pub to: String,
    /// Records that were changed at this time or later are not transferred; 0 transfers all.
    #[prost(uint64, tag = "2")]
    pub changed_since: u64,
}

impl Transfer {
    fn distrusts(&self, changed_at: u64) -> bool {
        self.changed_since != 0 && changed_at >= self.changed_since
    }
}

/// The records that a transfer has handled.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) transferred: Vec<StoppedRecord>,
    /// The records that were stopped for their recent change.
    pub(crate) stopped: Vec<StoppedRecord>,
}

impl From<Vec<StoppedRecord>> for Outcome {
    fn from(stopped: Vec<StoppedRecord>) -> Outcome {
        Outcome {
            transferred: Vec::new(),
            stopped,
        }
    }
}

/// A record that can be transferred.
pub(crate) struct Candidate {
    /// A short description for people. May be empty.
    pub(crate) detail: String,
    /// When the record's own fields were last set.
    pub(crate) set_at: u64,
}

impl Candidate {
    /// When the record was last set or continued. A transfer sets a schedule again, which does not count.
    fn changed_at(&self, origin: &Origin) -> u64 {
        if self.set_at == origin.handed_at {
            return origin.continued_at;
        }
        self.set_at.max(origin.continued_at)
    }
}

/// Transfers the automation of the operator `from`. With `stops_recent`, recently changed records are stopped.
/// Otherwise they stay with their owner.
pub(crate) fn run(
    txn: &mut Txn<'_>,
    from: &str,
    transfer: &Transfer,
    stops_recent: bool,
) -> Result<Outcome, Reject> {
    if transfer.to == from {
        return Err(check::invalid("the new owner", &"it is the present one"));
    }
    // The margin is for the clock of the caller, who may have typed a duration.
    if transfer.changed_since > txn.now + limits::MINUTE {
        let cause =
            "it is in the future, so everything would be transferred; add the date, or give a duration";
        return Err(check::invalid("--changed-since", &cause));
    }
    if transfer.to.is_empty() && stops_recent {
        return Ok(stop_handed_over(txn, from, transfer).into());
    }
    let recipient = Rights::of_record(txn, access::active(txn, &transfer.to)?, Fingerprint::ZERO);
    recipient.check_role(Kind::Rollout.role())?;
    let mut outcome = Outcome::default();
    let reason = format!("operator {from} was removed, and it was changed too recently to be transferred");
    for kind in AUTOMATION.into_iter().chain(SUPPORTS) {
        for id in owned_by(txn, from, kind) {
            // Stopping an earlier record may have closed this one.
            let Some((found, old)) = candidate(txn, kind, &id).zip(origin(txn, kind, &id)) else {
                continue;
            };
            let changed_at = found.changed_at(&old);
            if transfer.distrusts(changed_at) {
                outcome.stopped.extend(
                    stops_recent
                        .then(|| super::stop(txn, kind, &id, &reason))
                        .flatten(),
                );
            } else if kind.continues().is_some() {
                // The record goes on with the rights of its own owner.
                release_own(txn, kind, &id);
            } else {
                let origin = Origin {
                    continued_at: changed_at,
                    ..old
                };
                hand_over(txn, (kind, &id), origin, &recipient)?;
                outcome.transferred.push(StoppedRecord {
                    kind: kind.into(),
                    id,
                    detail: found.detail,
                    changed_at,
                });
            }
        }
    }
    if stops_recent {
        outcome.stopped.extend(stop_handed_over(txn, from, transfer));
    }
    bundles::hand_over(txn, from, &transfer.to, &|r, name| {
        recipient.may(r, PUSH.on(name))
    });
    Ok(outcome)
}

/// The names of the automation that would stop with an operator, such as `schedule nightly`.
#[must_use]
pub fn automation_of(r: &dyn Read, operator: &str) -> Vec<String> {
    let mut names = Vec::new();
    for kind in AUTOMATION {
        let ids = owned_by(r, operator, kind).into_iter();
        names.extend(
            ids.filter(|id| candidate(r, kind, id).is_some())
                .map(|id| display_name(r, kind, &id)),
        );
    }
    names
}

fn owned_by(r: &dyn Read, operator: &str, kind: Kind) -> Vec<String> {
    let ids = ORIGINS_OF.suffixes(r, (Text(operator), kind as u32), usize::MAX);
    ids.iter()
        .map(|id| String::from_utf8_lossy(id).into_owned())
        .collect()
}

/// Describes an open record, if it is automation or supports some.
fn candidate(r: &dyn Read, kind: Kind, name: &str) -> Option<Candidate> {
    match kind {
        Kind::Rollout => {
            let rollout = rollouts::rollout(r, Id::parse(name)?)?;
            // An approver sees the owner, so a revision that still needs an approval keeps its author.
            let awaits_approval = !rollout.has_begun && approvals::rollout_needs_approval(r, 0, true);
            if rollout.state() >= State::Stopping || awaits_approval {
                return None;
            }
            Some(Candidate {
                set_at: deployments::revision_of(r, &rollout)?.created_at,
                detail: rollout.name,
            })
        }
        Kind::EnrolmentKey => pairing::key(r, Id::parse(name)?).map(|key| Candidate {
            detail: key.name,
            set_at: key.created_at,
        }),
        Kind::Decision => {
            let approval = approvals::approval(r, Id::parse(name)?)?;
            let detail = match approval.subject() {
                Subject::Schedule => approval.tool,
                Subject::Rollout => candidate(r, Kind::Rollout, &approval.subject_id.to_string())?.detail,
                _ => return None,
            };
            Some(Candidate {
                detail,
                set_at: approval.decided_at,
            })
        }
        Kind::Schedule | Kind::Receiver => extras::transfer_candidate(r, kind, name),
        _ => {
            let continued = name.split(super::BY).next()?;
            let found = candidate(r, kind.continues()?, continued)?;
            Some(Candidate { set_at: 0, ..found })
        }
    }
}

/// When a record of automation was last changed or continued by its owner; 0 for any other record.
pub(super) fn last_change(r: &dyn Read, kind: Kind, id: &str) -> u64 {
    match candidate(r, kind, id).zip(origin(r, kind, id)) {
        Some((found, origin)) => found.changed_at(&origin),
        None => 0,
    }
}

fn hand_over(
    txn: &mut Txn<'_>,
    (kind, id): (Kind, &str),
    old: Origin,
    recipient: &Rights,
) -> Result<(), Reject> {
    let owner = Principal {
        operator: recipient.operator().name.clone(),
        token: String::new(),
        role: recipient.role().into(),
    };
    let caller = Rights::of_actor(txn, txn.actor);
    let mut new = Origin {
        operator: owner.operator.clone(),
        credentials: Vec::new(),
        role: old.role().min(recipient.role()).into(),
        handed_by: caller
            .as_ref()
            .map(|rights| rights.operator().name.clone())
            .unwrap_or_default(),
        handed_at: txn.now,
        ..old.clone()
    };
    if !new.former_owners.contains(&old.operator) && new.former_owners.len() < limits::FORMER_OWNERS {
        new.former_owners.push(old.operator.clone());
    }
    let name = display_name(txn, kind, id);
    if kind != Kind::Decision {
        for rights in caller.iter().chain([recipient]) {
            let refusal =
                |cause: String| Reject::new(Code::TransferRefused, [&name, &owner.operator, &cause]);
            objects::check_record(txn, rights, kind, id).map_err(|reject| refusal(reject.message()))?;
        }
        if super::is_outside_teams(txn, kind, id, &new) {
            let cause = "it is outside their teams";
            return Err(Reject::new(
                Code::TransferRefused,
                [&name, &owner.operator, &cause],
            ));
        }
    }
    release_own(txn, kind, id);
    store(txn, kind, id, &new);
    let detail = [("from", old.operator), ("to", new.operator)];
    txn.emit("access.transferred", name, detail);
    let record_id = Id::parse(id).unwrap_or_default();
    match kind {
        Kind::Rollout => deployments::hand_over(txn, record_id, owner),
        Kind::EnrolmentKey => pairing::hand_over_key(txn, record_id, &owner.operator),
        Kind::Decision => approvals::uphold(txn, record_id, &owner.operator),
        _ => return extras::hand_over(txn, kind, id, &owner.operator),
    }
    Ok(())
}

/// A record as messages name it, such as `schedule nightly`.
fn display_name(r: &dyn Read, kind: Kind, id: &str) -> String {
    let noun = kind.as_str().replace('_', " ");
    match kind {
        Kind::Rollout | Kind::EnrolmentKey => {
            let name = candidate(r, kind, id).map_or(id.to_owned(), |found| found.detail);
            format!("{noun} {name}")
        }
        _ => format!("{noun} {id}"),
    }
}

/// Stops what the operator has recently handed to others, or has changed recently and no longer owns. A thief could
/// otherwise keep a receiver alive that way.
fn stop_handed_over(txn: &mut Txn<'_>, operator: &str, transfer: &Transfer) -> Vec<StoppedRecord> {
    let mut stopped = Vec::new();
    if transfer.changed_since == 0 {
        return stopped;
    }
    let reason = format!("operator {operator} was removed, and had transferred it too recently");
    for kind in AUTOMATION.into_iter().chain([Kind::Decision]) {
        for record in open(txn, kind, txn.now) {
            let is_recent = |origin: Origin| {
                let has_owned = origin.former_owners.iter().any(|owner| owner == operator);
                (origin.handed_by == operator && transfer.distrusts(origin.handed_at))
                    || (has_owned && transfer.distrusts(origin.continued_at))
            };
            // An operator who removes themselves has handed over records in this entry.
            let is_of_this_entry =
                origin(txn.before(), kind, &record.id).is_some_and(|old| old.operator == operator);
            if !is_of_this_entry && origin(txn, kind, &record.id).is_some_and(is_recent) {
                stopped.extend(super::stop(txn, kind, &record.id, &reason));
            }
        }
    }
    stopped
}

/// The time from which the present owner of a record that was made at `made_at` has owned it.
pub(crate) fn owned_since(r: &dyn Read, kind: Kind, id: Id, made_at: u64) -> u64 {
    origin(r, kind, &id.to_string()).map_or(made_at, |origin| origin.handed_at.max(made_at))
}

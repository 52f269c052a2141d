//! The kinds of record that outlive their request ([`Kind`]): the role each needs, how to list it and how to stop it.
//!
//! Every `match` here is exhaustive. `tests/rights.txt` explains why the other tables and commands need no `Kind`.

use super::APPROVED_RUN;
use crate::access::Role;
use crate::approvals::{self, ApprovalState, GrantState, RevokeGrant, Subject};
use crate::ids::{Fingerprint, Id};
use crate::pairing::{self, CodeStatus, RevokeCode};
use crate::policy::{self, Principal};
use crate::read::Read;
use crate::runs::{self, RunState};
use crate::txn::Txn;
use crate::{Command, cluster, dispatch, ports, saved_data, schedules, tables, tasks};

/// A kind of record that can act after the request that created it has returned.
///
/// Records are stopped in the order of this enum. Jobs, runs and grants come before the records that would close them
/// indirectly, so that they are listed in the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    /// A join token.
    JoinToken = 0,
    /// An open pairing code.
    PairingCode = 1,
    /// A pairing request that waits for approval. Its origin is the operator who created the pairing code.
    PairingRequest = 2,
    /// A schedule, with the approval that it asked for.
    Schedule = 3,
    /// An unused grant, with its pending approval.
    Grant = 4,
    /// An open job. If a schedule or task started it, it inherits that origin.
    Job = 5,
    /// An open run. If a schedule or task started it, it inherits that origin.
    Run = 6,
    /// An extra run of a schedule, requested with `schedule run` or `backfill`. Its id is `SCHEDULE@TIME`.
    Occurrence = 7,
    /// An open task.
    Task = 8,
    /// An approval that was allowed and can still start a run, or whose run is open. Its origin is the approver.
    #[strum(serialize = "approval")]
    Decision = 9,
    /// An open rollout, with its jobs.
    Rollout = 10,
    /// An enrolment key that is not revoked. Even an expired key can be extended.
    EnrolmentKey = 11,
    /// A receiver of notifications, or an audit export.
    Receiver = 12,
    /// An open rollout that a credential other than its origin has resumed or retried.
    #[strum(serialize = "resumed_rollout")]
    Resumption = 13,
    /// An enrolment key that a credential other than its origin has extended.
    #[strum(serialize = "extended_key")]
    Extension = 14,
    /// A schedule that a credential other than its origin has resumed.
    ResumedSchedule = 15,
    /// A silence of a health check.
    Silence = 16,
    /// An open connection to a port of a node or of a run.
    Connection = 17,
    /// An approval of connections that is pending or in effect. Its origin is the requester.
    PortAccess = 18,
    /// An open restore of saved data that an admin has asked for. Its id is `DEVICE/BUNDLE`.
    DataRestore = 19,
}

named!(Kind);

impl Kind {
    fn facts(self) -> (&'static str, Role) {
        match self {
            Kind::JoinToken => ("revoked", Role::Admin),
            Kind::PairingCode => ("revoked", Role::Operator),
            Kind::EnrolmentKey => ("revoked", Role::Operator),
            Kind::PairingRequest => ("rejected", Role::Operator),
            Kind::Schedule => ("paused", Role::Operator),
            Kind::Grant => ("revoked", Role::Operator),
            Kind::Job => ("cancelled", Role::Operator),
            Kind::Run => ("cancelled", Role::Operator),
            Kind::Occurrence => ("cancelled", Role::Operator),
            Kind::Task => ("failed", Role::Operator),
            Kind::Decision => ("withdrawn", Role::Operator),
            Kind::Rollout => ("cancelled", Role::Operator),
            Kind::Silence => ("ended", Role::Operator),
            Kind::Connection => ("closed", Role::Operator),
            Kind::PortAccess => ("withdrawn", Role::Operator),
            Kind::Receiver => ("paused", Role::Admin),
            Kind::DataRestore => ("suspended", Role::Admin),
            Kind::Resumption | Kind::ResumedSchedule => ("paused", Role::Operator),
            Kind::Extension => ("suspended", Role::Operator),
        }
    }

    /// The kind that records who last continued a record of this kind, under the same id.
    pub(super) fn continuation(self) -> Option<Kind> {
        match self {
            Kind::Rollout => Some(Kind::Resumption),
            Kind::Schedule => Some(Kind::ResumedSchedule),
            Kind::EnrolmentKey => Some(Kind::Extension),
            _ => None,
        }
    }

    /// The kind of record whose continuation this kind records.
    pub(super) fn continues(self) -> Option<Kind> {
        Kind::ALL
            .into_iter()
            .find(|kind| kind.continuation() == Some(self))
    }

    /// The stable word, such as `revoked`, for what happens to this kind of record when its operator loses the right.
    #[must_use]
    pub fn outcome(self) -> &'static str {
        self.facts().0
    }

    /// The lowest role that can make such a record.
    #[must_use]
    pub fn role(self) -> Role {
        self.facts().1
    }
}

/// The role that a new record's operator must keep for the record to continue.
pub(super) fn role_needed(txn: &Txn<'_>, kind: Kind, id: &str, operator: &str) -> Role {
    let is_foreign = |(name, _)| schedules::schedule(txn, name).is_some_and(|it| it.owner != operator);
    if kind == Kind::Occurrence && id.split_once('@').is_some_and(is_foreign) {
        return Role::Admin;
    }
    let has_labels = |id| pairing::key(txn, id).is_some_and(|key| !key.labels.is_empty());
    if kind == Kind::EnrolmentKey && policy::head(txn).in_force && Id::parse(id).is_some_and(has_labels) {
        return Role::Admin;
    }
    // The access policy may have allowed the work only because of the caller's role.
    let is_judged = matches!(kind, Kind::Job | Kind::Run | Kind::Rollout) && policy::head(txn).in_force;
    // Only an admin continues another's record.
    let is_judged = is_judged || matches!(kind, Kind::Resumption | Kind::Extension | Kind::ResumedSchedule);
    // Without an access policy, only an admin connects to a node.
    let is_to_node = |id| ports::connection(txn, id).is_some_and(|it| !it.opened.stream.port.is_empty());
    let is_judged = is_judged || kind == Kind::Connection && Id::parse(id).is_some_and(is_to_node);
    let caller = is_judged.then(|| Principal::of(txn, txn.actor)).flatten();
    caller.map_or(kind.role(), |caller| caller.role())
}

/// The creator and status of an open record, read from the record's own table.
#[derive(Clone)]
pub(crate) struct Open {
    pub(crate) id: String,
    pub(crate) operator: String,
    pub(crate) made_at: u64,
    pub(crate) token: Option<Fingerprint>,
    /// Whether the record can still start work.
    pub(crate) is_active: bool,
}

impl Open {
    fn new(id: impl ToString, actor: &str, made_at: u64, is_active: bool) -> Open {
        Open {
            id: id.to_string(),
            operator: actor.strip_prefix("operator/").unwrap_or(actor).to_owned(),
            made_at,
            token: None,
            is_active,
        }
    }

    fn with(self, token: Option<Fingerprint>) -> Open {
        Open { token, ..self }
    }
}

/// All records of a kind that may have an origin.
pub(crate) fn open(r: &dyn Read, kind: Kind, now: u64) -> Vec<Open> {
    const ALL: usize = usize::MAX;
    let token_of = |name: &str| schedules::schedule(r, name)?.token;
    match kind {
        Kind::JoinToken => open_join_tokens(r),
        Kind::PairingCode => open_codes(r, now),
        Kind::EnrolmentKey => open_keys(r),
        Kind::Silence => open_silences(r, now),
        Kind::Connection => open_connections(r),
        Kind::PortAccess => open_access(r),
        Kind::DataRestore => open_restores(r),
        Kind::Receiver => open_receivers(r),
        Kind::ResumedSchedule => continued(r, Kind::Schedule, now),
        Kind::Resumption => continued(r, Kind::Rollout, now),
        Kind::Extension => continued(r, Kind::EnrolmentKey, now),
        Kind::PairingRequest => (tables::PAIRINGS_PENDING.list(r, (), ALL).iter())
            .filter_map(|it| approvals::approval(r, it.pairing_id))
            .map(|it| Open::new(it.id, &it.requested_by, it.requested_at, true))
            .collect(),
        Kind::Schedule => (schedules::schedules(r, "", ALL).iter())
            .map(|it| Open::new(&it.name, &it.owner, it.set_at, it.paused.is_empty()).with(it.token))
            .collect(),
        Kind::Grant => ([GrantState::Pending, GrantState::Active].into_iter())
            .flat_map(|state| approvals::grants_by_state(r, state, None, ALL))
            .map(|it| Open::new(it.id, &it.requested_by, it.created_at, true))
            .collect(),
        Kind::Job => (tables::DEADLINES.due(r, u64::MAX, ALL).into_iter())
            .filter_map(|id| dispatch::dispatch(r, id).filter(|it| it.rollout.is_none()))
            .map(|it| {
                let is_active = it.state() != dispatch::State::Cancelling;
                Open::new(it.id, &it.submitted_by, it.submitted_at, is_active).with(token_of(&it.schedule))
            })
            .collect(),
        Kind::Run => (tables::RUNS_DUE.due(r, u64::MAX, ALL).into_iter())
            .filter_map(|id| runs::run(r, id))
            .map(|it| {
                let is_active = it.state() != RunState::Cancelling;
                Open::new(it.id, &it.requested_by, it.submitted_at, is_active).with(token_of(&it.schedule))
            })
            .collect(),
        Kind::Occurrence => (schedules::schedules(r, "", ALL).iter())
            .flat_map(|it| {
                schedules::requested(it).map(move |at| {
                    let waits = it
                        .waiting
                        .iter()
                        .any(|waiting| waiting.by_hand && waiting.at == at);
                    Open::new(schedules::occurrence_id(it, at), &it.owner, it.set_at, waits)
                })
            })
            .collect(),
        Kind::Rollout => (crate::rollouts::open(r).iter())
            .map(|it| Open::new(it.id, &it.owner.operator, it.created_at, !it.is_cancelled))
            .collect(),
        Kind::Task => (tasks::open_tasks(r).iter())
            .map(|it| Open::new(it.id, &it.owner, it.created_at, true).with(it.token))
            .collect(),
        Kind::Decision => (approvals::approvals_by_state(r, ApprovalState::Allowed, None, ALL).iter())
            .filter(|it| it.subject() != Subject::Pairing)
            .map(|it| Open::new(it.id, &it.decided_by, it.decided_at, now < it.over_at))
            .chain(
                tables::RUNS_DUE
                    .due(r, u64::MAX, ALL)
                    .into_iter()
                    .filter_map(|id| approved_run(r, id)),
            )
            .collect(),
    }
}

fn continued(r: &dyn Read, kind: Kind, now: u64) -> Vec<Open> {
    let of_record = |it: Open| {
        let all = super::continuations(r, kind, &it.id).into_iter();
        all.map(move |(_, id)| Open { id, ..it.clone() })
    };
    open(r, kind, now).into_iter().flat_map(of_record).collect()
}

fn open_join_tokens(r: &dyn Read) -> Vec<Open> {
    let tokens = cluster::join_tokens(r)
        .into_iter()
        .filter(|it| it.revoked_at == 0);
    tokens
        .map(|it| Open::new(it.id, &it.issued_by, it.created_at, true))
        .collect()
}

fn open_codes(r: &dyn Read, now: u64) -> Vec<Open> {
    let codes = pairing::codes(r)
        .into_iter()
        .filter(|it| it.status() == CodeStatus::Open);
    let is_active = |it: &pairing::Code| pairing::code_status(it, now) == CodeStatus::Open;
    codes
        .map(|it| Open::new(it.id, &it.issued_by, it.created_at, is_active(&it)))
        .collect()
}

fn open_keys(r: &dyn Read) -> Vec<Open> {
    let keys = pairing::keys(r).into_iter().filter(|it| it.revoked_at == 0);
    keys.map(|it| Open::new(it.id, &it.owner, it.created_at, true))
        .collect()
}

fn open_silences(r: &dyn Read, now: u64) -> Vec<Open> {
    let all = crate::health::silences(r, 0).into_iter();
    all.map(|it| Open::new(it.id, &it.by, it.at, it.until > now))
        .collect()
}

fn open_connections(r: &dyn Read) -> Vec<Open> {
    let all = ports::connections(r, None, usize::MAX).into_iter();
    all.map(|it| Open::new(it.opened.stream.id, &it.owner.operator, it.at, !it.is_revoked))
        .collect()
}

fn open_access(r: &dyn Read) -> Vec<Open> {
    let all = approvals::open_access(r).into_iter();
    all.map(|it| Open::new(it.id, &it.requested_by, it.requested_at, true))
        .collect()
}

/// The restore of a replacement has no origin, because it only gives the new machine the data of the old one.
fn open_restores(r: &dyn Read) -> Vec<Open> {
    let mut all = Vec::new();
    for record in saved_data::all(r) {
        let id = record.origin_id();
        if let Some(restore) = record.restore
            && let Some(origin) = super::origin(r, Kind::DataRestore, &id)
        {
            all.push(Open::new(id, &origin.operator, 0, !restore.is_suspended));
        }
    }
    all
}

fn open_receivers(r: &dyn Read) -> Vec<Open> {
    let all = tables::RECEIVERS.list(r, (), usize::MAX).into_iter();
    all.map(|it| Open::new(&it.name, &it.owner, it.set_at, it.is_active()))
        .collect()
}

/// The approver of an open run, as an [`Open`] record. It is not stored for runs started below feature level 5.
fn approved_run(r: &dyn Read, run_id: Id) -> Option<Open> {
    let id = format!("{APPROVED_RUN}{run_id}");
    let approver = super::origin(r, Kind::Decision, &id)?.operator;
    Some(Open::new(id, &approver, runs::run(r, run_id)?.submitted_at, true))
}

/// Stops one record and returns a short description of it; `None` if it could not have started any work.
pub(super) fn stop(txn: &mut Txn<'_>, kind: Kind, name: &str, reason: &str) -> Option<String> {
    let (id, why) = (Id::parse(name), reason.to_owned());
    match kind {
        Kind::JoinToken => {
            let token = cluster::join_token(txn, id?)?;
            let detail = token.can_admit(txn, txn.now).then(|| token.name.clone());
            cluster::revoke_token(txn, token, reason);
            detail
        }
        Kind::PairingCode => {
            let code = pairing::code(txn, id?)?;
            let revoke = RevokeCode {
                code_id: code.id,
                reason: why,
            };
            Command::from(revoke).apply(txn).ok()?;
            Some(format!("C{}", code.number))
        }
        Kind::EnrolmentKey => revoke_key(txn, id?, why),
        Kind::PairingRequest => {
            let request = pairing::request(txn, id?)?;
            pairing::end_pending(txn, request.device_id, reason);
            Some(request.device_name)
        }
        Kind::Schedule => schedules::suspend(txn, name, reason).then(String::new),
        Kind::Grant => {
            let grant = approvals::grant(txn, id?)?;
            let revoke = RevokeGrant {
                grant_id: grant.id,
                reason: why,
                cancel_run: false,
            };
            approvals::revoke_grant(txn, &revoke).ok()?;
            Some(grant.tool)
        }
        Kind::Job => cancel_job(txn, id?, reason),
        Kind::Run => cancel_run(txn, id?, reason),
        Kind::Occurrence => {
            let (was_waiting, work) = schedules::drop_occurrence(txn, name, reason)?;
            let cancelled = work.filter(|id| {
                let job = cancel_job(txn, *id, reason);
                let work = job.or_else(|| cancel_run(txn, *id, reason));
                work.or_else(|| crate::rollouts::stop_for(txn, *id, reason))
                    .or_else(|| tasks::stop_for(txn, *id, reason))
                    .is_some()
            });
            cancelled
                .map(|id| id.to_string())
                .or(was_waiting.then(String::new))
        }
        Kind::Rollout => crate::rollouts::stop_for(txn, id?, reason),
        Kind::ResumedSchedule => schedules::pause_for(txn, name, reason).map(|()| String::new()),
        Kind::Resumption => crate::rollouts::pause_for(txn, id?, reason),
        Kind::Extension => pairing::suspend_key(txn, pairing::key(txn, id?)?),
        Kind::Silence => crate::health::end(txn, id?, reason),
        Kind::Connection => ports::revoke(txn, id?),
        Kind::PortAccess => approvals::withdraw_access(txn, id?, reason),
        Kind::DataRestore => saved_data::suspend_restore(txn, name, reason),
        Kind::Receiver => crate::extras::stop(txn, kind, name, reason),
        Kind::Task => tasks::fail(txn, id?, reason),
        Kind::Decision => match name.strip_prefix(APPROVED_RUN) {
            None => approvals::void(txn, id?, reason),
            Some(run) => {
                let waits =
                    |run: &runs::Run| matches!(run.state(), RunState::AwaitingInput | RunState::Queued);
                let run = runs::run(txn, Id::parse(run)?).filter(waits)?;
                cancel_run(txn, run.id, reason)
            }
        },
    }
}

fn revoke_key(txn: &mut Txn<'_>, key_id: Id, reason: String) -> Option<String> {
    let revoke = pairing::RevokeKey {
        key_id,
        devices: false,
        reason,
    };
    Command::from(revoke).apply(txn).ok()?;
    Some(pairing::key(txn, key_id)?.name)
}

/// Cancels a job even if it has started, since a retry or a local confirmation could otherwise start it again.
fn cancel_job(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let job = dispatch::dispatch(txn, id).filter(|job| job.state() != dispatch::State::Cancelling)?;
    let cancel = dispatch::Cancel {
        dispatch_id: id,
        reason: reason.to_owned(),
    };
    Command::from(cancel).apply(txn).ok()?;
    Some(job.capability)
}

fn cancel_run(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let run = runs::run(txn, id).filter(|run| run.state() != RunState::Cancelling)?;
    runs::cancel_by_grant(txn, id, reason);
    Some(run.tool)
}

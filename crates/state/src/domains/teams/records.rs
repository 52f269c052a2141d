//! The teams of each kind of record, and of journal rows. Each function returns `None` for a record of the whole
//! cluster, and for one that does not exist.

use std::collections::BTreeMap;

use super::{Teams, of_device};
use crate::dispatch::Dispatch;
use crate::ids::Id;
use crate::journal::Row;
use crate::pairing::{self, Request};
use crate::read::Read;
use crate::rights::Kind;
use crate::tables::{APPROVALS, BUNDLE_TEAMS, DEPLOYMENTS, ROLLOUTS, SILENCES, Table};
use crate::{approvals, dispatch, extras, ports};

/// The detail of a journal row that lists the teams of its subject.
pub(crate) const DETAIL: &str = "teams";

/// The one field that holds the teams of a rollout, deployment, schedule, silence or approval.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Stamped {
    #[prost(message, optional, tag = "70")]
    pub(crate) teams: Option<Teams>,
}

pub(crate) fn stamp<V: prost::Message + Default>(
    r: &dyn Read,
    table: &Table<V>,
    key: impl crate::tables::Key,
) -> Option<Teams> {
    table.part::<Stamped>(r, key)?.teams
}

pub(crate) fn device(r: &dyn Read, id: Id) -> Option<Teams> {
    Teams::of([of_device(r, id)])
}

/// The teams of these devices, if each has one.
pub(crate) fn devices(r: &dyn Read, ids: &[Id]) -> Option<Teams> {
    let names = Vec::from_iter(ids.iter().map(|id| of_device(r, *id)));
    let is_complete = names.iter().all(|name| !name.is_empty());
    Teams::of(names).filter(|teams| is_complete && teams.check().is_ok())
}

/// A single job stays with the team that its device had, so that a later team does not read it.
pub(super) fn of_job(r: &dyn Read, job: &Dispatch) -> Option<Teams> {
    match job.rollout {
        Some(of) => stamp(r, &ROLLOUTS, of.rollout_id),
        None => Teams::of([job.team.as_str()]),
    }
}

pub(super) fn job(r: &dyn Read, id: Id) -> Option<Teams> {
    of_job(r, &dispatch::dispatch(r, id)?)
}

pub(super) fn key(r: &dyn Read, id: Id) -> Option<Teams> {
    Teams::of([pairing::key(r, id)?.team])
}

pub(crate) fn of_request(r: &dyn Read, request: &Request) -> Option<Teams> {
    key(r, request.key_id()?)
}

pub(super) fn request(r: &dyn Read, id: Id) -> Option<Teams> {
    of_request(r, &pairing::request(r, id)?)
}

pub(super) fn connection(r: &dyn Read, id: Id) -> Option<Teams> {
    Teams::of([ports::connection(r, id)?.team])
}

/// The teams that the maker of an open record must have for it to go on. They follow a device that moves.
pub(crate) fn needed_by(r: &dyn Read, kind: Kind, name: &str) -> Option<Teams> {
    let id = || Id::parse(name.split('/').next()?);
    match kind {
        Kind::Job => device(r, dispatch::dispatch(r, id()?)?.device_id),
        Kind::Connection => {
            let stream = ports::connection(r, id()?)?.opened.stream;
            device(r, stream.device_id).filter(|_| stream.run_id.is_none())
        }
        Kind::Rollout | Kind::Resumption => stamp(r, &ROLLOUTS, id()?),
        Kind::Schedule | Kind::ResumedSchedule | Kind::Occurrence => {
            extras::teams_for_schedule(r, name.split('@').next()?)
        }
        Kind::Silence => stamp(r, &SILENCES, id()?),
        Kind::EnrolmentKey | Kind::Extension => key(r, id()?),
        Kind::PairingRequest => request(r, id()?),
        Kind::PortAccess | Kind::Decision => approvals::approval(r, id()?)?.teams,
        Kind::JoinToken
        | Kind::PairingCode
        | Kind::Grant
        | Kind::Run
        | Kind::Task
        | Kind::Receiver
        | Kind::DataRestore => None,
    }
}

/// The teams of a journal row's subject. They are stored in the row, because names are reused and devices move.
pub(crate) fn of_row(
    r: &dyn Read,
    action: &str,
    subject: &str,
    detail: &BTreeMap<String, String>,
) -> Option<Teams> {
    let id = || Id::parse(subject);
    match action.split_once('.')? {
        ("node", "left_team" | "joined_team") => None,
        ("node" | "identity", _) | ("pairing", "enrolled") => device(r, id()?),
        ("dispatch", _) => job(r, id()?),
        ("rollout", _) => stamp(r, &ROLLOUTS, id()?),
        ("deployment", _) => stamp(r, &DEPLOYMENTS, subject),
        // The row names the deployment, and a deployment of teams delivers only the secrets of those teams.
        ("secret", "delivered") => stamp(r, &DEPLOYMENTS, detail.get("deployment")?.as_str()),
        ("schedule", _) => stamp(r, &crate::tables::SCHEDULES, subject),
        ("bundle", _) => BUNDLE_TEAMS.get(r, subject.split('@').next()?),
        ("approval", _) | ("stream", "requested") => stamp(r, &APPROVALS, id()?),
        ("stream", _) => connection(r, id()?),
        ("pairing", verb) if verb.starts_with("key_") => Teams::of([pairing::key_by_name(r, subject)?.team]),
        ("pairing", _) if detail.contains_key("device") => request(r, id()?),
        _ => None,
    }
}

/// Whether the subject of a row with this action may be gone at the end of its entry.
pub(crate) fn is_removal(action: &str) -> bool {
    let ends = [
        ".removed",
        ".pruned",
        "_purged",
        "stream.closed",
        "dispatch.finished",
    ];
    ends.iter().any(|end| action.ends_with(end))
}

/// Whether a reader with this limit may see a journal row.
#[must_use]
pub fn may_see_row(limit: Option<&Teams>, row: &Row) -> bool {
    limit.is_none_or(|limit| row.detail(DETAIL).split(',').all(|team| limit.has(team)))
}

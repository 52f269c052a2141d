//! Handlers of declarative configuration. `plan` turns objects into the steps of one log entry, with the commands that
//! `prepare` builds from the handlers of each kind. `export` turns the state back into objects.
//!
//! Invariants: a request with a problem, or without a change, proposes nothing; a plan that removes an object is
//! applied only with its digest; no response holds a secret, except one that the same request generated.

mod export;
mod plan;
mod prepare;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use export::export_config;
use futures::future::join_all;
use palyra_platform as platform;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::config::v1 as wire;
use palyra_proto::config::v1::object::Spec;
use palyra_state::config::{self, Apply};
use palyra_state::ownership::{self, Owned};
use palyra_state::{Code, Read, Reject, limits};
use prost::Message as _;
use tokio::sync::Semaphore;

use self::plan::Plan;
use self::prepare::FollowUp;
use super::notify;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector;
use crate::base::selector::name_of;
use crate::control::handle::Handle;

/// The set of a request that names none.
const DEFAULT_SET: &str = "default";
/// The maximum number of objects in one request: the labels of 10,000 nodes, and 10,000 schedules.
const OBJECTS: usize = 20_000;
/// The maximum size of a plan's command, which leaves room for its actor and request id in a log entry.
const PLAN_BYTES: usize = limits::ENVELOPE_MAX - 4 * 1024;
/// The number of objects that the list of all sets shows of each.
const LISTED: usize = 100;
/// The number of sets that an error names.
const SETS_NAMED: usize = 8;

/// Limits how many requests read a whole configuration at once, so that they cannot take all blocking threads.
struct Turns(Arc<Semaphore>);

impl Default for Turns {
    fn default() -> Turns {
        Turns(Arc::new(Semaphore::new(2)))
    }
}

/// Runs `body` on a blocking thread, once it is this request's turn.
async fn in_turn<T: Send + 'static>(handle: &Handle, body: impl FnOnce() -> T + Send + 'static) -> T {
    let turns = Arc::clone(&handle.local::<Turns>().0);
    let turn = turns.acquire_owned().await;
    platform::blocking(move || {
        let _turn = turn;
        body()
    })
    .await
}

fn check_size(what: &str, size: usize, limit: usize) -> Result<(), Reject> {
    if size <= limit {
        return Ok(());
    }
    Err(Reject::new(Code::PlanTooLarge, [&size, &what, &limit]))
}

pub(crate) async fn apply_config(
    handle: &Handle,
    caller: &Caller,
    mut request: wire::ApplyConfigRequest,
) -> Result<wire::ApplyConfigResponse, Error> {
    request.set = Some(name_of(&request.set))
        .filter(|set| !set.is_empty())
        .unwrap_or_else(|| DEFAULT_SET.to_owned());
    // A prune of the cluster's default set must not remove what teams have applied without naming a set.
    if let Some(team) = handle.view().teams().and_then(|teams| teams.names().first())
        && request.set == DEFAULT_SET
    {
        request.set.clone_from(team);
    }
    config::check_set_name(&request.set)?;
    check_size("objects", request.objects.len(), OBJECTS)?;
    let mut command = Apply {
        set: request.set.clone(),
        steps: Vec::new(),
    };
    handle.require_level(&command.clone().into()).await?;
    let is_schedule = |object: &wire::Object| matches!(object.spec, Some(Spec::Schedule(_)));
    let wall_ms = match request.objects.iter().any(is_schedule) {
        true => handle.measure_wall_time().await?,
        false => 0,
    };
    let (dry_run, expected) = (request.dry_run, name_of(&request.expected_digest));
    let (view, request_id) = (handle.read(None).await?.0, request.request_id.clone());
    // A retry would find its own changes, and so another plan than the one that its digest names.
    if !dry_run
        && let Some(write) = handle.earlier_write(&view, caller, &request_id, command.clone().into())?
    {
        return Ok(repeated(command.set, write));
    }
    let (planner, actor) = (handle.clone(), caller.actor());
    let planned = in_turn(handle, move || {
        plan::make(&planner, &view, &actor, request, wall_ms)
    });
    let Plan {
        mut response,
        steps,
        follow_ups,
    } = planned.await;
    if !response.problems.is_empty() {
        return Ok(response);
    }
    command.steps = steps;
    check_size("changes", command.steps.len(), config::STEPS)?;
    check_size("bytes of changes", command.encoded_len(), PLAN_BYTES)?;
    if !expected.is_empty() && expected != response.digest {
        return Err(Reject::new(Code::PlanOutdated, [&"the cluster or the list of objects"]).into());
    }
    if dry_run || command.steps.is_empty() {
        return Ok(response);
    }
    let removals = command.steps.iter().filter(|step| step.prunes).count();
    if removals > 0 && expected.is_empty() {
        return Err(Reject::new(Code::PruneNotReviewed, [&removals]).into());
    }
    let written = Box::pin(handle.write(caller, &request_id, command)).await?;
    if written.info.duplicate {
        return Ok(repeated(response.set, written.info));
    }
    let changes = response.changes.iter_mut().zip(follow_ups);
    let pending = changes.filter_map(|(change, it)| Some(Box::pin(follow_up(handle, caller, change, it?))));
    join_all(pending).await;
    response.write = Some(written.info);
    Ok(response)
}

/// The response to a retry of a request that took effect.
fn repeated(set: String, write: WriteInfo) -> wire::ApplyConfigResponse {
    let warning = "an earlier attempt of this request made all its changes, and its response was lost. If it created \
                   an enrolment key, revoke that key and apply again. If it generated a receiver's secret, rotate it";
    wire::ApplyConfigResponse {
        set,
        write: Some(write),
        warnings: vec![warning.to_owned()],
        ..wire::ApplyConfigResponse::default()
    }
}

/// Does what the single call does after its write.
async fn follow_up(handle: &Handle, caller: &Caller, change: &mut wire::Change, it: FollowUp) {
    match it {
        FollowUp::ShowKey(key_id, text) => change.created_key = handle.created_key(key_id, &text).await,
        FollowUp::ShowSecret(secret) => secret.as_str().clone_into(&mut change.created_secret),
        FollowUp::AnnounceRemoval(receiver) => {
            let failure = notify::calls::announce_removal(handle, caller, &receiver).await;
            change.warnings.extend(failure);
        }
    }
}

/// An owned object as people name it. A label has its node's name in place of the device id.
fn object_name(view: &dyn Read, owned: &Owned) -> wire::ObjectName {
    let label = |(device_id, label)| format!("{}/{label}", selector::name_or_id(view, device_id));
    wire::ObjectName {
        kind: owned.kind().as_str().to_owned(),
        name: owned.label().map_or_else(|| owned.name.clone(), label),
    }
}

/// The objects of each set, or only those of the set `only`. Fails if that set has none.
fn sets(view: &dyn Read, only: &str) -> Result<BTreeMap<String, Vec<Owned>>, Reject> {
    let mut sets = BTreeMap::<String, Vec<Owned>>::new();
    for owned in ownership::all_owned(view) {
        sets.entry(owned.set.clone()).or_default().push(owned);
    }
    if only.is_empty() {
        return Ok(sets);
    }
    config::check_set_name(only)?;
    if let Some(found) = sets.remove_entry(only) {
        return Ok(BTreeMap::from([found]));
    }
    let names = Vec::from_iter(sets.into_keys().take(SETS_NAMED)).join(", ");
    let names = if names.is_empty() { "none" } else { &names };
    Err(Reject::new(Code::NoSuchSet, [&only, &names]))
}

pub(crate) async fn list_config_sets(
    handle: &Handle,
    _: &Caller,
    request: wire::ListConfigSetsRequest,
) -> Result<wire::ListConfigSetsResponse, Error> {
    let ((view, read), only) = (handle.read(request.read).await?, name_of(&request.set));
    let limit = if only.is_empty() { LISTED } else { usize::MAX };
    let list = move || -> Result<Vec<wire::ConfigSet>, Reject> {
        let info = |(name, all): (String, Vec<Owned>)| wire::ConfigSet {
            name,
            count: all.len() as u32,
            objects: all.iter().take(limit).map(|it| object_name(&view, it)).collect(),
            operators: Vec::from_iter(BTreeSet::from_iter(all.into_iter().map(|it| it.operator))),
        };
        Ok(sets(&view, &only)?.into_iter().map(info).collect())
    };
    Ok(wire::ListConfigSetsResponse {
        sets: in_turn(handle, list).await?,
        read: Some(read),
    })
}

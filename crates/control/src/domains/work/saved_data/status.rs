//! Judges the saved data of each machine, for `palyra data ls` and for the warnings of a deployment.
//!
//! Invariant: a machine is `ok` only if its newest copy is recent, and a replica has just said that it has the bytes.

use std::collections::{BTreeMap, BTreeSet};

use palyra_platform as platform;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::data::v1 as wire;
use palyra_state::deployments::Deployment;
use palyra_state::facts::{CAUSE, SAVED_DATA_CHECK};
use palyra_state::saved_data::{self, Saved, Schedule, limits};
use palyra_state::{Digest, Id, Read, nodes};

use super::bundle_named;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::selector;
use crate::control::Control;
use crate::domains::work::rollouts::selection::{fleet, trusted_name};

/// The state of one machine's copies of one bundle. data.proto describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum State {
    Ok,
    Waiting,
    Missing,
    Old,
    Lost,
    Unknown,
    Restoring,
    Kept,
}

impl State {
    /// Judges the records alone, so it returns neither `Lost` nor `Unknown`.
    fn of(record: &Saved, schedule: Option<&Schedule>, now: u64) -> State {
        let newest = record.copies.first();
        match schedule {
            _ if record.restore.is_some() => State::Restoring,
            None => State::Kept,
            Some(schedule) if is_recent(record, schedule, now) => State::Ok,
            Some(schedule) if now < schedule.since + 2 * limits::ASK_EVERY && newest.is_none() => {
                State::Waiting
            }
            Some(_) if newest.is_none() => State::Missing,
            Some(_) => State::Old,
        }
    }

    fn name(self) -> String {
        <&str>::from(self).to_owned()
    }
}

fn is_recent(record: &Saved, schedule: &Schedule, now: u64) -> bool {
    let newest = record.copies.first();
    newest.is_some_and(|copy| now <= copy.saved_at + 2 * schedule.every_ms)
}

pub(super) fn schedule_info(schedule: &Schedule) -> wire::SaveSchedule {
    wire::SaveSchedule {
        deployment: schedule.deployment.clone(),
        every_ms: schedule.every_ms,
        keep: schedule.keep,
        max_bytes: schedule.max_bytes,
    }
}

/// Like [`schedule_info`], but without the name of a deployment that the caller cannot see.
fn visible_schedule_info(view: &dyn Read, schedule: &Schedule) -> wire::SaveSchedule {
    let mut info = schedule_info(schedule);
    if palyra_state::deployments::deployment(view, &schedule.deployment).is_none() {
        info.deployment.clear();
    }
    info
}

/// The warnings of a deployment about machines whose data would not survive them. `selected` has its machines.
pub(crate) fn warnings(
    view: &dyn Read,
    deployment: &Deployment,
    selected: impl Iterator<Item = Id>,
    now: u64,
) -> Vec<String> {
    let Some(schedule) = saved_data::schedule(view, &deployment.name) else {
        return Vec::new();
    };
    let bundle = &deployment.bundle;
    let at_risk = selected.filter(|id| {
        let record = saved_data::saved(view, *id, bundle).unwrap_or_default();
        match State::of(&record, Some(&schedule), now) {
            // A machine that lacks the bundle has no data yet, and the deployment shows it as behind.
            State::Missing => has_bundle(view, *id, bundle),
            State::Restoring => !failure(view, *id).is_empty() || !is_recent(&record, &schedule, now),
            state => state == State::Old,
        }
    });
    let mut warnings = Vec::new();
    let at_risk = at_risk.count();
    if at_risk > 0 {
        warnings.push(format!(
            "the saved data of {at_risk} of its machines are missing, old or not restored; see \
             `palyra data ls {bundle}`"
        ));
    }
    let unscheduled = count_unscheduled(view, bundle);
    if unscheduled > 0 {
        warnings.push(format!(
            "the data of {unscheduled} of the machines with {bundle} are no longer saved, because no schedule selects \
             them; see `palyra data ls {bundle}`"
        ));
    }
    warnings
}

fn has_bundle(view: &dyn Read, device_id: Id, bundle: &str) -> bool {
    let facts = nodes::reported_facts(view, device_id).values;
    facts.contains_key(&palyra_state::facts::bundle(bundle))
}

/// Counts the machines that have copies and still have the bundle, but have left the selector of its schedules.
fn count_unscheduled(view: &dyn Read, bundle: &str) -> usize {
    let mut schedules = saved_data::schedules(view.whole());
    schedules.retain(|(_, deployment)| deployment.bundle == bundle);
    let is_scheduled = |id: Id| {
        schedules
            .iter()
            .any(|(_, deployment)| nodes::is_selected_by(view, id, deployment))
    };
    saved_data::all(view)
        .into_iter()
        .filter(|record| record.bundle == bundle)
        .map(|record| record.device_id)
        .filter(|id| !is_scheduled(*id) && trusted_name(view, *id).is_some() && has_bundle(view, *id, bundle))
        .count()
}

/// Why the machine's last attempt to save or restore has failed, by its own report.
fn failure(view: &dyn Read, device_id: Id) -> String {
    let mut facts = nodes::reported_facts(view, device_id).values;
    facts
        .remove(&format!("{CAUSE}{SAVED_DATA_CHECK}"))
        .unwrap_or_default()
}

fn cause(view: &dyn Read, record: &Saved, state: State) -> String {
    let id = record.device_id;
    let reported = failure(view, id);
    if trusted_name(view, id).is_none() {
        "the machine is revoked; `palyra node replace OLD NEW` gives its copies to another".to_owned()
    } else if state == State::Kept && has_bundle(view, id, &record.bundle) {
        "the machine still has the bundle, but no schedule selects it".to_owned()
    } else if reported.contains(&format!("{}: ", record.bundle)) {
        reported
    } else if state != State::Ok && nodes::node(view, id).is_none_or(|node| node.session.is_none()) {
        "the machine is offline".to_owned()
    } else {
        String::new()
    }
}

fn describe(view: &dyn Read, record: &Saved, schedule: Option<&Schedule>, now: u64) -> wire::SavedData {
    let state = State::of(record, schedule, now);
    let copies = record.copies.iter().map(|copy| wire::SavedCopy {
        digest: copy.digest.to_string(),
        size: copy.size,
        saved_at_ms: copy.saved_at,
        saved_by: selector::name_or_id(view, copy.saved_by),
        version: copy.version.clone(),
    });
    wire::SavedData {
        bundle: record.bundle.clone(),
        node: selector::name_or_id(view, record.device_id),
        device_id: record.device_id.to_string(),
        state: state.name(),
        cause: cause(view, record, state),
        copies: copies.collect(),
        schedule: schedule.map(|schedule| visible_schedule_info(view, schedule)),
    }
}

/// Describes each bundle of which a machine has copies, or should have some.
fn of_machine(
    view: &dyn Read,
    id: Id,
    schedules: &[(Schedule, Deployment)],
    now: u64,
) -> Vec<wire::SavedData> {
    let mut scheduled = BTreeMap::new();
    for (schedule, deployment) in schedules.iter().filter(|_| trusted_name(view, id).is_some()) {
        if nodes::is_selected_by(view, id, deployment) {
            scheduled.entry(deployment.bundle.clone()).or_insert(schedule);
        }
    }
    let stored = saved_data::of_device(view, id)
        .into_iter()
        .map(|record| record.bundle);
    let bundles: BTreeSet<String> = stored.chain(scheduled.keys().cloned()).collect();
    let of_bundle = |bundle: String| {
        let schedule = scheduled.get(&bundle).copied();
        let record = saved_data::saved(view, id, &bundle).unwrap_or(Saved {
            device_id: id,
            bundle,
            ..Saved::default()
        });
        describe(view, &record, schedule, now)
    };
    bundles.into_iter().map(of_bundle).collect()
}

fn list_page(
    view: &dyn Read,
    request: &wire::ListSavedDataRequest,
    now: u64,
) -> Result<wire::ListSavedDataResponse, Error> {
    let bundle = Some(request.bundle.trim()).filter(|name| !name.is_empty());
    let bundle = bundle.map(bundle_named).transpose()?;
    let after = page_start(request.page.as_ref())?;
    let limit = page_size(request.page.as_ref());
    // A deployment that a team cannot see may save the data of its machines.
    let mut schedules = saved_data::schedules(view.whole());
    schedules.retain(|(_, deployment)| bundle.as_ref().is_none_or(|bundle| deployment.bundle == *bundle));
    let ids: BTreeSet<Id> = match request.node.trim() {
        "" => {
            // A removed machine is no longer in the fleet, but may still have copies.
            let with_copies = saved_data::all(view).into_iter().map(|record| record.device_id);
            let others = (!schedules.is_empty())
                .then(|| fleet(view, after))
                .into_iter()
                .flatten();
            with_copies.chain(others).filter(|id| Some(*id) > after).collect()
        }
        node => [selector::device(view, node)?].into(),
    };
    let machines = ids.into_iter().map(|id| {
        let mut items = of_machine(view, id, &schedules, now);
        items.retain(|item| bundle.as_ref().is_none_or(|bundle| item.bundle == *bundle));
        items
    });
    let mut machines = Vec::from_iter(machines.filter(|items| !items.is_empty()).take(limit + 1));
    let next = next_page(&mut machines, limit, |items| items[0].device_id.clone());
    Ok(wire::ListSavedDataResponse {
        items: machines.into_iter().flatten().collect(),
        page: Some(PageInfo {
            next,
            ..PageInfo::default()
        }),
        read: None,
    })
}

impl Control {
    /// Lists the machines that have copies or should have some, and asks the replicas for the newest copy of each.
    pub async fn list_saved_data(
        &self,
        _: &Caller,
        request: wire::ListSavedDataRequest,
    ) -> Result<wire::ListSavedDataResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let mut response = platform::blocking(move || list_page(&view, &request, now)).await?;
        response.read = Some(read);
        let with_copies = Vec::from_iter(response.items.iter_mut().filter(|item| !item.copies.is_empty()));
        if with_copies.is_empty() {
            return Ok(response);
        }
        let newest = with_copies
            .iter()
            .map(|item| Digest::parse(&item.copies[0].digest).unwrap_or_default());
        let digests = Vec::from_iter(newest.map(|digest| digest.to_bytes()));
        let replicas = self.blob_copies(&digests).await;
        for (at, item) in with_copies.into_iter().enumerate() {
            let answers = Vec::from_iter(
                replicas
                    .iter()
                    .map(|replica| replica.copies.as_ref()?.has.get(at)),
            );
            if !answers.contains(&Some(&true)) {
                let state = if answers.contains(&None) {
                    State::Unknown
                } else {
                    State::Lost
                };
                item.state = state.name();
                "no responding replica has the newest copy; see `palyra blob ls --missing`"
                    .clone_into(&mut item.cause);
            }
        }
        Ok(response)
    }
}

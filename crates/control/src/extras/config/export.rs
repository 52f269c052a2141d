//! Turns the state into objects. A plan compares the same objects, so applying an export changes nothing.
//!
//! An object has names in place of ids, no time, version or counter, and no secret.

use std::collections::{BTreeMap, BTreeSet};

use palyra_proto::config::v1 as wire;
use palyra_proto::config::v1::object::Spec;
use palyra_proto::enrolment::v1::CreateKeyRequest;
use palyra_proto::model::v1::{SetBudgetRequest, SetProjectRequest, SetProviderRequest};
use palyra_proto::transcode;
use palyra_state::config::{live_key, version};
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::ownership::{Kind, Owned, label_name};
use palyra_state::{
    Digest, Id, Read, approvals, deployments, egress, limits, models, nodes, notify, pairing, policy,
    schedules, tables, workers,
};

use super::{in_turn, name_of, sets};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector;
use crate::control::handle::Handle;
use crate::domains::work;
use crate::extras::models::providers;
use crate::extras::notify::settings::to_request;
use crate::extras::schedules::request::request_of;

/// The object as it is in `view`. For labels, `name` is the device id, and the object has only the labels in `only`.
pub(super) fn current(view: &dyn Read, kind: Kind, name: &str, only: &[String]) -> Option<wire::Object> {
    let spec = match kind {
        Kind::AccessPolicy => {
            let head = Some(policy::head(view)).filter(|head| head.in_force)?;
            let text = policy::revision(view, head.version)?.text;
            Spec::AccessPolicy(wire::AccessPolicy { text })
        }
        Kind::WorkerPolicy => {
            let mut it = workers::policy_with_schemas(view)?;
            (it.version, it.set_at, it.set_by) = Default::default();
            Spec::WorkerPolicy(work::workers::policy::policy_info(it))
        }
        Kind::ApprovalPolicy => {
            let mut it = approvals::policy(view);
            (it.set_at, it.set_by) = Default::default();
            Spec::ApprovalPolicy(work::approvals::info::policy_info(it))
        }
        Kind::DevicePolicy => Spec::DevicePolicy(wire::DevicePolicy {
            recovery_ms: identity::policy(view).recovery_ms,
        }),
        Kind::Egress => {
            let it = Some(egress::policy(view)).filter(|it| !it.is_blank())?;
            Spec::Egress(transcode(&it.allowlist))
        }
        Kind::Provider => Spec::Provider(provider(view, tables::PROVIDERS.get(view, name)?)),
        Kind::Project => Spec::Project(SetProjectRequest {
            name: name.to_owned(),
            members: tables::PROJECTS.get(view, name)?.members,
            ..SetProjectRequest::default()
        }),
        Kind::Budget => Spec::Budget(budget(tables::BUDGETS.get(view, name)?)),
        Kind::EnrolmentKey => Spec::EnrolmentKey(key(live_key(view, name)?)),
        Kind::Labels => {
            let device_id = Id::parse(name)?;
            let mut labels = nodes::operator_labels(view, device_id);
            labels.retain(|label, _| only.contains(label));
            let node = (!labels.is_empty()).then(|| selector::name_or_id(view, device_id))?;
            Spec::Labels(wire::NodeLabels { node, labels })
        }
        Kind::Schedule => Spec::Schedule(request_of(view, schedules::schedule(view, name)?)),
        Kind::Deployment => {
            let latest = deployments::revision(view, name, deployments::deployment(view, name)?.latest)?;
            Spec::Deployment(work::deployments::spec::wire_of(view, name, &latest.spec))
        }
        Kind::Receiver => {
            let mut it = to_request(&notify::receiver(view, name)?);
            it.replace = false;
            Spec::Receiver(it)
        }
    };
    Some(wire::Object { spec: Some(spec) })
}

fn provider(view: &dyn Read, it: models::Provider) -> SetProviderRequest {
    let has_settings = it.settings.is_some();
    let it = providers::info_of(view, it);
    SetProviderRequest {
        request_id: String::new(),
        name: it.name,
        url: it.url,
        models: it.models,
        secret: it.secret,
        priority: it.priority,
        loopback: it.loopback,
        timeout_ms: it.timeout_ms,
        step: it.step,
        settings: it.settings.filter(|_| has_settings),
    }
}

fn budget(it: models::Budget) -> SetBudgetRequest {
    SetBudgetRequest {
        per: it.window().as_str().to_owned(),
        name: it.name,
        principal: it.principal,
        project: it.project,
        model: it.model,
        tokens: it.tokens,
        requests: it.requests,
        ..SetBudgetRequest::default()
    }
}

fn key(it: pairing::EnrolmentKey) -> CreateKeyRequest {
    let lifetime = it.expires_at - it.created_at;
    CreateKeyRequest {
        team: it.team,
        request_id: String::new(),
        name: it.name,
        uses: it.uses,
        // Extensions can add up to more than a new key may have.
        ttl_ms: if pairing::KEY_TTL.contains(&lifetime) {
            lifetime
        } else {
            0
        },
        labels: it.labels,
        approve: it.approve,
        ephemeral_ms: it.ephemeral_ms,
    }
}

/// The names of the objects of one kind, other than labels, in order.
fn names(view: &dyn Read, kind: Kind) -> Vec<String> {
    let keys = match kind {
        Kind::Provider => tables::PROVIDERS.suffixes(view, (), usize::MAX),
        Kind::Project => tables::PROJECTS.suffixes(view, (), usize::MAX),
        Kind::Budget => tables::BUDGETS.suffixes(view, (), usize::MAX),
        Kind::Schedule => tables::SCHEDULES.suffixes(view, (), usize::MAX),
        Kind::Receiver => tables::RECEIVERS.suffixes(view, (), usize::MAX),
        Kind::Deployment => tables::DEPLOYMENTS.suffixes(view, (), usize::MAX),
        Kind::EnrolmentKey => pairing::keys(view)
            .into_iter()
            .map(|it| it.name.into_bytes())
            .collect(),
        _ => Vec::from_iter((version(view, kind, "") != Digest::ZERO).then(Vec::new)),
    };
    let sorted = BTreeSet::from_iter(keys).into_iter();
    sorted
        .map(|key| String::from_utf8_lossy(&key).into_owned())
        .collect()
}

/// The wanted operator labels of all trusted devices, by node.
fn all_labels(view: &dyn Read, is_wanted: &dyn Fn(Kind, &str) -> bool) -> Vec<wire::Object> {
    let (mut found, mut after) = (BTreeMap::new(), None);
    loop {
        let page = identity::devices(view, after, limits::PAGE_MAX);
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        for device in page.into_iter().filter(|it| it.status() == DeviceStatus::Trusted) {
            let mut labels = device.labels;
            labels.retain(|label, _| is_wanted(Kind::Labels, &label_name(device.id, label)));
            if !labels.is_empty() {
                found.insert(selector::name_or_id(view, device.id), labels);
            }
        }
    }
    let object = |(node, labels)| wire::Object {
        spec: Some(Spec::Labels(wire::NodeLabels { node, labels })),
    };
    found.into_iter().map(object).collect()
}

/// Says what an object leaves out, or needs from outside the export.
fn note(view: &dyn Read, kind: Kind, name: &str) -> Option<String> {
    let is_paused = match kind {
        Kind::Schedule => !schedules::schedule(view, name)?.paused.is_empty(),
        Kind::Deployment => !deployments::deployment(view, name)?.paused.is_empty(),
        Kind::Receiver => {
            let it = notify::receiver(view, name)?;
            if it.is_active() && it.spec.headers.iter().any(|header| header != "routing_key") {
                return Some(format!("receiver {name} needs its `headers` in another cluster"));
            }
            !it.is_active()
        }
        Kind::Provider => {
            let secrets = Vec::from_iter(tables::PROVIDERS.get(view, name)?.secrets().cloned()).join(", ");
            let note =
                format!("provider {name} needs these secrets in the vault of another cluster: {secrets}");
            return (!secrets.is_empty()).then_some(note);
        }
        _ => false,
    };
    is_paused.then(|| {
        format!(
            "{} {name} is paused, which the export does not show",
            kind.as_str()
        )
    })
}

fn kinds_of(typed: &[String]) -> Result<BTreeSet<Kind>, Error> {
    let parse = |typed: &str| {
        let word = name_of(typed).replace(['-', ' '], "_");
        let is_meant = |kind: &Kind| kind.as_str().trim_end_matches('s') == word.trim_end_matches('s');
        Kind::ALL.into_iter().find(is_meant).ok_or_else(|| {
            let next = format!("use one of {}", Kind::ALL.map(Kind::as_str).join(", "));
            Error::bad_value("kinds", typed, "a kind of object", next)
        })
    };
    if typed.is_empty() {
        return Ok(BTreeSet::from(Kind::ALL));
    }
    typed.iter().flat_map(|list| list.split(',')).map(parse).collect()
}

fn export(
    view: &dyn Read,
    now: u64,
    kinds: BTreeSet<Kind>,
    set: &str,
) -> Result<wire::ExportConfigResponse, Error> {
    let of_set: Vec<Owned> = match set {
        "" => Vec::new(),
        _ => sets(view, set)?.into_values().flatten().collect(),
    };
    let of_set: BTreeSet<_> = of_set.into_iter().map(|it| (it.kind(), it.name)).collect();
    let is_wanted = |kind: Kind, name: &str| set.is_empty() || of_set.contains(&(kind, name.to_owned()));
    let mut response = wire::ExportConfigResponse::default();
    for kind in kinds {
        if kind == Kind::Labels {
            response.objects.extend(all_labels(view, &is_wanted));
            continue;
        }
        for name in names(view, kind).iter().filter(|name| is_wanted(kind, name)) {
            // Another cluster would get a usable key in place of one that has ended.
            if kind == Kind::EnrolmentKey && live_key(view, name).is_some_and(|key| key.expires_at <= now) {
                response
                    .notes
                    .push(format!("enrolment key {name} has expired, and is left out"));
                continue;
            }
            response.objects.extend(current(view, kind, name, &[]));
            response.notes.extend(note(view, kind, name));
        }
    }
    Ok(response)
}

pub(crate) async fn export_config(
    handle: &Handle,
    _: &Caller,
    request: wire::ExportConfigRequest,
) -> Result<wire::ExportConfigResponse, Error> {
    let (kinds, set) = (kinds_of(&request.kinds)?, name_of(&request.set));
    let (view, read) = handle.read(request.read).await?;
    let now = handle.now_ms(&view);
    Ok(wire::ExportConfigResponse {
        read: Some(read),
        ..in_turn(handle, move || export(&view, now, kinds, &set)).await?
    })
}

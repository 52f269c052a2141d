//! Builds the command that sets or prunes one object, with the functions that the single calls use.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use palyra_policy::Policy;
use palyra_proto::config::v1::object::Spec;
use palyra_proto::deployment::v1::DeploymentSpec;
use palyra_proto::enrolment::v1::CreateKeyRequest;
use palyra_proto::notify::v1::CreateReceiverRequest;
use palyra_proto::schedule::v1::CreateScheduleRequest;
use palyra_proto::transcode;
use palyra_state::config::{Change, live_key};
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::names::is_port;
use palyra_state::ownership::Kind;
use palyra_state::pairing::{self, KeyStatus};
use palyra_state::policy::{self, Principal};
use palyra_state::schedules::{self, Target};
use palyra_state::{
    Actor, Code, Id, Read, Reject, approvals, deployments, duration, egress, limits, models, nodes, notify,
    tables, vault, workers,
};
use zeroize::Zeroizing;

use super::name_of;
use crate::base::error::Error;
use crate::base::{labels, selector};
use crate::components::evaluator::Evaluator;
use crate::control::handle::Handle;
use crate::domains::work;
use crate::domains::work::deployments::plan::Plan;
use crate::domains::work::policy::enforce::Governed as _;
use crate::domains::work::rollouts::preview;
use crate::domains::work::rollouts::selection::{fleet, selected};
use crate::extras::models::{budgets, providers};
use crate::extras::notify::{settings, unseal};
use crate::extras::schedules::request::{check_nodes, set_of};
use crate::extras::schedules::rollouts as scheduled;

/// Work that follows a change once it is written.
pub(super) enum FollowUp {
    /// Returns the text of a new enrolment key.
    ShowKey(Id, Zeroizing<String>),
    /// Returns the signing secret that was generated for a new receiver.
    ShowSecret(Zeroizing<String>),
    /// Tells a removed receiver so.
    AnnounceRemoval(Box<notify::Receiver>),
}

/// The command for one object, with what its plan should say.
#[derive(Default)]
pub(super) struct Prepared {
    /// `None` if the object needs no command.
    pub(super) change: Option<Change>,
    pub(super) warnings: Vec<String>,
    pub(super) notes: Vec<String>,
    /// The changes that the object's exported form does not show.
    pub(super) hidden: Vec<String>,
    pub(super) follow_up: Option<FollowUp>,
    /// Why the change cannot be applied, although a dry run can show it.
    pub(super) obstacle: Option<Error>,
}

impl From<Change> for Prepared {
    fn from(change: Change) -> Prepared {
        Prepared {
            change: Some(change),
            ..Prepared::default()
        }
    }
}

/// An object's kind, and its name as it is stored. For labels, that is the node as it was given.
pub(super) fn subject(spec: &Spec) -> (Kind, String) {
    match spec {
        Spec::AccessPolicy(_) => (Kind::AccessPolicy, String::new()),
        Spec::WorkerPolicy(_) => (Kind::WorkerPolicy, String::new()),
        Spec::ApprovalPolicy(_) => (Kind::ApprovalPolicy, String::new()),
        Spec::DevicePolicy(_) => (Kind::DevicePolicy, String::new()),
        Spec::Egress(_) => (Kind::Egress, String::new()),
        Spec::Provider(it) => (Kind::Provider, name_of(&it.name)),
        Spec::Project(it) => (Kind::Project, name_of(&it.name)),
        Spec::Budget(it) => (Kind::Budget, name_of(&it.name)),
        Spec::EnrolmentKey(it) => (Kind::EnrolmentKey, name_of(&it.name)),
        Spec::Labels(it) => (Kind::Labels, it.node.trim().to_owned()),
        Spec::Schedule(it) => (Kind::Schedule, name_of(&it.name)),
        Spec::Receiver(it) => (Kind::Receiver, name_of(&it.name)),
        Spec::Deployment(it) => (Kind::Deployment, name_of(&it.name)),
    }
}

/// Resolves a trusted device's whole name or id. A prefix is refused, because its meaning changes as nodes join.
pub(super) fn node_of(view: &dyn Read, given: &str) -> Result<Id, Error> {
    let given = given.trim();
    if given.is_empty() {
        return Err(Error::invalid("node", "it is missing", "give the name of a node"));
    }
    let is_name = || !identity::devices_by_name(view, given, None, 1).is_empty();
    let id = (Id::parse(given).is_some() || is_name()).then(|| selector::node(view, given));
    let cause = match id.transpose()?.and_then(|id| identity::device(view, id)) {
        Some(device) if device.status() == DeviceStatus::Trusted => return Ok(device.id),
        Some(_) => format!("node {given:?} is revoked"),
        None => format!("the cluster has no node {given:?}"),
    };
    Err(Reject::new(Code::ConfigNodeMissing, [&cause]).into())
}

/// Warns if a file's labels give a node a secret. Refuses that for a name that no admin has given the machine, because
/// an operator, or whoever holds an enrolment key, could enrol their own machine under a name that is free.
fn secret_by_label(
    view: &dyn Read,
    id: Id,
    node: &str,
    labels: &BTreeMap<String, String>,
) -> Result<Option<String>, Error> {
    let (device, mut gained) = (identity::device(view, id).unwrap_or_default(), labels.clone());
    gained.retain(|name, value| device.labels.get(name) != Some(value));
    let Some((label, secret)) = vault::guarded(view, &gained, &palyra_state::teams::of_device(view, id))
    else {
        return Ok(None);
    };
    let effect = format!("{label} gives {} the secret {secret}", device.name);
    if device.is_known_by_name(view) || Id::parse(node.trim()).is_some() {
        return Ok(Some(effect));
    }
    let next = format!(
        "check that machine, and then run `palyra node label {id} {label}` as an admin; that command takes many \
         machines at once"
    );
    let doubt = match device.enrolment_key {
        Some(_) => "no admin has enrolled it by name: whoever holds an enrolment key chooses that",
        None => "no admin has enrolled it",
    };
    Err(Error::invalid("labels", format!("{effect}, but {doubt}"), next))
}

/// Warns of the secrets and deployments that a node loses if it gets the labels `set` and loses those in `remove`.
fn losses(view: &dyn Read, id: Id, set: &BTreeMap<String, String>, remove: &[String]) -> Vec<String> {
    let mut after = vault::Recipient::of(view, id);
    let before = after.labels.clone();
    after.labels.retain(|name, _| !remove.contains(name));
    after.labels.extend(set.clone());
    if after.labels == before {
        return Vec::new();
    }
    work::deployments::preview::losses(view, std::iter::once((id, after)))
}

/// The inputs that all commands of one plan share.
pub(super) struct Context<'a> {
    pub(super) handle: &'a Handle,
    pub(super) actor: &'a Actor,
    /// Whether the actor may change receivers, and so compare their secrets.
    pub(super) may_set_receivers: bool,
    /// The reason that each command gives in the journal.
    pub(super) reason: String,
    /// The log time.
    pub(super) now: u64,
    /// The cluster wall time, if the plan has schedules.
    pub(super) wall_ms: u64,
    /// The access policy that schedules must pass. It may exist only in the plan, so it must not enter the cache.
    pub(super) evaluator: OnceCell<Evaluator>,
}

impl Context<'_> {
    /// Builds the command that makes the object `name` equal to `spec`.
    pub(super) fn set(&self, view: &dyn Read, name: &str, spec: Spec) -> Result<Prepared, Error> {
        let (reason, mut warnings) = (self.reason.clone(), Vec::new());
        let change = match spec {
            Spec::AccessPolicy(it) => {
                let text = work::policy::text_of(&it.text);
                warnings = work::policy::warnings(view, &text, self.now)?;
                Change::SetAccessPolicy(policy::Set {
                    text,
                    expected_version: None,
                    reason,
                })
            }
            Spec::WorkerPolicy(it) => {
                let policy = workers::normal(view, &work::workers::policy::policy_of(it)?)?;
                let unmet = workers::unmet(view, self.now, &policy);
                warnings
                    .extend((unmet > 0).then(|| format!("workers that do not meet this policy: {unmet}")));
                Change::SetWorkerPolicy(workers::SetPolicy {
                    policy,
                    expected_version: workers::policy(view).map_or(0, |it| it.version),
                    reason,
                })
            }
            Spec::ApprovalPolicy(mut it) => {
                // The single call keeps what is left out, but an object is complete. The exception is `connections`,
                // which an older client cannot send and must not switch off.
                it.forbid_unbound = it.forbid_unbound.or(Some(false));
                it.rollouts_above = it.rollouts_above.or(Some(-1));
                if it.timeout_ms == 0 {
                    it.timeout_ms = limits::APPROVAL_TIMEOUT;
                }
                let policy = work::approvals::policy_of(view, &it);
                // A mistyped port would leave the intended one open.
                let lists = |id, port| nodes::reported_facts(view, id).ports().any(|it| it == port);
                let ports = policy.connections.iter().flat_map(|it| it.split(','));
                let unlisted = ports.filter(|it| is_port(it) && !fleet(view, None).any(|id| lists(id, *it)));
                warnings.extend(unlisted.map(|port| format!("no node lists the port {port} now")));
                Change::SetApprovalPolicy(approvals::SetPolicy { policy })
            }
            Spec::DevicePolicy(it) => Change::SetDevicePolicy(identity::SetPolicy {
                recovery_ms: it.recovery_ms,
            }),
            Spec::Egress(it) => Change::SetEgress(egress::SetPolicy {
                allowlist: transcode(&it),
                expected_version: None,
                reason,
            }),
            Spec::Provider(it) => Change::SetProvider(providers::provider_of(view, it)?),
            Spec::Project(it) => Change::SetProject(budgets::project_of(&it)),
            Spec::Budget(it) if it.reset => {
                let next = "leave it out, and reset the usage once: palyra budget set --help";
                return Err(Error::invalid("reset", "each apply would reset the usage", next));
            }
            Spec::Budget(it) => Change::SetBudget(budgets::budget_of(&it)?),
            Spec::EnrolmentKey(it) => return self.key(view, name, it),
            Spec::Labels(it) => {
                let (device_id, set) = (node_of(view, name)?, labels::trimmed("labels", &it.labels)?);
                warnings.extend(secret_by_label(view, device_id, &it.node, &set)?);
                warnings.extend(losses(view, device_id, &set, &[]));
                Change::Label(nodes::Label {
                    device_id,
                    set,
                    remove: Vec::new(),
                    reason,
                })
            }
            Spec::Schedule(it) => return self.schedule(view, it),
            Spec::Receiver(it) => return self.receiver(view, it),
            Spec::Deployment(it) => return self.deployment(view, &it),
        };
        Ok(Prepared {
            warnings,
            ..change.into()
        })
    }

    /// Creates a key, or extends it. Its other settings are fixed, because machines were admitted under them.
    fn key(&self, view: &dyn Read, name: &str, mut asked: CreateKeyRequest) -> Result<Prepared, Error> {
        let Some(key) = live_key(view, name) else {
            name.clone_into(&mut asked.name);
            let (create, text) = self.handle.prepare_key(&asked)?;
            let team = palyra_state::teams::Teams::of([&create.team]);
            let new = palyra_state::teams::unknown(view, team.as_ref()).into_iter();
            let new = new.map(|team| format!("the team {team} is new"));
            let warning = "a key of this name was revoked; this creates another, with a new secret";
            return Ok(Prepared {
                warnings: new
                    .chain(pairing::key_by_name(view, name).map(|_| warning.to_owned()))
                    .collect(),
                follow_up: Some(FollowUp::ShowKey(create.key_id, text)),
                ..Change::CreateKey(create).into()
            });
        };
        let (lifetime, fixed) = (
            key.expires_at - key.created_at,
            "it is fixed when the key is created",
        );
        let shorter = format!(
            "the key has {} from its creation, which cannot be shortened",
            duration(lifetime)
        );
        let expired = "the key would still be expired, because the time counts from its creation";
        let ttl_ms = if asked.ttl_ms == lifetime { 0 } else { asked.ttl_ms };
        let refusals = [
            (
                "labels",
                labels::trimmed("labels", &asked.labels)? != key.labels,
                fixed,
            ),
            ("team", name_of(&asked.team) != key.team, fixed),
            ("approve", asked.approve != key.approve, fixed),
            ("ephemeral_ms", asked.ephemeral_ms != key.ephemeral_ms, fixed),
            ("uses", asked.uses == 0, "a key has at least one use"),
            ("ttl_ms", ttl_ms != 0 && ttl_ms < lifetime, shorter.as_str()),
            (
                "ttl_ms",
                ttl_ms != 0 && key.created_at.saturating_add(ttl_ms) <= self.now,
                expired,
            ),
        ];
        if let Some((field, _, cause)) = refusals.into_iter().find(|(_, applies, _)| *applies) {
            let setting = field.trim_end_matches("_ms");
            return Err(Reject::new(Code::KeyCannotChange, [&name, &setting, &cause]).into());
        }
        let extend = pairing::ExtendKey {
            key_id: key.id,
            uses: asked.uses,
            ttl_ms,
        };
        let changes = ttl_ms != 0 || asked.uses != key.uses;
        let warning = "the key was suspended by a restore, and this change resumes it";
        Ok(Prepared {
            change: changes.then_some(Change::ExtendKey(extend)),
            warnings: Vec::from_iter((changes && key.suspended).then(|| warning.to_owned())),
            ..Prepared::default()
        })
    }

    fn schedule(&self, view: &dyn Read, mut asked: CreateScheduleRequest) -> Result<Prepared, Error> {
        let tools = asked.task.iter_mut().flat_map(|task| &mut task.tools);
        for job in tools.filter_map(|tool| tool.job.as_mut()).chain(&mut asked.job) {
            job.device_id = node_of(view, &job.device_id)?.to_string();
        }
        asked.replace = true;
        let (mut set, mut hidden) = (set_of(view, asked, self.wall_ms)?, Vec::new());
        if let Some(mut stored) = schedules::schedule(view, &set.name) {
            if let (Some(input), Some(old)) = (input_of(&mut set.spec), input_of(&mut stored.spec))
                && is_same_json(input, old)
            {
                *input = old.clone();
            }
            // Setting a schedule makes the caller its owner. That is a change only if it cannot run as its present one.
            if stored.owner_problem(view, self.now).is_some() {
                hidden.push("owner".to_owned());
            } else if stored.spec == set.spec {
                return Ok(Prepared::default());
            }
        }
        if let Some(start) = set.spec.rollout.as_ref().filter(|start| !start.follows)
            && selected(view, &start.selection).next().is_none()
        {
            let cause = match start.selection.selector.as_str() {
                "" => "the cluster has no nodes".to_owned(),
                selector => format!("no node matches {selector:?}"),
            };
            return Err(Reject::new(Code::ConfigNodeMissing, [&cause]).into());
        }
        check_nodes(view, &set.spec)?;
        let head = policy::head(view);
        let mut warnings = scheduled::warnings(view, &set.spec, set.next_at, self.handle.notice_ms());
        if let Some(principal) = Principal::of(view, self.actor).filter(|_| head.in_force) {
            let evaluator = self.evaluator(view);
            let start = set.spec.rollout.as_ref();
            let obstacle =
                start.and_then(|start| preview::obstacle(view, evaluator, start, principal.clone()));
            warnings.extend(obstacle.map(|cause| format!("the schedule will be blocked: {cause}")));
            set.judge(view, evaluator, principal);
        }
        warnings.extend(palyra_calendar::notes(&set.spec.rhythm, &set.spec.zone));
        Ok(Prepared {
            warnings,
            hidden,
            ..Change::SetSchedule(set).into()
        })
    }

    fn evaluator(&self, view: &dyn Read) -> &Evaluator {
        self.evaluator.get_or_init(|| {
            let head = policy::head(view);
            let text = || policy::revision(view, head.version).unwrap_or_default().text;
            Evaluator::new(head.version, head.in_force.then(|| Policy::parse(&text())))
        })
    }

    fn deployment(&self, view: &dyn Read, asked: &DeploymentSpec) -> Result<Prepared, Error> {
        let mut set = work::deployments::spec::set_of(view, asked)?;
        set.reason.clone_from(&self.reason);
        let (name, mut prepared) = (set.name.clone(), Prepared::default());
        let stored = deployments::deployment(view, &name).unwrap_or_default();
        if stored.is_as(view, &set.spec) {
            if let Some(latest) = stored.active(view)
                && let (work::deployments::DeploymentState::Paused, reason) =
                    work::deployments::state_of(&stored, &latest)
            {
                let next = format!("palyra deployment describe {name}");
                prepared
                    .warnings
                    .push(format!("the deployment stays paused ({reason}): {next}"));
            }
            return Ok(prepared);
        }
        if deployments::revision(view, &name, stored.latest).is_some_and(|it| it.spec == set.spec) {
            let cause = if stored.active(view).is_some() {
                "secrets or signatures"
            } else {
                "author"
            };
            prepared.hidden.push(cause.to_owned());
        }
        let plan = Plan::draft(view, &set, Principal::of(view, self.actor).unwrap_or_default());
        let scene = self.handle.scene(view, self.evaluator(view));
        prepared.warnings = work::deployments::preview::warnings(&scene, &plan);
        prepared.notes = work::deployments::preview::downloads(&scene, &plan);
        prepared
            .warnings
            .extend(work::deployments::preview::departures(view, &name, &set.spec));
        if let Some(principal) = Principal::of(view, self.actor).filter(|_| policy::head(view).in_force) {
            set.judge(view, self.evaluator(view), principal);
        }
        prepared.change = Some(Change::SetDeployment(set));
        Ok(prepared)
    }

    fn receiver(&self, view: &dyn Read, mut asked: CreateReceiverRequest) -> Result<Prepared, Error> {
        if asked.dry_run {
            let next = "set it on the whole request";
            return Err(Error::invalid("dry_run", "it has no effect on one object", next));
        }
        asked.replace = true;
        let stored = notify::receiver(view, &name_of(&asked.name));
        // A comparison would confirm a guess to a caller who may not replace these values.
        let is_uncompared = stored.is_some() && !self.may_set_receivers && clear_secrets(&mut asked);
        let prepared = settings::set_command(self.handle, view, &asked)?;
        let (set, mut warnings) = (prepared.set, prepared.notes);
        let uncompared = "the URL and the secrets are not compared, because that needs the role admin";
        warnings.extend(is_uncompared.then(|| uncompared.to_owned()));
        let s3_keys = set.spec.s3.clone().unwrap_or_default().keys_sealed;
        let sealed = [
            ("url", &set.spec.url_sealed),
            ("secret", &set.secret_sealed),
            ("s3_secret_key", &s3_keys),
        ];
        let replaced = sealed
            .into_iter()
            .filter(|(_, sealed)| stored.is_some() && !sealed.is_empty());
        let mut hidden = Vec::from_iter(replaced.map(|(field, _)| field.to_owned()));
        let is_suspended = stored.as_ref().is_some_and(|it| it.is_suspended);
        let address = &set.spec.address;
        match stored.as_ref().map(|it| &it.spec.address) {
            Some(old) if old != address => hidden.push(format!("address: {old} -> {address}")),
            Some(_) if !is_suspended => {}
            _ => hidden.push(format!("address: {address}")),
        }
        if is_suspended {
            hidden.extend(["owner", "suspended"].map(str::to_owned));
            warnings.retain(|text| !text.contains("stays paused"));
        }
        // The stored URL was chosen by an owner who has since lost the right to it.
        let obstacle = (is_suspended && self.may_set_receivers && asked.url.trim().is_empty()).then(|| {
            let name = &set.name;
            let next = format!("supply the URL, or check {address} and run `palyra notify resume {name}`");
            Error::invalid("url", "it is needed to resume the suspended receiver", next)
        });
        let generated =
            (prepared.has_generated_secret).then(|| unseal(self.handle, &set.name, &set.secret_sealed));
        Ok(Prepared {
            hidden,
            notes: Vec::new(),
            warnings,
            obstacle,
            follow_up: generated.transpose()?.map(FollowUp::ShowSecret),
            change: Some(Change::SetReceiver(set)),
        })
    }

    /// Builds the command that prunes an object, or these labels of the device `name`.
    pub(super) fn prune(&self, view: &dyn Read, kind: Kind, name: &str, labels: &[String]) -> Prepared {
        let (name, reason, mut prepared) = (name.to_owned(), self.reason.clone(), Prepared::default());
        let setting = |kind: models::Kind, name| {
            let kind = kind.into();
            Some(Change::RemoveSetting(models::Remove { kind, name }))
        };
        let mut warn = |warning: &str| prepared.warnings.push(warning.to_owned());
        let expected_version = None;
        let change = match kind {
            Kind::AccessPolicy => {
                warn("without an access policy, roles alone decide who may run what");
                Some(Change::RemoveAccessPolicy(policy::Remove {
                    expected_version,
                    reason,
                }))
            }
            Kind::WorkerPolicy | Kind::ApprovalPolicy | Kind::DevicePolicy => {
                warn("this policy cannot be removed, so it keeps its settings");
                None
            }
            Kind::Egress => {
                warn("without egress rules, tools and providers can reach no host");
                Some(Change::SetEgress(egress::SetPolicy {
                    reason,
                    ..egress::SetPolicy::default()
                }))
            }
            Kind::Provider => setting(models::Kind::Provider, name),
            Kind::Project => setting(models::Kind::Project, name),
            Kind::Budget => setting(models::Kind::Budget, name),
            Kind::EnrolmentKey => live_key(view, &name).map(|key| {
                let (key_id, devices) = (key.id, false);
                warn(&format!(
                    "the key is revoked; devices that stay: {}; waiting machines that are rejected: {}",
                    key.devices, key.pending
                ));
                Change::RevokeKey(pairing::RevokeKey {
                    key_id,
                    devices,
                    reason,
                })
            }),
            Kind::Labels => Id::parse(&name).map(|device_id| {
                losses(view, device_id, &BTreeMap::new(), labels)
                    .iter()
                    .for_each(|loss| warn(loss));
                Change::Label(nodes::Label {
                    device_id,
                    remove: labels.to_vec(),
                    reason,
                    ..nodes::Label::default()
                })
            }),
            Kind::Schedule => Some(Change::RemoveSchedule(schedules::Remove { name, reason })),
            Kind::Deployment => {
                warn("the machines keep the bundle, and nothing repairs it any more");
                Some(Change::RemoveDeployment(deployments::Remove { name, reason }))
            }
            Kind::Receiver => notify::receiver(view, &name).map(|it| {
                if it.unsent() > 0 {
                    warn(&format!("unsent messages are dropped: {}", it.unsent()));
                }
                prepared.follow_up = Some(FollowUp::AnnounceRemoval(Box::new(it)));
                Change::RemoveReceiver(notify::Remove { name, reason })
            }),
        };
        Prepared { change, ..prepared }
    }
}

/// Removes the values that the cluster stores sealed. Returns whether there were any.
fn clear_secrets(it: &mut CreateReceiverRequest) -> bool {
    let secrets = [
        &mut it.url,
        &mut it.headers,
        &mut it.routing_key,
        &mut it.secret,
        &mut it.s3_access_key,
        &mut it.s3_secret_key,
        &mut it.s3_session_token,
    ];
    secrets.map(std::mem::take).iter().any(|text| !text.is_empty())
}

/// The JSON text that a schedule's program gets.
fn input_of(spec: &mut schedules::Spec) -> Option<&mut Bytes> {
    match (&mut spec.target, &mut spec.rollout) {
        (Some(Target::Job(job)), _) => Some(&mut job.payload),
        (Some(Target::Run(run)), _) => Some(&mut run.params),
        (None, rollout) => rollout.as_mut().map(|start| &mut start.input),
    }
}

/// Whether two texts are the same JSON value. A file format keeps neither its spacing nor the order of its keys.
fn is_same_json(one: &[u8], other: &[u8]) -> bool {
    let parse = |text: &[u8]| palyra_host::json::parse(text).ok();
    parse(one).is_some_and(|one| Some(one) == parse(other))
}

/// Says why an object, as it is in `view`, will not work as its author may expect.
pub(super) fn warnings(view: &dyn Read, kind: Kind, name: &str, now: u64) -> Vec<String> {
    let mut found = Vec::new();
    match kind {
        Kind::Egress => found = egress::policy(view).allowlist.warnings(),
        Kind::Provider => {
            let problem = tables::PROVIDERS
                .get(view, name)
                .map(|it| providers::info_of(view, it).problem);
            found.extend(problem.filter(|problem| !problem.is_empty()));
        }
        Kind::EnrolmentKey => found.extend(live_key(view, name).and_then(|key| {
            Some(match key.status(now) {
                KeyStatus::Expired => {
                    "the key has expired; raise its ttl, which counts from its creation".to_owned()
                }
                KeyStatus::UsedUp => "the key is used up; raise its uses".to_owned(),
                KeyStatus::Suspended => Reject::new(Code::KeySuspended, [&name]).to_string(),
                KeyStatus::Active | KeyStatus::Revoked => return None,
            })
        })),
        Kind::Schedule => {
            let it = schedules::schedule(view, name).unwrap_or_default();
            if !it.paused.is_empty() {
                found.push(format!(
                    "the schedule stays paused: palyra schedule resume {name}"
                ));
            }
            let approval = it.approval_id.and_then(|id| approvals::approval(view, id));
            if approval.is_some_and(|it| it.state() == approvals::ApprovalState::Pending) {
                found.push("the schedule waits for an approval: palyra approval ls".to_owned());
            }
            let token = it.expiring_token(view);
            found.extend(
                token.map(|token| format!("the schedule stops when the token {} expires", token.name)),
            );
        }
        _ => {}
    }
    found
}

//! Applies the steps of a configuration, in a log entry or on a [`Draft`].

use bytes::Bytes;

use super::{Action, Change, STEPS, Step, describe, live_key, version};
use crate::actor::Actor;
use crate::command::Envelope;
use crate::ids::{Digest, Id};
use crate::ownership::{self, Kind};
use crate::read::{Read, Visit};
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::permissions::CONFIGURE;
use crate::rights::{self, Object, Right, Rights, areas};
use crate::txn::Txn;
use crate::{admit, check, deployments, meta, nodes, notify, pairing, policy, schedules, teams};

/// Checks the name of a configuration set.
///
/// # Errors
/// [`Code::BadSetName`].
pub fn check_set_name(set: &str) -> Result<(), Reject> {
    if check::is_short_name(set) {
        return Ok(());
    }
    Err(Reject::new(Code::BadSetName, [&check::quoted(set)]))
}

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    let Action::Apply(command) = action;
    check_set_name(&command.set)?;
    check::count("the list of changes", command.steps.len(), STEPS)?;
    let (actor, mut changed, mut pruned, mut released) = (txn.actor, 0, 0, 0);
    for step in &command.steps {
        // Some commands decide by whether their transaction has events, so each step gets its own.
        let (has_news, given_up) = txn.nested(actor, |txn| {
            run(txn, &command.set, step).map(|given_up| (txn.has_news(), given_up))
        })?;
        changed += usize::from(has_news && !step.prunes);
        pruned += usize::from(has_news && step.prunes);
        released += given_up;
    }
    if changed + pruned + released > 0 {
        let detail = [
            ("changed", changed.to_string()),
            ("pruned", pruned.to_string()),
            ("released", released.to_string()),
        ];
        txn.emit("config.applied", &command.set, detail);
    }
    Ok(Reply::done())
}

/// Runs one step. Returns the number of ownership records that it released.
fn run(txn: &mut Txn<'_>, set: &str, step: &Step) -> Result<usize, Reject> {
    let (kind, name) = (step.kind(), step.name.as_str());
    let outdated = |name: &str| Reject::new(Code::PlanOutdated, [&describe(kind, name)]);
    if version(txn, kind, name) != step.expected {
        return Err(outdated(name));
    }
    let released = release(txn, step)?;
    let Some(change) = &step.change else {
        return Ok(released);
    };
    let envelope = Envelope::new(txn.request_id, txn.actor.clone(), command_of(txn, change));
    admit::may(txn, &envelope)?;
    let touched = parts(txn, step);
    for (part, _) in &touched {
        match ownership::owned(txn, kind, part) {
            Some(owned) if owned.set != set => {
                return Err(Reject::new(
                    Code::ObjectOwned,
                    [&describe(kind, part), &owned.set],
                ));
            }
            None if step.prunes => return Err(outdated(part)),
            _ => {}
        }
    }
    envelope
        .command
        .apply(txn)
        .map_err(|reject| match reject.kind() {
            Code::VerdictStale => Reject::new(Code::PlanOutdated, [&"the access policy or a node"]),
            _ => reject,
        })?;
    if let Change::SetReceiver(command) = change {
        resume_suspended(txn, set, &command.name)?;
    }
    for ((part, existed), (_, exists)) in touched.iter().zip(parts(txn, step)) {
        if exists && !existed {
            ownership::record(txn, set, kind, part)?;
        }
    }
    Ok(released)
}

/// Makes the actor the owner of a receiver whose owner has lost the right to it, and resumes it.
fn resume_suspended(txn: &mut Txn<'_>, set: &str, name: &str) -> Result<(), Reject> {
    if notify::receiver(txn, name).is_some_and(|it| it.is_suspended) {
        let resume = notify::SetPaused {
            name: name.to_owned(),
            paused: false,
            reason: format!("configuration set {set}"),
        };
        crate::Command::from(resume).apply(txn)?;
    }
    Ok(())
}

/// Deletes the step's ownership records, if the actor may change their objects. Returns their number.
fn release(txn: &mut Txn<'_>, step: &Step) -> Result<usize, Reject> {
    let (kind, mut count) = (step.kind(), 0);
    for name in &step.release {
        // An unchanged object has no command that would check this.
        if !may_change(txn, kind, name) {
            rights::require(txn, txn.actor, CONFIGURE.on(area_of(kind)))?;
        }
        count += usize::from(ownership::owned(txn, kind, name).is_some());
        ownership::release(txn, kind, name);
    }
    Ok(count)
}

/// Whether the actor may change an object without the right to configure its area.
fn may_change(txn: &Txn<'_>, kind: Kind, name: &str) -> bool {
    let name = name.to_owned();
    let reason = String::new();
    let is_admitted = |command: crate::Command| {
        admit::may(txn, &Envelope::new(txn.request_id, txn.actor.clone(), command)).is_ok()
    };
    match kind {
        Kind::EnrolmentKey => live_key(txn, &name).is_some_and(|key| {
            let own_teams = teams::limit_of(txn, txn.actor);
            // Earlier releases let a work-only operator do this.
            let has_right = Rights::of_actor(txn, txn.actor)
                .is_some_and(|rights| rights.check_lists(Right::Devices, Object::Any).is_ok());
            key.yields_to_actor(txn) && has_right && own_teams.is_none_or(|own| own.has(&key.team))
        }),
        Kind::Labels => {
            let device = name.split('/').next().and_then(Id::parse);
            let label = nodes::Label {
                device_id: device.unwrap_or_default(),
                ..nodes::Label::default()
            };
            policy::check_rename(txn).is_ok() && is_admitted(label.into())
        }
        Kind::Schedule => {
            schedules::owned(txn, &name, "").is_ok() && is_admitted(schedules::Remove { name, reason }.into())
        }
        Kind::Deployment => is_admitted(deployments::Remove { name, reason }.into()),
        _ => false,
    }
}

fn area_of(kind: Kind) -> &'static str {
    match kind {
        Kind::AccessPolicy
        | Kind::WorkerPolicy
        | Kind::ApprovalPolicy
        | Kind::DevicePolicy
        | Kind::Egress => areas::POLICIES,
        Kind::Provider | Kind::Project | Kind::Budget => areas::MODELS,
        Kind::Labels => areas::LABELS,
        Kind::Receiver => areas::RECEIVERS,
        Kind::EnrolmentKey | Kind::Schedule | Kind::Deployment => areas::ACCESS,
    }
}

fn command_of(txn: &Txn<'_>, change: &Change) -> crate::Command {
    match change {
        // Only apply knows the entry's time, and the key's lifetime must come out exactly as it was asked for.
        Change::ExtendKey(extend) if extend.ttl_ms != 0 => {
            let created_at = pairing::key(txn, extend.key_id).map_or(0, |key| key.created_at);
            let left = created_at.saturating_add(extend.ttl_ms).saturating_sub(txn.now);
            pairing::ExtendKey {
                ttl_ms: left.max(1),
                ..*extend
            }
            .into()
        }
        _ => change.command(),
    }
}

/// The ownership names of what the step touches, each with whether it exists.
fn parts(r: &dyn Read, step: &Step) -> Vec<(String, bool)> {
    let Some(Change::Label(label)) = &step.change else {
        let exists = version(r, step.kind(), &step.name) != Digest::ZERO;
        return vec![(step.name.clone(), exists)];
    };
    let present = nodes::operator_labels(r, label.device_id);
    let part = |name: &String| {
        (
            ownership::label_name(label.device_id, name),
            present.contains_key(name),
        )
    };
    label.set.keys().chain(&label.remove).map(part).collect()
}

/// The state as it would be after some steps. It writes nothing to the view below it.
pub struct Draft<'a>(Txn<'a>);

impl<'a> Draft<'a> {
    /// Starts a draft of the entry that would follow `base`, at the log time `now`.
    #[must_use]
    pub fn new(base: &'a dyn Read, now: u64, actor: &'a Actor) -> Draft<'a> {
        let meta = meta::meta(base);
        Draft(Txn::new(
            base,
            meta.index + 1,
            meta.clock.max(now),
            actor,
            Id::ZERO,
        ))
    }

    /// Runs a step as `actor`, and passes the resulting state and whether the step changed it to `keep`. The draft
    /// keeps the step's writes only if `keep` returns a value.
    ///
    /// # Errors
    /// The step's rejection, which leaves the draft as it was.
    pub fn attempt<T>(
        &mut self,
        actor: &Actor,
        set: &str,
        step: &Step,
        keep: impl FnOnce(&dyn Read, bool) -> Option<T>,
    ) -> Result<Option<T>, Reject> {
        let kept = self.0.nested(actor, |txn| {
            run(txn, set, step).map_err(Some)?;
            keep(&*txn, txn.has_news()).ok_or(None)
        });
        kept.map(Some).or_else(|reject| reject.map_or(Ok(None), Err))
    }
}

impl Read for Draft<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.0.scan(from, to, visit);
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.0.scan_rev(from, to, visit);
    }
}

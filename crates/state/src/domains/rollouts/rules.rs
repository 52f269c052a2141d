//! Applies the commands that start a rollout, select its nodes, and pause, resume, cancel or retry it.

use super::limits::{self, Usage};
use super::pace::require;
use super::progress::{self, save};
use super::{
    Action, Enlist, Rollout, Selection, Start, State, Sweep, Target, jobs, presence, prune, release,
};
use super::{store, sweep};
use crate::access::Owner;
use crate::identity::{self, DeviceStatus};
use crate::ids::{Digest, Id};
use crate::limits::{PAYLOAD, REASON_MAX, SHORT_NAME_MAX};
use crate::policy::{self, PolicyDecision, Principal};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::rights::{self, Kind};
use crate::tables::{self, Blob};
use crate::txn::Txn;
use crate::{Feature, check, cluster, files, shares, teams};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Start(command) => start(txn, command, caller(txn)?, |_| ()),
        Action::Repair(command) => super::standing::repair(txn, command),
        Action::Enlist(command) => enlist(txn, command),
        Action::Release(command) => release::release(txn, command),
        Action::Report(command) => jobs::report(txn, command),
        Action::Advance(command) => change(txn, command.rollout_id, "", advance),
        Action::Prune(command) => prune::prune(txn, command.rollout_id),
        Action::Pause(command) => change(txn, command.rollout_id, &command.reason, pause),
        Action::Resume(command) => change(txn, command.rollout_id, &command.reason, |txn, it, reason| {
            authorise(txn, it, command.policy_decision.as_deref())?;
            resume(txn, it, reason)
        }),
        Action::Cancel(command) => change(txn, command.rollout_id, &command.reason, cancel),
        Action::Retry(command) => change(txn, command.rollout_id, &command.reason, |txn, it, reason| {
            authorise(txn, it, command.policy_decision.as_deref())?;
            retry(txn, it, reason)
        }),
    }
}

pub(super) fn find(r: &dyn Read, id: Id) -> Result<Rollout, Reject> {
    store::rollout(r, id).ok_or_else(|| Reject::new(Code::NoSuchRollout, [&id]))
}

fn caller(txn: &Txn<'_>) -> Result<Principal, Reject> {
    Principal::of(txn, txn.actor).ok_or_else(|| check::invalid("the caller", &"it is not an operator"))
}

impl Start {
    /// Checks the parts of the command that do not depend on the state. Only the proposing replica parses the
    /// selector, so that its syntax can grow without a new feature level.
    ///
    /// # Errors
    /// A rejection that names the invalid part.
    pub fn validate(&self) -> Result<(), Reject> {
        const RULE: &str = "use up to 63 lower-case letters, digits, '.', '_' and '-'";
        let Selection { selector, nodes, .. } = &self.selection;
        require(
            self.name.is_empty() || check::is_short_name(&self.name),
            format_args!("the name {} is invalid; {RULE}", check::quoted(&self.name)),
        )?;
        require(
            check::is_short_name(&self.capability),
            format_args!(
                "{} is not the name of a capability",
                check::quoted(&self.capability)
            ),
        )?;
        require(
            self.pace.check != self.capability,
            format_args!("the check must be a different capability"),
        )?;
        if self.input.len() > PAYLOAD {
            return Err(Reject::new(Code::PayloadTooLarge, [&self.input.len(), &PAYLOAD]));
        }
        files::check_names(self.files.iter().map(|file| file.name.as_str()))?;
        check::text("the schedule", &self.schedule, SHORT_NAME_MAX)?;
        check::text("the bundle", &self.bundle, REASON_MAX)?;
        check::text("the version", &self.replaces_up_to, REASON_MAX)?;
        check::text("the selector", selector, limits::SELECTOR)?;
        check::count("the list of nodes", nodes.len(), limits::NAMED_NODES)?;
        require(
            nodes.is_empty() || (selector.is_empty() && !self.follows),
            format_args!("a rollout on named nodes cannot have or follow a selector"),
        )?;
        self.pace.validate()
    }
}

/// Starts a rollout, after `adapt` has changed its record.
pub(super) fn start(
    txn: &mut Txn<'_>,
    command: &Start,
    owner: Principal,
    adapt: impl FnOnce(&mut Rollout),
) -> Result<Reply, Reject> {
    let (id, nodes) = (command.rollout_id, &command.selection.nodes);
    check::id("the rollout id", id)?;
    command.validate()?;
    teams::check_known(txn, command.selection.teams.as_ref())?;
    require(!tables::ROLLOUTS.has(txn, id), format_args!("its id is in use"))?;
    let number = next_number(txn, command);
    let mut it = Rollout {
        id,
        name: name_of(command, number),
        capability: command.capability.clone(),
        pace: command.pace.clone(),
        owner,
        created_at: txn.now,
        number: if cluster::has(txn, Feature::OrderedChanges) {
            number
        } else {
            0
        },
        replaces_up_to: command.replaces_up_to.clone(),
        previous: command.previous,
        until_at: txn.now + command.pace.until_ms,
        follows: command.follows,
        bytes: command.input.len() as u64,
        input_size: command.input.len() as u32,
        schedule: command.schedule.clone(),
        files: command.files.clone(),
        teams: command.selection.teams.clone(),
        ..Rollout::default()
    };
    adapt(&mut it);
    open(txn, &it)?;
    files::hold_inputs(txn, &crate::blobs::Holder::Rollout(id), &it.files)?;
    let selection = Selection {
        nodes: Vec::new(),
        is_named: !nodes.is_empty(),
        ..command.selection.clone()
    };
    txn.put(&tables::ROLLOUT_SELECTIONS, id, &selection);
    let bytes = command.input.clone();
    txn.put(&tables::ROLLOUT_INPUTS, id, &Blob { bytes });
    let [token, role, ..] = policy::audit(txn, None);
    let detail = [
        ("name", it.name.clone()),
        ("capability", it.capability.clone()),
        ("check", it.pace.check.clone()),
        ("bundle", command.bundle.clone()),
        ("input_sha256", Digest::of(&command.input).to_string()),
        ("parameters", command.parameters.clone()),
        ("files", files::describe(&it.files)),
        ("selector", selection.selector),
        ("schedule", it.schedule.clone()),
        token,
        role,
    ];
    txn.emit("rollout.started", id, detail);
    for device_id in nodes {
        teams::check_device(txn, it.teams.as_ref(), *device_id)?;
        match identity::device(txn, *device_id) {
            None => return Err(Reject::new(Code::NoSuchDevice, [device_id])),
            Some(device) if device.status() == DeviceStatus::Revoked => {
                return Err(Reject::new(Code::DeviceRevoked, [&device.name]));
            }
            Some(_) => add_target(txn, &mut it, *device_id),
        };
    }
    if selection.is_named {
        complete_selection(txn, &mut it);
    }
    save(txn, it);
    Ok(Reply::done())
}

/// Counts a start, and returns the number of the new rollout.
fn next_number(txn: &mut Txn<'_>, command: &Start) -> u64 {
    let mut totals = store::totals(txn);
    totals.started += 1;
    // A refusal would keep the number, so one rollout with the next default name would block all that have none.
    let is_taken =
        |number| store::by_name(txn, &name_of(command, number)).is_some_and(|it| it.state().is_open());
    while command.name.is_empty() && cluster::has(txn, Feature::Teams) && is_taken(totals.started) {
        totals.started += 1;
    }
    txn.put(&tables::ROLLOUT_TOTALS, (), &totals);
    totals.started
}

fn name_of(command: &Start, number: u64) -> String {
    if !command.name.is_empty() {
        return command.name.clone();
    }
    let stem = Some(&command.schedule).filter(|name| !name.is_empty());
    let suffix = format!("-{number}");
    let stem = stem.unwrap_or(&command.capability).clone();
    check::cut(stem, SHORT_NAME_MAX - suffix.len()) + &suffix
}

/// Counts a new or retried rollout as open, if its name is free and the limits allow it.
fn open(txn: &mut Txn<'_>, it: &Rollout) -> Result<(), Reject> {
    let mut others = store::open(txn);
    if others.iter().any(|other| other.name == it.name) {
        return Err(Reject::new(Code::RolloutNameInUse, [&it.name]));
    }
    // Deployments have limits of their own.
    if it.standing.is_none() {
        others.retain(|other| other.standing.is_none());
        check_room(&others, &it.owner.operator)?;
        shares::charge_job(txn)?;
    }
    let mut totals = store::totals(txn);
    totals.open.push(it.id);
    txn.put(&tables::ROLLOUT_TOTALS, (), &totals);
    txn.put(&tables::ROLLOUT_NAMES, it.name.as_str(), &it.id);
    rights::record(txn, Kind::Rollout, it.id);
    Ok(())
}

fn check_room(others: &[Rollout], operator: &str) -> Result<(), Reject> {
    let own = others.iter().filter(|other| other.owner.operator == operator);
    let pools = [
        (operator, Usage::of(own), limits::OPEN_PER_OPERATOR),
        ("all operators", Usage::of(others.iter()), limits::OPEN),
    ];
    for (holder, usage, limit) in pools {
        for ((used, unit), (limit, _)) in usage.parts().into_iter().zip(limit.parts()) {
            if used >= limit {
                return Err(Reject::new(Code::TooManyRollouts, [&holder, &limit, &unit]));
            }
        }
    }
    Ok(())
}

/// Adds a pending target. Returns false if the node is a target already, or is not trusted.
fn add_target(txn: &mut Txn<'_>, it: &mut Rollout, device_id: Id) -> bool {
    let device = identity::device(txn, device_id).filter(|it| it.status() != DeviceStatus::Revoked);
    let device = device.filter(|_| teams::reaches(txn, it.teams.as_ref(), device_id));
    let Some(device) = device.filter(|_| !tables::TARGETS.has(txn, (it.id, device_id))) else {
        return false;
    };
    let mut target = Target {
        device_id,
        name: device.name,
        is_offline: presence::is_offline(txn, device_id),
        ..Target::default()
    };
    super::places::inherit_loss(txn, it, &mut target);
    store::put_target(txn, it, None, &target);
    it.targets_digest = Digest::of(&[&it.targets_digest.to_bytes()[..], &device_id.to_bytes()].concat());
    true
}

fn enlist(txn: &mut Txn<'_>, command: &Enlist) -> Result<Reply, Reject> {
    check::count("the list of nodes", command.nodes.len(), limits::TARGET_BATCH)?;
    let mut it = find(txn, command.rollout_id)?;
    let is_selecting = it.state() == State::Selecting;
    let is_following = it.follows && matches!(it.state(), State::Running | State::Paused);
    if !is_selecting && !is_following {
        return Ok(Reply::Counted(Counted { count: 0 }));
    }
    let mut count = 0;
    for device_id in &command.nodes {
        // While selecting, go past the limit, so that the rollout is cancelled instead of silently leaving nodes out.
        let has_room = it.counts.total() < limits::TARGETS + u32::from(is_selecting);
        count += u32::from(has_room && add_target(txn, &mut it, *device_id));
    }
    txn.emit("rollout.selected", it.id, [("added", count.to_string())]);
    if is_selecting {
        it.selected_to = it.selected_to.max(command.selected_to);
        if command.selected_to.is_none() {
            complete_selection(txn, &mut it);
        }
    }
    save(txn, it);
    Ok(Reply::Counted(Counted { count }))
}

fn complete_selection(txn: &mut Txn<'_>, it: &mut Rollout) {
    it.selected_to = None;
    let limit = match store::selection(txn, it.id).max_targets {
        0 => limits::TARGETS,
        confirmed => confirmed.min(limits::TARGETS),
    };
    if it.counts.total() > limit {
        progress::stop(txn, it, &format!("it selected more than {limit} nodes"), true);
    } else if it.counts.total() == 0 && !it.follows {
        progress::stop(txn, it, "no node matches the selector", false);
    } else {
        progress::begin_or_ask(txn, it);
    }
}

/// Loads a rollout, applies `action` to it, and stores it.
pub(super) fn change(
    txn: &mut Txn<'_>,
    id: Id,
    reason: &str,
    action: impl FnOnce(&mut Txn<'_>, &mut Rollout, &str) -> Result<(), Reject>,
) -> Result<Reply, Reject> {
    check::text("the reason", reason, REASON_MAX)?;
    let before = find(txn, id)?;
    let mut it = before.clone();
    action(txn, &mut it, reason)?;
    if it != before || (it.waits_for_soak() && txn.now >= it.soak_until) {
        save(txn, it);
    }
    Ok(Reply::done())
}

fn wrong_state(it: &Rollout, verb: &str) -> Reject {
    Reject::new(Code::RolloutState, [&it.name, &it.state().as_str(), &verb])
}

/// Describes an operator's action, as in `paused by ann: REASON`.
fn by_caller(txn: &Txn<'_>, verb: &str, reason: &str) -> Result<String, Reject> {
    let colon = if reason.is_empty() { "" } else { ": " };
    Ok(format!("{verb} by {}{colon}{reason}", caller(txn)?))
}

/// Checks that the caller may set the rollout in motion: as its owner or an admin, and under the access policy.
fn authorise(txn: &Txn<'_>, it: &Rollout, policy_decision: Option<&PolicyDecision>) -> Result<(), Reject> {
    if let Some(of) = &it.standing {
        return Err(Reject::new(Code::RolloutOfDeployment, [&it.name, &of.deployment]));
    }
    let caller = caller(txn)?;
    let may_own =
        caller.operator == it.owner.operator && (caller.token.is_empty() || caller.token == it.owner.token);
    if !Owner::of(&it.owner, it.created_at).yields_to(txn, &caller, may_own) {
        return Err(Reject::new(Code::RolloutForeign, [&it.name, &it.owner]));
    }
    policy::check_continuation(txn, policy_decision, format_args!("continue rollout {}", it.name))
}

fn advance(txn: &mut Txn<'_>, it: &mut Rollout, _reason: &str) -> Result<(), Reject> {
    let before = (it.counts, it.sweep);
    presence::expire_timers(txn, it);
    if it.state() < State::Stopping && txn.now >= it.until_at {
        progress::stop(txn, it, "its time limit has passed", false);
    } else {
        sweep::step(txn, it);
    }
    if before != (it.counts, it.sweep) {
        txn.emit("rollout.advanced", it.id, []);
    }
    Ok(())
}

fn pause(txn: &mut Txn<'_>, it: &mut Rollout, reason: &str) -> Result<(), Reject> {
    if !matches!(it.state(), State::Running | State::Paused) {
        return Err(wrong_state(it, "paused"));
    }
    let reason = by_caller(txn, "paused", reason)?;
    progress::pause(txn, it, &reason);
    Ok(())
}

pub(super) fn resume(txn: &mut Txn<'_>, it: &mut Rollout, reason: &str) -> Result<(), Reject> {
    match it.state() {
        State::Running => return Ok(()),
        State::Paused => {}
        _ => return Err(wrong_state(it, "resumed")),
    }
    accept_failures(txn, it);
    run_again(txn, it, "rollout.resumed", reason);
    if it.counts.held > 0 {
        it.sweep = Some(Sweep {
            after: None,
            accepts: true,
            only_accepts: it.sweep.is_none_or(|sweep| sweep.only_accepts),
        });
        sweep::step(txn, it);
    }
    Ok(())
}

fn accept_failures(r: &dyn Read, it: &mut Rollout) {
    (it.accepted_failures, it.retries) = (it.counts.failures(), None);
    it.resumes += u32::from(cluster::has(r, Feature::RolloutEvidence));
}

fn run_again(txn: &mut Txn<'_>, it: &mut Rollout, action: &'static str, reason: &str) {
    it.set_state(State::Running);
    (it.reason, it.awaits_nodes) = (String::new(), false);
    rights::record_continuation(txn, Kind::Rollout, it.id);
    let detail = [
        ("name", it.name.clone()),
        ("reason", reason.to_owned()),
        ("failures", it.counts.failures().to_string()),
    ];
    txn.emit(action, it.id, detail);
}

fn cancel(txn: &mut Txn<'_>, it: &mut Rollout, reason: &str) -> Result<(), Reject> {
    if it.is_cancelled {
        return Ok(());
    }
    if !it.state().is_open() {
        return Err(wrong_state(it, "cancelled"));
    }
    let reason = by_caller(txn, "cancelled", reason)?;
    progress::stop(txn, it, &reason, true);
    Ok(())
}

/// Cancels an open rollout on behalf of another domain, and returns its name; `None` if there was nothing to cancel.
pub(crate) fn stop_for(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let mut it = store::rollout(txn, id).filter(|it| it.state().is_open() && !it.is_cancelled)?;
    let of = it
        .standing
        .as_ref()
        .and_then(|of| crate::deployments::deployment(txn, &of.deployment));
    let name = match of.filter(|of| of.latest_rollout == id) {
        Some(of) => format!(
            "{}; its deployment stops until `palyra deployment resume {}`",
            it.name, of.name
        ),
        None => it.name.clone(),
    };
    progress::stop(txn, &mut it, reason, true);
    save(txn, it);
    Some(name)
}

pub(super) fn retry(txn: &mut Txn<'_>, it: &mut Rollout, reason: &str) -> Result<(), Reject> {
    let accepts = !cluster::has(txn, Feature::RolloutEvidence);
    if !it.has_begun || it.state() == State::Stopping {
        return Err(wrong_state(it, "retried"));
    }
    if it.sweep.is_some() && accepts {
        // A retry is in progress.
        return resume(txn, it, reason);
    }
    if it.counts.retriable == 0 && it.sweep.is_none() {
        return Err(match it.counts.failures() + it.counts.skipped {
            0 => Reject::new(Code::NothingToRetry, [&it.name]),
            spent => Reject::new(Code::RetryWouldRepeat, [&it.name, &spent, &it.capability]),
        });
    }
    if !it.state().is_open() {
        let caller = caller(txn)?;
        crate::approvals::check_rollout_retry(txn, it, &caller)?;
        // The selection is over, so a retried rollout no longer follows its selector.
        (it.owner, it.ended_at, it.is_cancelled, it.follows) = (caller, 0, false, false);
        it.expired_paused = false;
        if it.approval_id.is_none() {
            it.until_at = txn.now + it.pace.until_ms;
        }
        open(txn, it)?;
    }
    if accepts {
        accept_failures(txn, it);
    }
    run_again(txn, it, "rollout.retried", reason);
    it.sweep = Some(Sweep {
        accepts: it.sweep.is_some_and(|sweep| sweep.accepts),
        ..Sweep::default()
    });
    sweep::step(txn, it);
    Ok(())
}

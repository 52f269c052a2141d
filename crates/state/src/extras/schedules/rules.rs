//! Applies the operator commands for schedules: set, pause, resume, trigger, backfill and remove.

use super::rights::{check_caller, occurrence_id, reclaim};
use super::store::{new_id, put};
use super::{
    Action, Backfill, Gap, Pause, Remove, Resume, Schedule, Set, Spec, Target, Trigger, Waiting, fire,
    schedule,
};
use crate::access::Owner;
use crate::access::owner::caller;
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::{self, Kind};
use crate::shares::{self, Pool};
use crate::tables::SCHEDULE_TOTALS;
use crate::txn::Txn;
use crate::{Command, approvals, check, limits, ownership, rollouts, tasks};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    let changed = match action {
        Action::Fire(command) => return fire::fire(txn, command),
        Action::Remove(command) => return remove(txn, command),
        Action::Set(command) => set(txn, command),
        Action::Pause(command) => pause(txn, command),
        Action::Resume(command) => resume(txn, command),
        Action::Trigger(command) => trigger(txn, command),
        Action::Backfill(command) => backfill(txn, command),
    }?;
    if txn.has_news() {
        put(txn, &changed.name, Some(&changed));
    }
    Ok(Reply::done())
}

fn known(txn: &Txn<'_>, name: &str, reason: &str) -> Result<Schedule, Reject> {
    check::text("the reason", reason, limits::REASON_MAX)?;
    schedule(txn, name).ok_or_else(|| Reject::new(Code::NoSuchSchedule, [&check::quoted(name)]))
}

/// Returns the schedule if the caller is an admin, or is its owner with at least the schedule's rights.
pub(crate) fn owned(txn: &Txn<'_>, name: &str, reason: &str) -> Result<Schedule, Reject> {
    let (found, (who, token)) = (known(txn, name, reason)?, caller(txn)?);
    // If the schedule's own token is not valid any more, another token of the same owner may manage it.
    let has_rights = token.is_none() || token == found.token || fire::check_owner(txn, &found).is_err();
    let may_own = who.operator == found.owner && has_rights;
    // The keys have decided about tokens, unless a person made the schedule.
    let person = crate::policy::Principal {
        token: String::new(),
        ..who.clone()
    };
    let owner = Owner {
        operator: &found.owner,
        token: "",
        since: found.set_at,
    };
    if owner.yields_to(txn, if found.token.is_some() { &person } else { &who }, may_own) {
        return Ok(found);
    }
    Err(Reject::new(Code::ScheduleForeign, [&name, &found.owner]))
}

/// Checks a spec, and returns the command that would start its work under this id.
fn check_spec(spec: &Spec, id: Id) -> Result<Command, Reject> {
    check::filled("the rhythm", &spec.rhythm, limits::REASON_MAX)?;
    check::filled("the time zone", &spec.zone, limits::SHORT_NAME_MAX)?;
    if spec.start_within < limits::OCCURRENCE_WITHIN_MIN {
        return Err(check::invalid(
            "the time to start within",
            &"it is less than 10 s",
        ));
    }
    let work = match (&spec.target, &spec.rollout, &spec.task) {
        (None, None, Some(start)) if start.history.is_none() => Command::from(tasks::Start {
            task_id: id,
            ..(**start).clone()
        }),
        (_, _, Some(_)) => {
            let cause = "a schedule's task continues no other task, and has no other work beside it";
            return Err(check::invalid("the task", &cause));
        }
        (Some(target), None, None) => fire::work(target.clone(), id),
        (None, Some(start), None) if start.selection.nodes.is_empty() && start.name.is_empty() => {
            Command::from(rollouts::Start {
                rollout_id: id,
                ..(**start).clone()
            })
        }
        (_, Some(_), None) => {
            let cause = "a schedule's rollout has no name, no list of nodes, and no job or run beside it";
            return Err(check::invalid("the rollout", &cause));
        }
        (None, None, None) => return Err(check::invalid("the work", &"it is missing")),
    };
    let (size, limit) = (prost::Message::encoded_len(spec), limits::SCHEDULE_SPEC);
    if size > limit {
        return Err(Reject::new(Code::PayloadTooLarge, [&size, &limit]));
    }
    if matches!(&spec.target, Some(Target::Run(run)) if run.inputs.is_some()) {
        return Err(check::invalid("the run", &"a schedule has no input files"));
    }
    Ok(work)
}

fn count(txn: &mut Txn<'_>, change: i64) -> Result<(), Reject> {
    let mut totals = SCHEDULE_TOTALS.get(txn, ()).unwrap_or_default();
    totals.schedules = totals.schedules.saturating_add_signed(change);
    txn.put(&SCHEDULE_TOTALS, (), &totals);
    check::count(
        "the list of schedules",
        totals.schedules as usize,
        limits::SCHEDULES,
    )
}

fn set(txn: &mut Txn<'_>, command: &Set) -> Result<Schedule, Reject> {
    let name = &command.name;
    if !check::is_short_name(name) {
        return Err(check::invalid(
            "the name",
            &"use lower-case letters, digits, `.`, `_` and `-`, 63 at most",
        ));
    }
    let started = schedule(txn, name).map_or(0, |it| it.started);
    let work = check_spec(&command.spec, txn.new_id(&format!("trial {name} {started}")))?;
    // Check the quota before `count` adds the schedule, or it would be counted as another operator's.
    let within_share = shares::check(txn, Pool::Schedules, 1);
    let mut it = match schedule(txn, name) {
        Some(_) if command.replace => owned(txn, name, "")?,
        Some(_) => return Err(Reject::new(Code::ScheduleExists, [name])),
        None => count(txn, 1).and(within_share).map(|()| Schedule {
            name: name.clone(),
            ..Schedule::default()
        })?,
    };
    // Dry-run the work to report mistakes early. A missing grant is checked last, so that error can be ignored.
    let is_temporary = |code| {
        matches!(
            code,
            Code::NoGrant | Code::JobRateExceeded | Code::TooManyRollouts | Code::TooManyTasks
        ) || (code == Code::ShareFull && command.spec.task.is_some())
    };
    match work.apply(&mut Txn::new(txn, txn.index, txn.now, txn.actor, txn.request_id)) {
        Err(reject) if !is_temporary(reject.kind()) => return Err(reject),
        _ => {}
    }
    let ((who, token), mut spec) = (caller(txn)?, command.spec.clone());
    let tools = spec.task.iter_mut().flat_map(|task| task.spec.targets());
    for target in spec.target.iter_mut().chain(tools) {
        *target.policy_decision() = None;
    }
    if let Some(task) = &mut spec.task {
        task.spec.memory = tasks::checked_memory(txn, &task.spec)?;
    }
    if (&spec, &who.operator, token) == (&it.spec, &it.owner, it.token) && fire::check_owner(txn, &it).is_ok()
    {
        return Ok(it);
    }
    let detail = [
        ("rhythm", spec.rhythm.clone()),
        ("zone", spec.zone.clone()),
        ("next_at", command.next_at.to_string()),
    ];
    txn.emit("schedule.set", name, detail);
    rights::record(txn, Kind::Schedule, name);
    leave_spec(txn, &mut it, &spec, command);
    let teams = super::teams::of_spec(txn, &spec, it.teams.as_ref());
    if teams != it.teams {
        // Another team must not read what the schedule did before.
        it.history.retain(|occurrence| occurrence.outcome.is_empty());
    }
    it.teams = teams;
    (it.spec, it.owner, it.token) = (spec, who.operator, token);
    (it.revision, it.set_at, it.failures) = (txn.index, txn.now, 0);
    ask_again(txn, &mut it, command.wall_ms)?;
    Ok(it)
}

/// Makes another operator the owner. The approver of a schedule of runs saw its owner, and so is asked again.
pub(crate) fn hand_over(txn: &mut Txn<'_>, name: &str, owner: &str) -> Result<(), Reject> {
    let mut it = known(txn, name, "")?;
    owner.clone_into(&mut it.owner);
    it.token = None;
    it.revision = txn.index;
    it.set_at = txn.now;
    let actor = it.actor();
    if let Some(task) = &it.spec.task {
        // Memory and projects have members of their own.
        txn.nested(&actor, |txn| tasks::check_new_owner(txn, &task.spec))
            .map_err(|reject| {
                Reject::new(
                    Code::TransferRefused,
                    [&format!("schedule {name}"), &owner, &reject.message()],
                )
            })?;
    }
    let settled_at = it.settled_at;
    txn.nested(&actor, |txn| ask_again(txn, &mut it, settled_at))?;
    put(txn, name, Some(&it));
    Ok(())
}

/// Closes the old spec's pending and skipped occurrences, so that a backfill cannot run the new work for them.
fn leave_spec(txn: &mut Txn<'_>, it: &mut Schedule, new: &Spec, command: &Set) {
    const CHANGED: &str = "the schedule was changed";
    fire::drop_waiting(txn, it, CHANGED);
    let keeps_rhythm = (&new.rhythm, &new.zone) == (&it.spec.rhythm, &it.spec.zone);
    if keeps_rhythm
        && (&new.target, &new.rollout, &new.task) == (&it.spec.target, &it.spec.rollout, &it.spec.task)
    {
        return;
    }
    it.gaps.clear();
    if keeps_rhythm && it.paused.is_empty() {
        return;
    }
    if it.paused.is_empty() && (1..=command.wall_ms).contains(&it.next_at) {
        // If the schedule fired since the command was prepared, the missed occurrences are already counted.
        let missed = if command.old_next_at == it.next_at {
            command.old_missed
        } else {
            0
        };
        it.due += missed + 1;
        fire::count_skipped(txn, it, it.next_at, missed + 1, CHANGED);
    }
    plan(it, command.wall_ms, command.next_at);
}

/// Sets the next occurrence. It is always after `settled_at`, so a clock that moves back cannot repeat an occurrence.
fn plan(it: &mut Schedule, wall_ms: u64, next_at: u64) {
    it.settled_at = it.settled_at.max(wall_ms);
    it.next_at = next_at.max(it.settled_at.saturating_add(1));
}

fn ask_again(txn: &mut Txn<'_>, it: &mut Schedule, wall_ms: u64) -> Result<(), Reject> {
    approvals::end_of_schedule(txn, it.approval_id.take(), "its schedule was changed");
    if let Some(Target::Run(run)) = &it.spec.target {
        let id = new_id(txn, it, "approval");
        approvals::open_for_schedule(txn, id, it, run)?;
        (it.approval_id, it.undecided_at) = (Some(id), wall_ms);
    }
    Ok(())
}

fn pause(txn: &mut Txn<'_>, command: &Pause) -> Result<Schedule, Reject> {
    let mut it = known(txn, &command.name, &command.reason)?;
    let reason = match txn.owning_token().as_str() {
        "" => format!("by {}: {}", txn.actor, command.reason),
        token => format!("by {}/{token}: {}", txn.actor, command.reason),
    };
    fire::pause(txn, &mut it, reason.trim_end_matches(": "));
    Ok(it)
}

/// Rejects occurrences that a replica computed from an older revision of the schedule.
fn check_revision(it: &Schedule, revision: u64) -> Result<(), Reject> {
    if it.revision == revision {
        return Ok(());
    }
    Err(fire::stopped(it, "it was changed meanwhile, so ask again"))
}

/// Makes the occurrences after the current wall time due again. The new revision invalidates firings in flight.
fn rewind(txn: &mut Txn<'_>, it: &mut Schedule, command: &Resume) {
    let now = command.wall_ms;
    fire::drop_waiting(txn, it, "the schedule was rewound");
    let detail = [
        ("from", it.settled_at.to_string()),
        ("to", now.to_string()),
        ("reason", command.reason.clone()),
    ];
    txn.emit("schedule.rewound", &it.name, detail);
    cut_gaps(it, now + 1, u64::MAX);
    (it.restored_at, it.undecided_at) = (it.restored_at.min(now), it.undecided_at.min(now));
    (it.revision, it.settled_at) = (txn.index, now);
    plan(it, now, command.next_at);
}

/// Rewinds the schedules that a wrong clock has carried into the future. The leader then plans their next occurrence.
pub(super) fn on_time_reset(txn: &mut Txn<'_>, fix: crate::clock::Correction) {
    let command = Resume {
        wall_ms: txn.now,
        reason: "log time was set back".to_owned(),
        ..Resume::default()
    };
    for mut it in super::schedules(txn, "", usize::MAX) {
        it.set_at = fix.time(it.set_at);
        // Schedules use the replicas' wall clocks, which may differ a little from the one that gave the true time.
        if it.settled_at > txn.now + crate::limits::MINUTE {
            rewind(txn, &mut it, &command);
        }
        super::store::put(txn, &it.name, Some(&it));
    }
}

fn resume(txn: &mut Txn<'_>, command: &Resume) -> Result<Schedule, Reject> {
    let mut it = owned(txn, &command.name, &command.reason)?;
    reclaim(txn, &it)?;
    fire::check_owner(txn, &it)?;
    check_revision(&it, command.revision)?;
    check_caller(txn, &it, command.policy_decision.as_deref())?;
    if command.rewind && it.is_ahead(command.wall_ms) {
        rewind(txn, &mut it, command);
    }
    if it
        .approval_id
        .is_some_and(|id| approvals::allows_schedule(txn, id, txn.now).is_none())
    {
        ask_again(txn, &mut it, command.wall_ms)?;
    }
    if !it.paused.is_empty() {
        let gap = Gap {
            from: it.next_at,
            to: command.wall_ms,
        };
        fire::add_gap(&mut it, gap);
        plan(&mut it, command.wall_ms, command.next_at);
        (it.paused, it.failures) = (String::new(), 0);
        rights::record_continuation(txn, Kind::Schedule, &it.name);
        txn.emit(
            "schedule.resumed",
            &it.name,
            [
                ("reason", command.reason.clone()),
                ("next_at", it.next_at.to_string()),
            ],
        );
    }
    Ok(it)
}

fn enqueue(txn: &mut Txn<'_>, it: &mut Schedule, occurrences: &[Waiting]) -> Result<(), Reject> {
    fire::check_owner(txn, it)?;
    super::rights::check_extra_caller(txn, it)?;
    if let Some(id) = it
        .approval_id
        .filter(|id| approvals::allows_schedule(txn, *id, txn.now) != Some(true))
    {
        return Err(fire::stopped(it, &format!("its approval {id} is not allowed")));
    }
    for occurrence in occurrences.iter().take(limits::OCCURRENCES_WAITING) {
        rights::record(txn, Kind::Occurrence, occurrence_id(it, occurrence.at));
    }
    it.waiting.extend(occurrences);
    it.due += occurrences.len() as u64;
    if it.waiting.len() > limits::OCCURRENCES_WAITING {
        return Err(fire::stopped(
            it,
            &format!("more than {} slots would wait", limits::OCCURRENCES_WAITING),
        ));
    }
    Ok(())
}

fn trigger(txn: &mut Txn<'_>, command: &Trigger) -> Result<Schedule, Reject> {
    let mut it = owned(txn, &command.name, &command.reason)?;
    check_caller(txn, &it, command.policy_decision.as_deref())?;
    if it.approval_id.is_some() && approvals::policy(txn).four_eyes {
        return Err(fire::stopped(
            &it,
            "its approval covers its rhythm alone, and four eyes are required",
        ));
    }
    let occurrence = Waiting {
        at: command.wall_ms,
        by_hand: true,
        gap: None,
    };
    enqueue(txn, &mut it, &[occurrence])?;
    txn.emit(
        "schedule.triggered",
        &it.name,
        [("reason", command.reason.clone())],
    );
    Ok(it)
}

/// Removes the range from `first` to `last` from the gaps.
fn cut_gaps(it: &mut Schedule, first: u64, last: u64) {
    for gap in std::mem::take(&mut it.gaps) {
        let (to, from) = (
            gap.to.min(first.saturating_sub(1)),
            gap.from.max(last.saturating_add(1)),
        );
        fire::add_gap(it, Gap { to, ..gap });
        fire::add_gap(it, Gap { from, ..gap });
    }
}

/// Rejects a backfill that starts before a restore, or before the schedule's approval if the four-eyes rule applies.
fn check_reach(txn: &Txn<'_>, it: &Schedule, first: u64, command: &Backfill) -> Result<(), Reject> {
    if first <= it.restored_at && !command.include_restored {
        let cause = "slots from before the restore may have run; --include-restored runs them anyway";
        return Err(fire::stopped(it, cause));
    }
    let approval = it.approval_id.and_then(|id| approvals::approval(txn, id));
    if let Some(approval) = approval.filter(|_| approvals::policy(txn).four_eyes) {
        // The decision's timestamp is in log time, so convert it to an age before comparing it with wall time.
        let age = txn.now.saturating_sub(approval.decided_at);
        if first <= command.wall_ms.saturating_sub(age).max(it.undecided_at) {
            let cause = "four eyes are required, and cover no slot before the decision; use a later --from";
            return Err(fire::stopped(it, cause));
        }
    }
    Ok(())
}

fn backfill(txn: &mut Txn<'_>, command: &Backfill) -> Result<Schedule, Reject> {
    let (mut it, occurrences) = (owned(txn, &command.name, "")?, &command.occurrences);
    check_revision(&it, command.revision)?;
    check_caller(txn, &it, command.policy_decision.as_deref())?;
    // Store each occurrence's part of the gap, so that the gap can be rebuilt if the backfill is interrupted.
    let mut end = None;
    let piece = |&at: &u64| {
        let whole = it.gaps.iter().find(|gap| (gap.from..=gap.to).contains(&at))?;
        let from = end.replace(at.saturating_add(1)).unwrap_or(at).max(whole.from);
        Some(Waiting {
            at,
            by_hand: true,
            gap: Some(Gap { from, to: at }),
        })
    };
    let waiting: Vec<_> = occurrences.iter().map_while(piece).collect();
    let is_valid = occurrences.is_sorted_by(|a, b| a < b) && waiting.len() == occurrences.len();
    let (Some(&first), Some(&last), true) = (occurrences.first(), occurrences.last(), is_valid) else {
        return Err(fire::stopped(
            &it,
            "that span has no slot that was skipped and is not made up for",
        ));
    };
    enqueue(txn, &mut it, &waiting)?;
    check_reach(txn, &it, first, command)?;
    cut_gaps(&mut it, first, last);
    let detail = [
        ("from", first.to_string()),
        ("to", last.to_string()),
        ("count", occurrences.len().to_string()),
    ];
    txn.emit("schedule.backfilled", &it.name, detail);
    Ok(it)
}

fn remove(txn: &mut Txn<'_>, command: &Remove) -> Result<Reply, Reject> {
    let mut it = owned(txn, &command.name, &command.reason)?;
    fire::drop_waiting(txn, &mut it, "the schedule was removed");
    approvals::end_of_schedule(txn, it.approval_id, "its schedule was removed");
    put(txn, &it.name, None);
    ownership::release(txn, ownership::Kind::Schedule, &it.name);
    txn.emit("schedule.removed", &it.name, [("reason", command.reason.clone())]);
    count(txn, -1).map(|()| Reply::done())
}

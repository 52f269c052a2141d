//! What operators do with schedules.

use super::store::{new_id, put};
use super::{
    Action, Backfill, Gap, Pause, Remove, Resume, Schedule, Set, Spec, Target, Trigger, Waiting, fire,
    schedule,
};
use crate::access::{self, Role};
use crate::actor::Actor;
use crate::ids::Fingerprint;
use crate::policy::Principal;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::tables::SCHEDULE_TOTALS;
use crate::txn::Txn;
use crate::{approvals, check, limits};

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

/// The caller, and its token where that may do less than its operator.
fn caller(txn: &Txn<'_>) -> Result<(Principal, Option<Fingerprint>), Reject> {
    let (Some(who), Actor::Operator { name, fingerprint }) = (Principal::of(txn, txn.actor), txn.actor)
    else {
        return Err(Reject::new(Code::NotAllowed, [txn.actor, &"schedules.set"]));
    };
    let is_whole = who.token.is_empty() && access::active(txn, name)?.role() == who.role();
    Ok((who, (!is_whole).then_some(*fingerprint)))
}

/// The schedule, for a caller who has its rights already or is an admin.
fn owned(txn: &Txn<'_>, name: &str, reason: &str) -> Result<Schedule, Reject> {
    let (found, (who, token)) = (known(txn, name, reason)?, caller(txn)?);
    // A token's successor takes over the schedules that have stopped with it.
    let has_rights = token.is_none() || token == found.token || fire::check_owner(txn, &found).is_err();
    if who.role() == Role::Admin || (who.operator == found.owner && has_rights) {
        return Ok(found);
    }
    Err(Reject::new(Code::ScheduleForeign, [&name, &found.owner]))
}

fn check_spec(spec: &Spec) -> Result<&Target, Reject> {
    check::filled("the rhythm", &spec.rhythm, limits::REASON_MAX)?;
    check::filled("the time zone", &spec.zone, limits::SHORT_NAME_MAX)?;
    if spec.start_within < limits::SLOT_WITHIN_MIN {
        return Err(check::invalid(
            "the time to start within",
            &"it is less than 10 s",
        ));
    }
    let target = spec
        .target
        .as_ref()
        .ok_or_else(|| check::invalid("the work", &"it is missing"))?;
    let (size, limit) = (prost::Message::encoded_len(spec), limits::SCHEDULE_SPEC);
    if size > limit {
        return Err(Reject::new(Code::PayloadTooLarge, [&size, &limit]));
    }
    if matches!(target, Target::Run(run) if run.inputs.is_some()) {
        return Err(check::invalid("the run", &"a schedule has no input files"));
    }
    Ok(target)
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
    let target = check_spec(&command.spec)?;
    let mut it = match schedule(txn, name) {
        Some(_) if command.replace => owned(txn, name, "")?,
        Some(_) => return Err(Reject::new(Code::ScheduleExists, [name])),
        None => count(txn, 1).map(|()| Schedule {
            name: name.clone(),
            ..Schedule::default()
        })?,
    };
    // The work is tried and dropped, so that a mistake shows now and not at night. The grant is checked last.
    let work = fire::work(target.clone(), new_id(txn, &it, "trial"));
    match work.apply(&mut Txn::new(txn, txn.index, txn.now, txn.actor, txn.request_id)) {
        Err(reject) if reject.kind() != Code::NoGrant => return Err(reject),
        _ => {}
    }
    let ((who, token), mut spec) = (caller(txn)?, command.spec.clone());
    if let Some(target) = &mut spec.target {
        *target.verdict() = None;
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
    fire::drop_waiting(txn, &mut it, "the schedule was changed");
    if (&spec.rhythm, &spec.zone) != (&it.spec.rhythm, &it.spec.zone) {
        it.gaps.clear();
        plan(&mut it, command.civil_at, command.next_at);
    }
    (it.spec, it.owner, it.token) = (spec, who.operator, token);
    (it.revision, it.set_at, it.failures) = (txn.index, txn.now, 0);
    ask_again(txn, &mut it)?;
    Ok(it)
}

/// A civil time that has gone back brings no slot twice: the leader then plans anew from `settled_at`.
fn plan(it: &mut Schedule, civil_at: u64, next_at: u64) {
    it.settled_at = it.settled_at.max(civil_at);
    it.next_at = next_at.max(it.settled_at.saturating_add(1));
}

fn ask_again(txn: &mut Txn<'_>, it: &mut Schedule) -> Result<(), Reject> {
    approvals::end_of_schedule(txn, it.approval_id.take(), "its schedule was changed");
    if let Some(Target::Run(run)) = &it.spec.target {
        let id = new_id(txn, it, "approval");
        approvals::open_for_schedule(txn, id, it, run)?;
        it.approval_id = Some(id);
    }
    Ok(())
}

fn pause(txn: &mut Txn<'_>, command: &Pause) -> Result<Schedule, Reject> {
    let mut it = known(txn, &command.name, &command.reason)?;
    let reason = format!("by {}: {}", txn.actor, command.reason);
    fire::pause(txn, &mut it, reason.trim_end_matches(": "));
    Ok(it)
}

fn resume(txn: &mut Txn<'_>, command: &Resume) -> Result<Schedule, Reject> {
    let mut it = owned(txn, &command.name, &command.reason)?;
    fire::check_owner(txn, &it)?;
    if it
        .approval_id
        .is_some_and(|id| approvals::allows_schedule(txn, id, txn.now).is_none())
    {
        ask_again(txn, &mut it)?;
    }
    if !it.paused.is_empty() {
        let gap = Gap {
            from: it.next_at,
            to: command.civil_at,
        };
        fire::add_gap(&mut it, gap);
        plan(&mut it, command.civil_at, command.next_at);
        (it.paused, it.failures) = (String::new(), 0);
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

fn enqueue(txn: &Txn<'_>, it: &mut Schedule, slots: &[u64]) -> Result<(), Reject> {
    fire::check_owner(txn, it)?;
    if let Some(id) = it
        .approval_id
        .filter(|id| approvals::allows_schedule(txn, *id, txn.now) != Some(true))
    {
        return Err(fire::stopped(it, &format!("its approval {id} is not allowed")));
    }
    it.waiting.extend(slots.iter().map(|at| Waiting {
        at: *at,
        by_hand: true,
    }));
    it.due += slots.len() as u64;
    if it.waiting.len() > limits::SLOTS_WAITING {
        return Err(fire::stopped(
            it,
            &format!("more than {} slots would wait", limits::SLOTS_WAITING),
        ));
    }
    Ok(())
}

fn trigger(txn: &mut Txn<'_>, command: &Trigger) -> Result<Schedule, Reject> {
    let mut it = owned(txn, &command.name, &command.reason)?;
    if it.approval_id.is_some() && approvals::policy(txn).four_eyes {
        return Err(fire::stopped(
            &it,
            "its approval covers its rhythm alone, and four eyes are required",
        ));
    }
    enqueue(txn, &mut it, &[command.civil_at])?;
    txn.emit(
        "schedule.triggered",
        &it.name,
        [("reason", command.reason.clone())],
    );
    Ok(it)
}

fn backfill(txn: &mut Txn<'_>, command: &Backfill) -> Result<Schedule, Reject> {
    let (mut it, slots) = (owned(txn, &command.name, "")?, &command.slots);
    let is_missed = |slot: &u64| it.gaps.iter().any(|gap| (gap.from..=gap.to).contains(slot));
    let is_valid = slots.is_sorted_by(|a, b| a < b) && slots.iter().all(is_missed);
    let (Some(&first), Some(&last), true) = (slots.first(), slots.last(), is_valid) else {
        return Err(fire::stopped(
            &it,
            "that span has no slot that was skipped and is not made up for",
        ));
    };
    enqueue(txn, &mut it, slots)?;
    for gap in std::mem::take(&mut it.gaps) {
        fire::add_gap(
            &mut it,
            Gap {
                to: gap.to.min(first.saturating_sub(1)),
                ..gap
            },
        );
        fire::add_gap(
            &mut it,
            Gap {
                from: gap.from.max(last.saturating_add(1)),
                ..gap
            },
        );
    }
    let detail = [
        ("from", first.to_string()),
        ("to", last.to_string()),
        ("count", slots.len().to_string()),
    ];
    txn.emit("schedule.backfilled", &it.name, detail);
    Ok(it)
}

fn remove(txn: &mut Txn<'_>, command: &Remove) -> Result<Reply, Reject> {
    let mut it = owned(txn, &command.name, &command.reason)?;
    fire::drop_waiting(txn, &mut it, "the schedule was removed");
    approvals::end_of_schedule(txn, it.approval_id, "its schedule was removed");
    put(txn, &it.name, None);
    txn.emit("schedule.removed", &it.name, [("reason", command.reason.clone())]);
    count(txn, -1).map(|()| Reply::done())
}

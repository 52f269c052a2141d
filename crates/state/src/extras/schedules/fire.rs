//! Firing: starts, queues or skips due occurrences, and records the outcome of their work.

use super::store::{new_id, put};
use super::{Fire, Firing, Gap, Occurrence, Overlap, Schedule, Target, Waiting, schedule, schedules};
use crate::access::owner::loss_of_rights;
use crate::dispatch::{self, Dispatch, Submit};
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::rights::{self, Kind};
use crate::runs::{self, Run, StartRun};
use crate::txn::Txn;
use crate::{Command, approvals, check, limits, rollouts, tables, tasks};

pub(super) const REPLACED: &str = "a later slot has replaced it";
pub(super) const TOO_LATE: &str = "it was too late";
pub(super) const BUSY: &str = "earlier work was under way";
pub(super) const QUEUE_TAKEN: &str = "an earlier slot was waiting";
const RESTORED: &str = "it lies before a restore, and may have run";
/// How often in a row a start may be postponed by an outdated policy decision. More suggests a permanent problem.
const DEFERRALS: u32 = 3;

pub(super) fn fire(txn: &mut Txn<'_>, command: &Fire) -> Result<Reply, Reject> {
    check::count("the list of firings", command.firings.len(), limits::FIRE_BATCH)?;
    let mut count = 0;
    for firing in &command.firings {
        let is_current = |it: &Schedule| {
            (it.revision, it.settled_at) == (firing.revision, firing.settled_at)
                || palyra_fault::planted("slot-not-compared")
        };
        let Some(mut it) = schedule(txn, &firing.name).filter(is_current) else {
            continue;
        };
        match txn.nested(txn.actor, |txn| {
            fire_one(txn, it.clone(), firing, command.wall_ms)
        }) {
            Ok(has_changed) => count += u32::from(has_changed),
            // The policy decision was out of date, so the start was rolled back. The leader will propose it again.
            Err(reject) => {
                it.deferrals += 1;
                txn.emit(
                    "schedule.deferred",
                    &it.name,
                    [("reason", reject.stored_message())],
                );
                put(txn, &it.name, Some(&it));
            }
        }
    }
    Ok(Reply::Counted(Counted { count }))
}

/// Applies one schedule's firing. Returns whether anything changed.
fn fire_one(txn: &mut Txn<'_>, mut it: Schedule, firing: &Firing, wall_ms: u64) -> Result<bool, Reject> {
    if it.is_just_restored() {
        it.restored_at = wall_ms.max(it.settled_at);
        txn.emit(
            "schedule.restored",
            &it.name,
            [("until", it.restored_at.to_string())],
        );
    }
    if !firing.unreadable.is_empty() {
        let reason = firing.unreadable.replace(char::is_control, " ");
        pause(txn, &mut it, &check::cut(reason, limits::REASON_MAX));
    }
    let is_valid = it.paused.is_empty() && firing.next_at > firing.occurrence.max(firing.settled_at);
    let (mut replaces, mut earlier) = (false, None);
    if is_valid && firing.occurrence > firing.settled_at && firing.occurrence <= wall_ms {
        (replaces, earlier) = (take_occurrence(txn, &mut it, firing, wall_ms), it.current);
    } else if is_valid && firing.occurrence == 0 && firing.next_at != it.next_at {
        let detail = [
            ("from", it.next_at.to_string()),
            ("to", firing.next_at.to_string()),
        ];
        txn.emit("schedule.replanned", &it.name, detail);
        it.next_at = firing.next_at;
    }
    if it.current.is_none() && !it.waiting.is_empty() {
        let occurrence = it.waiting.remove(0);
        start(txn, &mut it, occurrence, firing, wall_ms)?;
    }
    if txn.has_news() {
        it.deferrals = 0;
        put(txn, &it.name, Some(&it));
    }
    // Cancelling the current work also writes the schedule, so it must come last.
    if let Some(id) = earlier {
        // The rollout's own time limit is in log time, and may be slightly later than the occurrence.
        rollouts::expire_for(txn, id, "the next occurrence of its schedule is due");
    }
    if let Some(id) = it.current.filter(|_| replaces) {
        rollouts::stop_for(txn, id, "a later occurrence has replaced it");
        tasks::stop_for(txn, id, "a later occurrence has replaced it");
        runs::cancel_by_grant(txn, id, REPLACED);
        if dispatch::dispatch(txn, id).is_some_and(|job| !job.state().is_terminal()) {
            Command::from(dispatch::Cancel {
                dispatch_id: id,
                reason: REPLACED.to_owned(),
            })
            .apply(txn)?;
        }
    }
    Ok(txn.has_news())
}

/// Handles the due occurrences and queues at most the latest. Returns whether the current work must be cancelled.
fn take_occurrence(txn: &mut Txn<'_>, it: &mut Schedule, firing: &Firing, wall_ms: u64) -> bool {
    let (at, late) = (firing.occurrence, wall_ms.saturating_sub(it.next_at));
    if late >= limits::OCCURRENCE_OVERDUE {
        txn.emit("schedule.overdue", &it.name, [("late_ms", late.to_string())]);
    }
    // Extend a gap that ends at the previous occurrence, so that consecutive skipped occurrences form one gap.
    if let Some(gap) = it.gaps.last_mut().filter(|gap| gap.to == it.settled_at) {
        gap.to = at - 1;
    }
    if firing.missed > 0 {
        let from = it.next_at;
        add_gap(it, Gap { from, to: at - 1 });
        let reason = if from <= it.restored_at {
            RESTORED
        } else {
            "it was missed, and a later one was due"
        };
        count_skipped(txn, it, from, firing.missed, reason);
    }
    it.due += firing.missed + 1;
    let is_busy = it.current.is_some() || !it.waiting.is_empty();
    // This occurrence ends the time limit of an earlier rollout, and waits for that unless jobs are still running.
    let is_ending = it.waiting.is_empty() && it.current.is_some_and(|id| super::rollouts::is_idle(txn, id));
    let refusal = match it.spec.overlap() {
        _ if at <= it.restored_at => Some(RESTORED),
        _ if wall_ms - at > it.spec.start_within => Some(TOO_LATE),
        Overlap::Forbid if is_busy && !is_ending => Some(BUSY),
        Overlap::QueueOne if it.waiting.iter().any(|one| !one.by_hand) => Some(QUEUE_TAKEN),
        _ => None,
    };
    (it.settled_at, it.next_at) = (at, firing.next_at);
    let occurrence = Waiting {
        at,
        by_hand: false,
        gap: Some(Gap { from: at, to: at }),
    };
    if let Some(reason) = refusal {
        skip(txn, it, occurrence, reason);
        return false;
    }
    if let Some(older) = it.waiting.iter().position(|one| !one.by_hand) {
        let older = it.waiting.remove(older);
        skip(txn, it, older, REPLACED);
    }
    it.waiting.push(occurrence);
    if is_busy {
        txn.emit("schedule.queued", &it.name, [("slot", at.to_string())]);
    }
    it.current.is_some() && !it.current_by_hand && it.spec.overlap() == Overlap::Replace
}

/// Starts an occurrence's work, or skips it with a reason. Only a stale policy decision is an error.
fn start(
    txn: &mut Txn<'_>,
    it: &mut Schedule,
    occurrence: Waiting,
    firing: &Firing,
    wall_ms: u64,
) -> Result<(), Reject> {
    let approved = it
        .approval_id
        .map_or(Some(true), |id| approvals::allows_schedule(txn, id, txn.now));
    let allowed =
        check_owner(txn, it).and_then(|()| approved.ok_or_else(|| stopped(it, "its approval has ended")));
    let id = new_id(txn, it, "work");
    let begin = |txn: &mut Txn<'_>| begin(txn, it, (id, occurrence.at), firing, wall_ms);
    match allowed.map(|allowed| allowed.then(|| txn.nested(&it.actor(), begin))) {
        Ok(Some(Ok(()))) => {
            (it.current, it.started) = (Some(id), it.started + 1);
            it.current_by_hand = occurrence.by_hand;
            remember(
                it,
                Occurrence {
                    at: occurrence.at,
                    work: Some(id),
                    outcome: String::new(),
                    only_absent: false,
                },
            );
            let detail = [
                ("slot", occurrence.at.to_string()),
                ("work", id.to_string()),
                ("by_hand", occurrence.by_hand.to_string()),
            ];
            txn.emit("schedule.fired", &it.name, detail);
        }
        Ok(Some(Err(reject))) if reject.kind() == Code::VerdictStale && it.deferrals < DEFERRALS => {
            return Err(reject);
        }
        Ok(Some(Err(reject))) => {
            skip(
                txn,
                it,
                occurrence,
                &format!("{}: {}", reject.code(), reject.stored_message()),
            );
            count_failure(txn, it);
        }
        Ok(None) => {
            it.undecided_at = it.undecided_at.max(occurrence.at);
            skip(txn, it, occurrence, "its approval was not decided");
        }
        Err(reject) => {
            skip(txn, it, occurrence, &reject.stored_message());
            pause(txn, it, &reject.stored_message());
        }
    }
    Ok(())
}

pub(super) fn work(target: Target, id: Id) -> Command {
    match target {
        Target::Job(job) => Submit {
            dispatch_id: id,
            ..job
        }
        .into(),
        Target::Run(run) => StartRun { run_id: id, ..run }.into(),
    }
}

fn begin(
    txn: &mut Txn<'_>,
    it: &Schedule,
    (id, at): (Id, u64),
    firing: &Firing,
    wall_ms: u64,
) -> Result<(), Reject> {
    rights::act_for(txn, Kind::Schedule, &it.name);
    if firing.is_claimed {
        return Err(stopped(
            it,
            "a deployment keeps its bundle on its nodes, and would undo the change",
        ));
    }
    if let Some(template) = &it.spec.task {
        let start = tasks::Start {
            task_id: id,
            driver: 0,
            ..(**template).clone()
        };
        let occasion = tasks::Occasion {
            schedule: it.name.clone(),
            at,
            zone: it.spec.zone.clone(),
        };
        return tasks::start_for(txn, &start, occasion);
    }
    if let Some(template) = &it.spec.rollout {
        let mut start = super::rollouts::start_of(txn, it, template, id, wall_ms);
        start.parameters.clone_from(&firing.parameters);
        return Command::from(start).apply(txn).map(drop);
    }
    let mut target = it
        .spec
        .target
        .clone()
        .ok_or_else(|| stopped(it, "it has no work"))?;
    target.policy_decision().clone_from(&firing.policy_decision);
    if let Target::Job(job) = &mut target {
        if firing.is_downgrade {
            return Err(stopped(
                it,
                "its node has a newer version than the one that it installs",
            ));
        }
        job.supersedes.clone_from(&firing.supersedes);
        job.parameters.clone_from(&firing.parameters);
        crate::teams::check_device(
            txn,
            crate::teams::limit_of(txn, txn.actor).as_ref(),
            job.device_id,
        )?;
    }
    if let Some(approval_id) = it.approval_id {
        approvals::grant_for_schedule(txn, approval_id, new_id(txn, it, "grant"), id, &it.owner)?;
    }
    work(target, id).apply(txn)?;
    let schedule = it.name.clone();
    if let Some(job) = dispatch::dispatch(txn, id) {
        txn.put(&tables::DISPATCHES, id, &Dispatch { schedule, ..job });
    } else if let Some(run) = runs::run(txn, id) {
        txn.put(&tables::RUNS, id, &Run { schedule, ..run });
    }
    Ok(())
}

pub(super) fn stopped(it: &Schedule, cause: &str) -> Reject {
    Reject::new(Code::ScheduleCannotStart, [&it.name, &cause])
}

/// Rejects a schedule whose owner has lost the right to start its work directly.
pub(super) fn check_owner(txn: &Txn<'_>, it: &Schedule) -> Result<(), Reject> {
    const SUSPENDED: &str = "the right that it was made with has ended, and only its owner can resume it";
    // After an outage, an overdue occurrence can come before the leader has acted on the owner's expiry.
    let has_expired =
        || crate::access::operator(txn, &it.owner).is_some_and(|owner| owner.check_access(txn.now).is_err());
    loss_of_rights(txn, &it.owner, it.token, it.set_at, txn.now)
        .or_else(|| has_expired().then_some("the access of its owner has expired"))
        .or_else(|| super::rights::is_suspended(txn, it).then_some(SUSPENDED))
        .map_or(Ok(()), |cause| Err(stopped(it, cause)))
}

fn remember(it: &mut Schedule, occurrence: Occurrence) {
    if it.history.len() >= limits::OCCURRENCES_KEPT {
        // Keep the occurrence in progress, however many later ones are skipped.
        it.history.remove(usize::from(it.history[0].outcome.is_empty()));
    }
    it.history.push(occurrence);
}

/// Adds a gap, merging it with adjacent or overlapping gaps. Drops the oldest gap if there are too many.
pub(super) fn add_gap(it: &mut Schedule, gap: Gap) {
    if gap.from > gap.to {
        return;
    }
    let first = it.gaps.partition_point(|one| one.to.saturating_add(1) < gap.from);
    let end = it
        .gaps
        .partition_point(|one| one.from <= gap.to.saturating_add(1));
    let joined = it.gaps.drain(first..end).fold(gap, |a, b| Gap {
        from: a.from.min(b.from),
        to: a.to.max(b.to),
    });
    it.gaps.insert(first, joined);
    if it.gaps.len() > limits::OCCURRENCE_GAPS {
        it.gaps.remove(0);
    }
}

pub(super) fn skip(txn: &mut Txn<'_>, it: &mut Schedule, occurrence: Waiting, reason: &str) {
    if let Some(gap) = occurrence.gap {
        add_gap(it, gap);
    }
    count_skipped(txn, it, occurrence.at, 1, reason);
}

/// Records `count` skipped occurrences, starting at `at`.
pub(super) fn count_skipped(txn: &mut Txn<'_>, it: &mut Schedule, at: u64, count: u64, reason: &str) {
    let reason = check::cut(reason.to_owned(), limits::REASON_MAX);
    it.skipped += count;
    let outcome = if count > 1 {
        format!("{reason} ({count} slots)")
    } else {
        reason.clone()
    };
    remember(
        it,
        Occurrence {
            at,
            work: None,
            outcome,
            only_absent: false,
        },
    );
    txn.emit(
        "schedule.skipped",
        &it.name,
        [
            ("slot", at.to_string()),
            ("count", count.to_string()),
            ("reason", reason),
        ],
    );
}

pub(super) fn drop_waiting(txn: &mut Txn<'_>, it: &mut Schedule, reason: &str) {
    for occurrence in std::mem::take(&mut it.waiting) {
        skip(txn, it, occurrence, reason);
    }
}

pub(super) fn pause(txn: &mut Txn<'_>, it: &mut Schedule, reason: &str) {
    drop_waiting(txn, it, "the schedule was paused");
    if it.paused.is_empty() {
        reason.clone_into(&mut it.paused);
        txn.emit("schedule.paused", &it.name, [("reason", it.paused.clone())]);
    }
}

fn count_failure(txn: &mut Txn<'_>, it: &mut Schedule) {
    it.failures = it.failures.saturating_add(1);
    if (1..=it.failures).contains(&it.spec.pause_after) {
        pause(txn, it, &format!("failures in a row: {}", it.failures));
    }
}

/// Called when a job, run, rollout or task of the schedule `name` finishes in this state.
pub(crate) fn on_end(txn: &mut Txn<'_>, name: &str, work: Id, state: &str) {
    let Some(mut it) = schedule(txn, name).filter(|it| it.current == Some(work)) else {
        return;
    };
    it.current = None;
    if let Some(occurrence) = it
        .history
        .iter_mut()
        .find(|occurrence| occurrence.work == Some(work))
    {
        state.clone_into(&mut occurrence.outcome);
    }
    match state {
        "succeeded" => it.failures = 0,
        "cancelled" => {}
        _ => count_failure(txn, &mut it),
    }
    put(txn, name, Some(&it));
}

/// After a restore, skips waiting occurrences and flags all earlier ones, as the old cluster may have started them.
pub(crate) fn on_restore(txn: &mut Txn<'_>) {
    for mut it in schedules(txn, "", usize::MAX) {
        it.restored_at = u64::MAX;
        drop_waiting(txn, &mut it, RESTORED);
        put(txn, &it.name, Some(&it));
    }
}

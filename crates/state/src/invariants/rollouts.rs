//! Invariant checks for rollouts, their targets and their indexes.

use std::collections::BTreeMap;

use super::{Findings, Keys, all, indexed, keys};
use crate::read::Read;
use crate::rollouts::{self, Counts, Retries, Rollout, State, Target, TargetState};
use crate::tables::{self, Text};
use crate::{dispatch, nodes};

#[derive(Default)]
struct Expected {
    queued: Keys,
    blocked: Keys,
    silent: Keys,
    groups: usize,
    running: usize,
}

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    const INDEXED: &str = "rollouts are indexed";
    let (mut expected, known) = (Expected::default(), rollouts::all(r));
    for it in &known {
        check_one(r, it, &mut expected, findings);
    }
    indexed(r, &tables::TARGETS_QUEUED, &expected.queued, findings);
    indexed(r, &tables::TARGETS_BLOCKED, &expected.blocked, findings);
    indexed(r, &tables::TARGETS_SILENT, &expected.silent, findings);
    findings.equal(
        INDEXED,
        "groups",
        keys(r, &tables::TARGET_GROUPS).len(),
        expected.groups,
    );
    let mut open = rollouts::totals(r).open;
    open.sort();
    let should = known.iter().filter(|it| it.state().is_open()).map(|it| it.id);
    findings.equal(INDEXED, "open rollouts", open, should.collect());
    let jobs = all(r, &tables::DISPATCHES)
        .into_iter()
        .filter(|job| job.rollout.is_some());
    findings.equal(
        "a running target has one job",
        "jobs",
        jobs.count(),
        expected.running,
    );
    let stored = keys(r, &tables::ROLLOUTS).len();
    findings.equal(INDEXED, "inputs", keys(r, &tables::ROLLOUT_INPUTS).len(), stored);
    for of in all(r, &tables::ROLLOUT_UNREPORTED) {
        findings.expect(INDEXED, tables::ROLLOUTS.has(r, of.rollout_id), || {
            format!("{of:?}")
        });
    }
}

fn check_one(r: &dyn Read, it: &Rollout, expected: &mut Expected, findings: &mut Findings) {
    const PACE: &str = "a rollout keeps to its pace";
    let name = || format!("{it:?}");
    let (mut counts, mut places) = (Counts::default(), BTreeMap::<&str, u32>::new());
    let (targets, mut retries) = (rollouts::targets(r, it.id, None, usize::MAX), Retries::default());
    for target in &targets {
        counts.count(target, 1);
        retries.count(target, it.resumes, 1);
        check_target(r, it, target, findings);
        let id = target.device_id;
        if target.is_queued() {
            expected
                .queued
                .insert(tables::TARGETS_QUEUED.key((it.id, id))[1..].to_vec());
        }
        if let Some(at) = target.timer() {
            let key = tables::TARGETS_SILENT.key((it.id, at, id));
            expected.silent.insert(key[1..].to_vec());
        }
        if let Some(group) = target.blocked_in() {
            let key = tables::TARGETS_BLOCKED.key((it.id, Text(group), id));
            expected.blocked.insert(key[1..].to_vec());
        }
        if let Some(group) = target.place() {
            *places.entry(group).or_default() += 1;
        }
    }
    findings.equal("targets are counted", &it.name, it.counts, counts);
    findings.equal(
        "retries are counted",
        &it.name,
        it.retries.unwrap_or_default(),
        retries,
    );
    expected.running += counts.running as usize;
    expected.groups += places.len();
    let limit = it.pace.per_label.as_ref().map_or(0, |per_label| per_label.limit);
    for (group, taken) in &places {
        let stored = tables::TARGET_GROUPS.get(r, (it.id, Text(group)));
        findings.equal("targets are counted", group, stored, Some(u64::from(*taken)));
        // A missing node takes back its place even if the group is full.
        let missing = targets
            .iter()
            .filter(|it| it.is_missing && it.place() == Some(*group));
        findings.expect(PACE, *taken <= limit + missing.count() as u32, name);
    }
    let is_full = |group| places.get(group) >= Some(&limit);
    let mut waiting = targets.iter().filter_map(Target::blocked_in);
    findings.expect("a target waits only for a full group", waiting.all(is_full), name);
    findings.expect(PACE, counts.running <= it.pace.max_in_flight, name);
    findings.expect(PACE, counts.started <= it.wave_end(), name);
    check_approval(r, it, findings);
    findings.expect(PACE, it.has_begun || counts.started == 0, name);
    let failures = it.new_failures();
    let is_over = it.failures_allowed().is_some_and(|allowed| failures > allowed);
    let is_running = it.state() == State::Running && it.sweep.is_none();
    findings.expect(
        "a rollout pauses at its threshold",
        !(is_over && is_running),
        name,
    );
    let is_done = counts.pending == 0 && it.is_quiet() && it.ended_at != 0;
    findings.expect(
        "a finished rollout has no open target",
        it.state().is_open() != is_done,
        name,
    );
    findings.expect(
        "a rollout succeeds only if every target does",
        has_true_outcome(it, counts),
        name,
    );
}

fn has_true_outcome(rollout: &Rollout, counts: Counts) -> bool {
    let is_success = counts.succeeded > 0 && counts.succeeded == counts.total();
    match rollout.state() {
        State::Succeeded => is_success || rollout.has_served_without_failure(),
        state => state.is_open() || !is_success,
    }
}

fn check_approval(r: &dyn Read, it: &Rollout, findings: &mut Findings) {
    use crate::approvals::{ApprovalState, approval};
    let found = it.approval_id.and_then(|id| approval(r, id));
    let is_pending = found
        .as_ref()
        .is_some_and(|found| found.state() == ApprovalState::Pending);
    let waits = it.state() == State::AwaitingApproval;
    findings.expect("a rollout waits with its approval", waits == is_pending, || {
        format!("{it:?}")
    });
    let is_allowed = found.is_some_and(|found| {
        let is_in_effect = found.state() == ApprovalState::Allowed && found.over_at == u64::MAX;
        is_in_effect && found.decided_by != found.requested_by
    });
    let needs_it = it.approval_id.is_some() && it.has_begun && it.state().is_open() && !it.is_cancelled;
    findings.expect("a second person allows a rollout", needs_it == is_allowed, || {
        format!("{it:?}")
    });
}

fn check_target(r: &dyn Read, it: &Rollout, target: &Target, findings: &mut Findings) {
    let name = || format!("{} {target:?}", it.name);
    let job = target.dispatch_id.and_then(|id| dispatch::dispatch(r, id));
    let has_job = job.is_some_and(|job| job.rollout.is_some_and(|of| of.rollout_id == it.id));
    let is_running = target.state() == TargetState::Running;
    findings.expect("a running target has one job", is_running == has_job, name);
    let has_place = it.pace.per_label.is_none() || target.place().is_some();
    findings.expect("a running target has a place", !is_running || has_place, name);
    if target.state() <= TargetState::Running {
        let is_offline = nodes::node(r, target.device_id).is_none_or(|node| node.session.is_none());
        findings.expect("a target follows its node", target.is_offline == is_offline, name);
    }
    let is_idle = target.state() == TargetState::Pending && target.is_offline && !target.is_missing;
    findings.expect(
        "an offline target has no place",
        !is_idle || target.group.is_none(),
        name,
    );
    let mut outputs = target.output.iter().chain(&target.log_tail);
    let are_kept = outputs.all(|key| tables::ROLLOUT_OUTPUTS.has(r, (it.id, *key)));
    findings.expect("a target keeps its result", are_kept, name);
}

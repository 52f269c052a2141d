//! Sorts a history's operations by rollout, and joins the nodes' records of each job. Times are the history's.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;

use super::operator::Change;
use super::{BEGAN, ENDED, End, GET, START, Spec, TARGETS, Target};
use crate::evidence::{Rows, field, number, text};
use crate::{Kind, Op};

/// Everything that the history shows of one rollout.
pub(super) struct Rollout<'a> {
    pub(super) name: &'a str,
    pub(super) spec: Spec,
    /// The acknowledged start, or else the first attempt.
    pub(super) start: Op<'a>,
    pub(super) changes: Vec<Requested>,
    /// The successful reads of the state, in order.
    pub(super) states: Vec<(Op<'a>, &'a str)>,
    /// The successful reads of the targets, in order.
    pub(super) listings: Vec<(Op<'a>, Vec<Target>)>,
    /// The jobs that reached a node, by id. A check's input names no rollout, so only listed checks are here.
    pub(super) jobs: BTreeMap<&'a str, Job<'a>>,
    /// The ids of the listed jobs that the cluster finished without a result.
    pub(super) abandoned: BTreeSet<String>,
}

/// All attempts to make one change, under one request id.
pub(super) struct Requested {
    pub(super) change: Change,
    /// When the first attempt was sent.
    pub(super) from: u64,
    /// The time by which the change took effect, if it did; `None` if it certainly did not.
    pub(super) by: Option<u64>,
}

/// A job as its node recorded it.
#[derive(Clone)]
pub(super) struct Job<'a> {
    pub(super) device: &'a str,
    pub(super) is_check: bool,
    /// Whether the cluster finished the job without a result.
    pub(super) is_abandoned: bool,
    /// Never empty.
    pub(super) attempts: Vec<Attempt<'a>>,
}

/// One delivery of a job.
#[derive(Clone)]
pub(super) struct Attempt<'a> {
    pub(super) began: Op<'a>,
    number: u64,
    /// The time and the outcome; `None` if the node lost the job.
    pub(super) end: Option<(u64, End)>,
}

impl<'a> Job<'a> {
    pub(super) fn began(&self) -> &Op<'a> {
        &self.attempts[0].began
    }

    /// The last time at which the node certainly had the job.
    pub(super) fn until(&self) -> u64 {
        let last = |it: &Attempt<'_>| it.end.map_or(it.began.invoke.time, |(time, _)| time);
        self.attempts.iter().map(last).max().unwrap_or(0)
    }

    /// The outcome of the last attempt.
    pub(super) fn outcome(&self) -> Option<End> {
        Some(self.attempts.last()?.end?.1)
    }
}

impl<'a> Rollout<'a> {
    /// The changes of these kinds that may have taken effect, each with the period in which it did.
    pub(super) fn periods(&self, kinds: &[Change]) -> Vec<(u64, u64)> {
        let of_kind = self.changes.iter().filter(|it| kinds.contains(&it.change));
        of_kind.filter_map(|it| Some((it.from, it.by?))).collect()
    }

    /// The jobs that ran the rollout's capability on this node.
    pub(super) fn jobs_on(&self, device: &str) -> Vec<&Job<'a>> {
        let jobs = self.jobs.values();
        jobs.filter(|job| !job.is_check && job.device == device).collect()
    }
}

fn parsed<T: DeserializeOwned>(op: &Op<'_>, name: &str) -> Result<T, String> {
    T::deserialize(field(op, name)).map_err(|error| format!("event {}: {name}: {error}", op.invoke.index))
}

/// Returns the rollouts whose start was attempted, and the journal.
pub(super) fn read<'a>(ops: &[Op<'a>]) -> Result<(Vec<Rollout<'a>>, Rows), String> {
    let journal = Rows::of(ops)?.filter(|rows| rows.whole);
    let journal = journal.ok_or("the journal was not read to its end")?;
    let abandoned: BTreeSet<&str> = journal
        .of_action("rollout.job")
        .filter(|row| row.detail("event") == "finished")
        .map(|row| row.detail("job"))
        .collect();
    let jobs = jobs(ops, &abandoned)?;
    let mut by_name: BTreeMap<&str, Vec<Op<'a>>> = BTreeMap::new();
    for op in ops.iter().filter(|op| op.invoke.f.starts_with("rollout-")) {
        let name = field(op, "rollout").as_str();
        by_name.entry(name.unwrap_or_default()).or_default().push(*op);
    }
    let mut all = Vec::new();
    for (name, ops) in by_name {
        let ok = |f: &'static str| ops.iter().filter(move |op| op.invoke.f == f && op.is_ok());
        let Some(start) = ok(START).chain(ops.iter().find(|op| op.invoke.f == START)).next() else {
            continue;
        };
        let states = ok(GET).map(|op| Ok((*op, text(op, "state")?)));
        let listings = ok(TARGETS).map(|op| Ok((*op, parsed::<Vec<Target>>(op, "targets")?)));
        let listings: Vec<_> = listings.collect::<Result<_, String>>()?;
        let targets = listings.iter().flat_map(|(_, targets)| targets);
        let mut ids: BTreeSet<&str> = targets.map(|target| target.job_id.as_str()).collect();
        ids.extend(ok(BEGAN).filter_map(|op| field(op, "job").as_str()));
        let known = ids.iter().filter_map(|id| jobs.get_key_value(*id));
        all.push(Rollout {
            name,
            spec: parsed(start, "spec")?,
            start: *start,
            changes: changes(&ops),
            states: states.collect::<Result<_, String>>()?,
            jobs: known.map(|(id, job)| (*id, job.clone())).collect(),
            abandoned: ids.intersection(&abandoned).map(|id| (*id).to_owned()).collect(),
            listings,
        });
    }
    Ok((all, journal))
}

fn jobs<'a>(ops: &[Op<'a>], abandoned: &BTreeSet<&str>) -> Result<BTreeMap<&'a str, Job<'a>>, String> {
    let mut jobs: BTreeMap<&str, Job<'a>> = BTreeMap::new();
    for op in ops
        .iter()
        .filter(|op| [BEGAN, ENDED].contains(&op.invoke.f.as_str()))
    {
        let (id, number) = (text(op, "job")?, number(op, "attempt")?);
        if op.invoke.f == BEGAN {
            let job = jobs.entry(id).or_insert(Job {
                device: text(op, "device")?,
                is_check: text(op, "rollout")?.is_empty(),
                is_abandoned: abandoned.contains(id),
                attempts: Vec::new(),
            });
            job.attempts.push(Attempt {
                began: *op,
                number,
                end: None,
            });
        } else {
            let attempt = jobs.get_mut(id).and_then(|job| job.attempts.last_mut());
            let attempt = attempt.filter(|attempt| attempt.number == number);
            let attempt = attempt.ok_or_else(|| format!("event {}: the job has not begun", op.start()))?;
            attempt.end = Some((op.invoke.time, parsed(op, "outcome")?));
        }
    }
    Ok(jobs)
}

fn changes(ops: &[Op<'_>]) -> Vec<Requested> {
    let mut by_request: BTreeMap<Option<&str>, Requested> = BTreeMap::new();
    for op in ops {
        let Some(change) = Change::ALL.into_iter().find(|it| it.f() == op.invoke.f) else {
            continue;
        };
        let (from, by) = (op.invoke.time, None);
        let requested = by_request.entry(op.invoke.request.as_deref());
        let requested = requested.or_insert(Requested { change, from, by });
        // A request takes effect at most once, so an acknowledgement also settles its earlier attempts.
        if op.kind() != Kind::Fail {
            let by = op.returned().unwrap_or(u64::MAX);
            requested.by = Some(requested.by.map_or(by, |earlier| earlier.min(by)));
        }
    }
    by_request.into_values().collect()
}

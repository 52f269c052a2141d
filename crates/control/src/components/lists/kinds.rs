//! Describes each kind of record that can be listed ([`Kind`]), and scans its table or index.

use std::ops::ControlFlow;

use palyra_state::approvals::{self, ApprovalState};
use palyra_state::dispatch::State;
use palyra_state::nodes::NodeStatus;
use palyra_state::runs::{LeaseState, RunState};
use palyra_state::workers::Lifecycle;
use palyra_state::{Id, Read, tables};

use super::directory::{Entry, Shown, read_all};
use super::{Collector, Item};

pub(super) const CORDONED: &str = "cordoned";
pub(super) const REMOVED: &str = "removed";

/// The name of a group of states, such as `open`, and its membership test.
type Group = (&'static str, fn(&str) -> bool);

/// The facts about one kind of record that a list needs.
pub(crate) struct Kind {
    pub(crate) plural: &'static str,
    /// The name of the request field that filters by state.
    pub(super) field: &'static str,
    states: fn() -> Vec<&'static str>,
    /// Extra states, such as `cordoned`, that a record may have besides its main state.
    flags: &'static [&'static str],
    /// The default state filter, used when the query has none.
    pub(super) usual: &'static str,
    group: Option<Group>,
    pub(super) has_node: bool,
    /// The prefix of the index rows that hold the ids of one state.
    by_state: fn(&str) -> Option<Vec<u8>>,
    /// The prefix of the index rows that hold the ids of one node's records.
    by_node: Option<fn(Id) -> Vec<u8>>,
    pub(super) source: Source,
}

/// Where a list reads its records from, and the function that converts each record to an [`Item`].
pub(super) enum Source {
    Table {
        prefix: fn() -> Vec<u8>,
        offer: fn(&[u8], &mut Collector<'_>) -> ControlFlow<()>,
    },
    Directory {
        offer: fn(&Entry, &mut Collector<'_>) -> ControlFlow<()>,
    },
}

impl Kind {
    pub(super) fn all_states(&self) -> Vec<&'static str> {
        [&(self.states)(), self.flags].concat()
    }

    /// Returns the states that a word stands for. Empty for an unknown word.
    pub(super) fn states_of(&self, word: &str) -> Vec<&'static str> {
        let mut states = self.all_states();
        let group = self.group.filter(|(name, _)| *name == word);
        states
            .retain(|state| word == "all" || word == *state || group.is_some_and(|(_, holds)| holds(state)));
        states
    }

    pub(super) fn index_of(&self, state: &str) -> Option<Vec<u8>> {
        (self.by_state)(state)
    }
}

pub(crate) static NODES: Kind = Kind {
    plural: "nodes",
    field: "status",
    states: || NodeStatus::ALL.map(NodeStatus::as_str).to_vec(),
    flags: &[CORDONED],
    usual: "all",
    group: None,
    has_node: true,
    by_state: |state| Some(tables::NODES_BY_STATUS.key(NodeStatus::parse(state)? as u32)),
    by_node: None,
    source: Source::Directory {
        offer: Entry::offer_node,
    },
};

pub(crate) static DEVICES: Kind = Kind {
    plural: "devices",
    field: "status",
    states: || vec!["trusted", "revoked", REMOVED],
    flags: &[],
    usual: "known",
    group: Some(("known", |state| state != REMOVED)),
    has_node: true,
    by_state: |state| (state == REMOVED).then(|| tables::BANS.key(())),
    by_node: None,
    source: Source::Directory {
        offer: Entry::offer_device,
    },
};

pub(crate) static JOBS: Kind = Kind {
    plural: "jobs",
    field: "state",
    states: || State::ALL.map(State::as_str).to_vec(),
    flags: &[],
    usual: "all",
    group: Some(("open", |state| {
        State::parse(state).is_some_and(|state| !state.is_terminal())
    })),
    has_node: true,
    by_state: |state| Some(tables::DISPATCHES_BY_STATE.key(State::parse(state)? as u32)),
    by_node: Some(|node| tables::DISPATCHES_OF.key(node)),
    source: Source::Table {
        prefix: || tables::DISPATCHES.key(()),
        offer: job,
    },
};

pub(crate) static RUNS: Kind = Kind {
    plural: "runs",
    field: "state",
    states: || RunState::ALL.map(RunState::as_str).to_vec(),
    flags: &[],
    usual: "all",
    group: Some(("open", |state| {
        RunState::parse(state).is_some_and(|state| !state.is_terminal())
    })),
    has_node: true,
    by_state: |state| Some(tables::RUNS_BY_STATE.key(RunState::parse(state)? as u32)),
    by_node: None,
    source: Source::Table {
        prefix: || tables::RUNS.key(()),
        offer: run,
    },
};

pub(crate) static WORKERS: Kind = Kind {
    plural: "workers",
    field: "lifecycle",
    states: || Lifecycle::ALL.map(Lifecycle::as_str).to_vec(),
    flags: &[CORDONED],
    usual: "all",
    group: None,
    has_node: true,
    by_state: |state| Some(tables::WORKERS_BY_LIFECYCLE.key(Lifecycle::parse(state)? as u32)),
    by_node: None,
    source: Source::Table {
        prefix: || tables::WORKERS.key(()),
        offer: worker,
    },
};

pub(crate) static LEASES: Kind = Kind {
    plural: "leases",
    field: "state",
    states: || LeaseState::ALL.map(LeaseState::as_str).to_vec(),
    flags: &[],
    usual: "live",
    group: Some(("live", |state| state != LeaseState::Ended.as_str())),
    has_node: true,
    by_state: |_| None,
    by_node: None,
    source: Source::Table {
        prefix: || tables::LEASES.key(()),
        offer: lease,
    },
};

pub(crate) static APPROVALS: Kind = Kind {
    plural: "approvals",
    field: "state",
    states: || ApprovalState::ALL.map(ApprovalState::as_str).to_vec(),
    flags: &[],
    usual: "pending",
    group: None,
    has_node: false,
    by_state: |state| {
        // An expired approval stays indexed as pending until its expiry is committed, so that index is incomplete.
        let state = ApprovalState::parse(state).filter(|state| *state != ApprovalState::Expired)?;
        Some(tables::APPROVALS_BY_STATE.key(state as u32))
    },
    by_node: None,
    source: Source::Table {
        prefix: || tables::APPROVALS.key(()),
        offer: approval,
    },
};

fn job(value: &[u8], to: &mut Collector<'_>) -> ControlFlow<()> {
    let mut job = tables::DISPATCHES.decode(value);
    let error = job.error.take().unwrap_or_default();
    to.offer(&Item {
        id: job.id,
        name: &job.capability,
        state: job.state().as_str(),
        created: job.submitted_at,
        changed: job.submitted_at.max(job.assigned_at).max(job.ended_at),
        texts: &[&job.submitted_by, &job.reason, &error.code, &error.message],
        node_id: Some(job.device_id),
        ..Item::default()
    })
}

fn run(value: &[u8], to: &mut Collector<'_>) -> ControlFlow<()> {
    let mut run = tables::RUNS.decode(value);
    let error = run.error.take().unwrap_or_default();
    to.offer(&Item {
        id: run.id,
        name: &run.tool,
        state: run.state().as_str(),
        created: run.submitted_at,
        changed: run
            .submitted_at
            .max(run.lease_id.map_or(0, Id::time_ms))
            .max(run.ended_at),
        texts: &[&run.requested_by, &run.reason, &error.code, &error.message],
        node_id: run.worker_id,
        ..Item::default()
    })
}

fn worker(value: &[u8], to: &mut Collector<'_>) -> ControlFlow<()> {
    let worker = tables::WORKERS.decode(value);
    let node = Entry::read(to.view, worker.id);
    let mut texts = vec![node.as_ref().map_or("", Entry::details), &worker.lifecycle_reason];
    let holds = [&worker.quarantine, &worker.drain, &worker.failure];
    texts.extend(holds.into_iter().flatten().map(|hold| hold.reason.as_str()));
    texts.extend(
        worker
            .attested
            .iter()
            .flat_map(|attested| &attested.tools)
            .map(String::as_str),
    );
    to.offer(&Item {
        id: worker.id,
        name: node.as_ref().map_or("", Entry::name),
        state: worker.lifecycle().as_str(),
        flag: worker.cordoned.then_some(CORDONED),
        created: worker.registered_at,
        changed: worker.lifecycle_since,
        texts: &texts,
        node_id: Some(worker.id),
        node: node.as_ref(),
    })
}

fn lease(value: &[u8], to: &mut Collector<'_>) -> ControlFlow<()> {
    let lease = tables::LEASES.decode(value);
    to.offer(&Item {
        id: lease.id,
        name: &lease.tool,
        state: lease.state().as_str(),
        created: lease.granted_at,
        changed: lease
            .granted_at
            .max(lease.accepted_at)
            .max(lease.ending_at)
            .max(lease.ended_at),
        texts: &[&lease.ended_by, lease.end_reason().as_str()],
        node_id: Some(lease.worker_id),
        ..Item::default()
    })
}

fn approval(value: &[u8], to: &mut Collector<'_>) -> ControlFlow<()> {
    let it = tables::APPROVALS.decode(value);
    if to.query.subject.is_some_and(|subject| subject != it.subject()) {
        return ControlFlow::Continue(());
    }
    let has_address = to.query.is_viewer && it.subject() == approvals::Subject::Pairing;
    to.offer(&Item {
        id: it.id,
        name: &it.prompt.title,
        state: approvals::approval_status(&it, to.now).as_str(),
        created: it.requested_at,
        changed: it.requested_at.max(it.decided_at),
        texts: &[
            if has_address { "" } else { &it.prompt.summary },
            &it.note,
            &it.tool,
            &it.session,
            &it.requested_by,
            &it.decided_by,
            &it.reason,
        ],
        ..Item::default()
    })
}

/// Passes every candidate record to the collector, from the narrowest source: given ids, the directory, an index, or
/// the table.
pub(super) fn walk(to: &mut Collector<'_>, entries: Option<Shown<'_>>) {
    let (view, query) = (to.view, to.query);
    let (kind, descending) = (query.kind, query.order.descending);
    let after = query
        .after
        .as_deref()
        .filter(|_| query.stops_early())
        .and_then(Id::from_slice);
    if let Some(ids) = &query.ids {
        return each(ids.iter(), descending, |id| offer_id(*id, to));
    }
    let by_node = kind.by_node.zip(query.node).map(|(prefix, node)| prefix(node));
    let index = by_node.or_else(|| kind.index_of(query.only_state()?));
    match (&kind.source, entries, index) {
        (Source::Directory { offer }, Some(entries), _) => {
            each(entries.iter(after, descending), descending, |entry| {
                offer(entry, to)
            });
        }
        (_, _, Some(index)) => scan(view, &index, after, descending, &mut |id, _| offer_id(id, to)),
        (Source::Directory { offer }, None, None) => {
            let _ = read_all(view, after, descending, &mut |entry| offer(&entry, to));
        }
        (Source::Table { prefix, offer }, _, None) => {
            scan(view, &prefix(), after, descending, &mut |_, value| {
                offer(value, to)
            });
        }
    }
}

fn offer_id(id: Id, to: &mut Collector<'_>) -> ControlFlow<()> {
    let flow = match to.query.kind.source {
        Source::Directory { offer } => Entry::read(to.view, id).map(|entry| offer(&entry, to)),
        Source::Table { prefix, offer } => {
            let value = to.view.get(&[&prefix()[..], &id.to_bytes()].concat());
            value.map(|value| offer(&value, to))
        }
    };
    flow.unwrap_or(ControlFlow::Continue(()))
}

fn each<T>(
    mut items: impl DoubleEndedIterator<Item = T>,
    descending: bool,
    visit: impl FnMut(T) -> ControlFlow<()>,
) {
    let _ = if descending {
        items.rev().try_for_each(visit)
    } else {
        items.try_for_each(visit)
    };
}

/// Visits the rows whose key is `prefix` followed by an id, starting after `after`.
pub(super) fn scan(
    view: &dyn Read,
    prefix: &[u8],
    after: Option<Id>,
    descending: bool,
    visit: &mut dyn FnMut(Id, &[u8]) -> ControlFlow<()>,
) {
    let end = [prefix, &[u8::MAX; size_of::<Id>() + 1]].concat();
    let mut row = |key: &[u8], value: &[u8]| {
        Id::from_slice(&key[prefix.len()..]).map_or(ControlFlow::Continue(()), |id| visit(id, value))
    };
    match (after, descending) {
        (None, false) => view.scan(prefix, &end, &mut row),
        (None, true) => view.scan_rev(prefix, &end, &mut row),
        (Some(id), false) => view.scan(&[prefix, &id.to_bytes(), &[0]].concat(), &end, &mut row),
        (Some(id), true) => view.scan_rev(prefix, &[prefix, &id.to_bytes()].concat(), &mut row),
    }
}

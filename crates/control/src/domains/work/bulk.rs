//! Bulk actions: runs the same command once for each selected record.
//!
//! A dry run applies the command to a view and discards the writes. A retried request changes no target twice. An empty
//! selection is an error, and never selects everything. A call can also fail with [`Error::Unknown`].

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use palyra_proto::access::v1::StoppedRecord;
use palyra_proto::bulk::v1::{BulkRequest, BulkResponse, BulkResult};
use palyra_proto::common::v1::{self as common, Page};
use palyra_proto::common::v1::{ReadInfo, WriteInfo};
use palyra_replica::View;
use palyra_state::clock::ProposerClocks;
use palyra_state::{
    Actor, Code, Command, Digest, Envelope, Id, Position, Read, Reject, Reply, dispatch, identity, limits,
    nodes, runs, teams, vault, workers,
};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::BULK_PROPOSALS;
use crate::base::selector::name_of;
use crate::base::{convert, labels, selector};
use crate::components::lists::{Hit, Kind, Query, kinds};
use crate::control::Control;
use crate::domains::identity::access::stopped_info;
use crate::domains::work::deployments::{self, secrets_to_rotate};

const CHANGED: &str = "changed";
const UNCHANGED: &str = "unchanged";
const SKIPPED: &str = "skipped";
const REFUSED: &str = "refused";

/// The kind of record that a bulk action applies to.
struct Targets {
    kind: &'static Kind,
    resolve: fn(&dyn Read, &str) -> Result<Id, Error>,
    /// The states that are selected when the request names neither states nor ids.
    usual: &'static str,
}

static NODES: Targets = Targets {
    kind: &kinds::NODES,
    resolve: selector::node,
    usual: "all",
};
static DEVICES: Targets = Targets {
    kind: &kinds::DEVICES,
    resolve: selector::device,
    usual: "trusted",
};
static WORKERS: Targets = Targets {
    kind: &kinds::WORKERS,
    resolve: selector::worker,
    usual: "all",
};
static JOBS: Targets = Targets {
    kind: &kinds::JOBS,
    resolve: selector::dispatch_id,
    usual: "open",
};
static RUNS: Targets = Targets {
    kind: &kinds::RUNS,
    resolve: selector::run_id,
    usual: "open",
};

/// Makes the command for one target.
type Make = fn(Id, &BulkRequest) -> Command;

/// Describes the last of a call's writes, given the index at which a read sees them all.
fn write_at(read: ReadInfo) -> WriteInfo {
    WriteInfo {
        index: read.index,
        served_by: read.served_by,
        ..WriteInfo::default()
    }
}

impl Control {
    /// Cordons the selected nodes, so that they get no new work.
    pub async fn cordon_nodes(&self, caller: &Caller, request: BulkRequest) -> Result<BulkResponse, Error> {
        let make: Make = |device_id, request| {
            let reason = request.reason.clone();
            nodes::Cordon { device_id, reason }.into()
        };
        self.bulk(caller, request, &NODES, make).await
    }

    /// Uncordons the selected nodes.
    pub async fn uncordon_nodes(&self, caller: &Caller, request: BulkRequest) -> Result<BulkResponse, Error> {
        let make: Make = |device_id, request| {
            let reason = request.reason.clone();
            nodes::Uncordon { device_id, reason }.into()
        };
        self.bulk(caller, request, &NODES, make).await
    }

    /// Sets and removes operator labels. A dry run without labels only lists the selection.
    pub async fn label_nodes(
        &self,
        caller: &Caller,
        mut request: BulkRequest,
    ) -> Result<BulkResponse, Error> {
        if request.set_labels.is_empty() && request.remove_labels.is_empty() && !request.dry_run {
            let next = "send `set_labels`, `remove_labels` or both";
            return Err(Error::invalid("set_labels", "no label is given", next));
        }
        request.set_labels = labels::trimmed("set_labels", &request.set_labels)?;
        for name in &mut request.remove_labels {
            *name = name.trim().to_owned();
        }
        let make: Make = |device_id, request| {
            nodes::Label {
                device_id,
                set: request.set_labels.clone(),
                remove: request.remove_labels.clone(),
                reason: request.reason.clone(),
            }
            .into()
        };
        // A device that never connected is not a node yet, and has none of the states of nodes.
        let has_states = request
            .query
            .iter()
            .flat_map(|query| &query.states)
            .any(|state| !state.is_empty());
        let targets = if has_states { &NODES } else { &DEVICES };
        let set = request.set_labels.clone();
        let remove = request.remove_labels.clone();
        let before = self.replica().view();
        let mut response = self.bulk(caller, request, targets, make).await?;
        let relabel = move |machine: &mut vault::Recipient| {
            machine.labels.retain(|name, _| !remove.contains(name));
            machine.labels.extend(set.clone());
        };
        self.warn_of_losses(before, &mut response, relabel).await;
        Ok(response)
    }

    /// Adds a warning for each secret and deployment that the changed devices lose by `change`.
    async fn warn_of_losses(
        &self,
        before: View,
        response: &mut BulkResponse,
        change: impl Fn(&mut vault::Recipient) + Send + 'static,
    ) {
        let changed = response.results.iter().filter(|result| result.outcome == CHANGED);
        let ids = Vec::from_iter(changed.filter_map(|result| Id::parse(&result.id)));
        let describe = move || {
            let after = ids.into_iter().map(|id| {
                let mut machine = vault::Recipient::of(&before, id);
                change(&mut machine);
                (id, machine)
            });
            deployments::preview::losses(&before, after)
        };
        response.warnings.extend(self.lists().in_turn(describe).await);
    }

    /// Asks the selected devices to rotate their certificates.
    pub async fn rotate_devices(&self, caller: &Caller, request: BulkRequest) -> Result<BulkResponse, Error> {
        let make: Make = |device_id, request| {
            let reason = request.reason.clone();
            identity::RotateDevice {
                device_id,
                reason,
                deadline_ms: request.deadline_ms,
            }
            .into()
        };
        self.bulk(caller, request, &DEVICES, make).await
    }

    /// Moves the selected devices into a team, or out of theirs, and waits for the connections that this closes.
    pub async fn assign_devices(
        &self,
        caller: &Caller,
        mut request: BulkRequest,
    ) -> Result<BulkResponse, Error> {
        let missing = || {
            Error::invalid(
                "to_team",
                "it is missing",
                "send a name, or an empty text for no team",
            )
        };
        let team = name_of(request.to_team.as_deref().ok_or_else(missing)?);
        let new_teams = self.new_teams(teams::Teams::of([&team]).as_ref()).await?;
        request.to_team = Some(team.clone());
        let make: Make = |device_id, request| {
            teams::Assign {
                device_id,
                team: request.to_team().to_owned(),
                reason: request.reason.clone(),
            }
            .into()
        };
        let before = self.replica().view();
        let mut response = self.bulk(caller, request, &DEVICES, make).await?;
        if !response.dry_run && response.results.iter().any(|it| !it.stopped.is_empty()) {
            self.await_closing(response.read.unwrap_or_default().index).await;
        }
        let new_team = team.clone();
        let assign = move |machine: &mut vault::Recipient| machine.team.clone_from(&new_team);
        self.warn_of_losses(before.clone(), &mut response, assign).await;
        let moved = Vec::from_iter(response.results.iter().filter(|it| it.outcome == CHANGED));
        let warning = |view: &dyn Read, it: &BulkResult| {
            let labels = nodes::operator_labels(view, Id::parse(&it.id)?);
            let (label, secret) = vault::guarded(view, &labels, &team)?;
            Some(format!(
                "{} may get the secret {secret} by its label {label}; check that an admin gave it",
                it.name
            ))
        };
        let view = self.replica().view();
        response
            .warnings
            .extend(moved.iter().filter_map(|it| warning(&view, it)).take(10));
        let mut known = secrets_to_rotate(&before, || {
            moved.iter().filter_map(|it| Id::parse(&it.id)).collect()
        });
        let team_of = |name: &str| Some(vault::secret(&before, name)?.service()?.team.clone());
        known.retain(|name| team_of(name).is_some_and(|of| !of.is_empty() && of != team));
        response.warnings.extend((!known.is_empty()).then(|| {
            let names = known.join(", ");
            format!("a machine keeps its former team's secrets until it next connects; rotate them: {names}")
        }));
        if !moved.is_empty() {
            response.new_teams = new_teams;
        }
        Ok(response)
    }

    /// Drains the selected workers.
    pub async fn drain_workers(&self, caller: &Caller, request: BulkRequest) -> Result<BulkResponse, Error> {
        let make: Make = |worker_id, request| {
            let reason = request.reason.clone();
            workers::Drain {
                worker_id,
                reason,
                deadline_ms: request.deadline_ms,
                force: request.force,
            }
            .into()
        };
        self.bulk(caller, request, &WORKERS, make).await
    }

    /// Cancels the drain of the selected workers.
    pub async fn release_workers(
        &self,
        caller: &Caller,
        request: BulkRequest,
    ) -> Result<BulkResponse, Error> {
        let make: Make = |worker_id, request| {
            let reason = request.reason.clone();
            workers::Release { worker_id, reason }.into()
        };
        self.bulk(caller, request, &WORKERS, make).await
    }

    /// Quarantines the selected workers.
    pub async fn quarantine_workers(
        &self,
        caller: &Caller,
        request: BulkRequest,
    ) -> Result<BulkResponse, Error> {
        let make: Make = |worker_id, request| {
            let reason = request.reason.clone();
            workers::Quarantine { worker_id, reason }.into()
        };
        self.bulk(caller, request, &WORKERS, make).await
    }

    /// Cancels the selected jobs.
    pub async fn cancel_jobs(&self, caller: &Caller, request: BulkRequest) -> Result<BulkResponse, Error> {
        let make: Make = |dispatch_id, request| {
            let reason = request.reason.clone();
            dispatch::Cancel { dispatch_id, reason }.into()
        };
        self.bulk(caller, request, &JOBS, make).await
    }

    /// Cancels the selected runs.
    pub async fn cancel_runs(&self, caller: &Caller, request: BulkRequest) -> Result<BulkResponse, Error> {
        let make: Make = |run_id, request| {
            let reason = request.reason.clone();
            runs::CancelRun { run_id, reason }.into()
        };
        self.bulk(caller, request, &RUNS, make).await
    }

    async fn bulk(
        &self,
        caller: &Caller,
        request: BulkRequest,
        targets: &Targets,
        make: Make,
    ) -> Result<BulkResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let (view, mut read) = self.read(None).await?;
        self.check_level(&make(Id::ZERO, &request))?;
        let query = selection(&view, &request, targets)?;
        let named = query.ids.clone().unwrap_or_default();
        let found = self.search(&view, query).await;
        let dry_run = request.dry_run;
        if !dry_run && request.page.is_none() && !found.page.next.is_empty() {
            let (total, plural) = (found.page.total, targets.kind.plural);
            let cause = format!(
                "{total} {plural} match, and one call acts on {}",
                limits::PAGE_MAX
            );
            return Err(Error::invalid(
                "query",
                cause,
                "send `page`, and continue with `page.next` of each response",
            ));
        }
        let selector = request.query.clone().unwrap_or_default().selector;
        let is_first_page = request.page.as_ref().is_none_or(|page| page.after.is_empty());
        let (mut warnings, fleet) = (Vec::new(), view.clone());
        if is_first_page && !selector.is_empty() {
            warnings = self
                .lists()
                .in_turn(move || super::rollouts::selection::selector_warnings(&fleet, &selector))
                .await;
        }
        let plan = Plan {
            now: self.now_ms(&view),
            clocks: self.proposer_clocks(),
            view,
            actor: caller.actor(),
            served_by: self.replica_id(),
            request_id,
            request,
            make,
        };
        let mut steps = self
            .lists()
            .in_turn(move || plan.steps(found.hits, named))
            .await?;
        if !dry_run {
            let proposals = stream::iter(steps).map(|step| self.propose_step(step));
            // Report any error as an unknown outcome, because other targets may already be changed.
            let unknown = |_| Error::Unknown {
                request_id: request_id.to_string(),
            };
            steps = proposals
                .buffered(BULK_PROPOSALS)
                .try_collect()
                .await
                .map_err(unknown)?;
        }
        read.index = steps.iter().map(|step| step.index).fold(read.index, u64::max);
        let count = |outcome: &str| steps.iter().filter(|step| step.result.outcome == outcome).count() as u64;
        let outcomes =
            [CHANGED, UNCHANGED, SKIPPED, REFUSED].map(|outcome| (outcome.to_owned(), count(outcome)));
        Ok(BulkResponse {
            results: steps.into_iter().map(|step| step.result).collect(),
            outcomes: BTreeMap::from(outcomes),
            dry_run,
            page: Some(found.page),
            write: (!dry_run).then(|| write_at(read)),
            read: Some(read),
            warnings,
            new_teams: Vec::new(),
        })
    }

    async fn propose_step(&self, mut step: Step) -> Result<Step, Error> {
        let Some(envelope) = step.envelope.take() else {
            return Ok(step);
        };
        match self
            .propose(envelope.request_id, envelope.actor, envelope.command)
            .await
        {
            Ok(written) => (step.index, step.result.stopped) = (written.index, stopped(&written.reply)),
            Err(Error::Rejected(reject)) => step.refuse(reject, self.replica_id()),
            Err(error) => return Err(error),
        }
        Ok(step)
    }
}

/// Validates the selection of a request, and returns the query that finds its targets.
fn selection(view: &dyn Read, request: &BulkRequest, targets: &Targets) -> Result<Query, Error> {
    let given = request.query.clone().unwrap_or_default();
    let blank = |text: &String| text.chars().all(|c| c == ',' || c.is_whitespace());
    let has_states = !given.states.iter().all(blank);
    let has_filter = ![&given.text, &given.selector, &given.team, &request.node]
        .into_iter()
        .all(blank);
    let has_ids = !request.ids.is_empty();
    if !(has_states || has_filter || has_ids || given.since_ms != 0 || given.until_ms != 0 || request.all) {
        return Err(Error::invalid(
            "query",
            "nothing is selected",
            "send ids, a filter, or `all`",
        ));
    }
    if !given.sort.is_empty() || given.descending {
        return Err(Error::invalid(
            "sort",
            "a selection is always sorted by id",
            "leave out sort and descending",
        ));
    }
    if request.ids.len() > limits::PAGE_MAX || (has_ids && request.page.is_some()) {
        let cause = format!(
            "a call takes at most {} ids, and no page with them",
            limits::PAGE_MAX
        );
        return Err(Error::invalid("ids", cause, "send them in several calls"));
    }
    let state = match (has_states, has_ids) {
        (true, _) => "",
        (false, true) => "all",
        (false, false) => targets.usual,
    };
    let whole = Page {
        after: String::new(),
        limit: limits::PAGE_MAX as u32,
    };
    let counted = common::Query {
        counts: true,
        ..given
    };
    let mut query = Query::new(
        targets.kind,
        Some(counted),
        request.page.as_ref().or(Some(&whole)),
        state,
    )?;
    query.node = selector::node_if_named(view, &request.node)?;
    if has_ids {
        let ids = request.ids.iter().map(|name| (targets.resolve)(view, name));
        query.ids = Some(ids.collect::<Result<_, _>>()?);
    }
    Ok(query)
}

/// The records that a command has stopped on its device. A rollout continues on other devices.
fn stopped(reply: &Reply) -> Vec<StoppedRecord> {
    let Reply::Stopped(it) = reply else {
        return Vec::new();
    };
    let mut all = Vec::from_iter(it.records.iter().map(stopped_info));
    for one in all.iter_mut().filter(|it| it.kind == "rollout") {
        SKIPPED.clone_into(&mut one.outcome);
    }
    all
}

/// The action on one target.
#[derive(Default)]
struct Step {
    result: BulkResult,
    /// The entry to propose, if the target needs one.
    envelope: Option<Envelope>,
    /// The log index of that entry, once it is committed.
    index: u64,
}

impl Step {
    fn refuse(&mut self, reject: Reject, served_by: u64) {
        let already = matches!(
            reject.kind(),
            Code::NotDraining | Code::DispatchEnded | Code::RunEnded
        );
        self.result.outcome = if already { UNCHANGED } else { REFUSED }.to_owned();
        self.result.error = (!already).then(|| convert::detail(&reject.into(), served_by));
        (self.result.leases_ended, self.result.stopped) = (0, Vec::new());
    }
}

/// The inputs for computing the steps of a bulk action.
struct Plan {
    view: View,
    now: u64,
    clocks: ProposerClocks,
    actor: Actor,
    served_by: u64,
    request_id: Id,
    request: BulkRequest,
    make: Make,
}

impl Plan {
    /// Returns a step for each matching record, and for each requested id that did not match.
    fn steps(&self, hits: Vec<Hit>, named: BTreeSet<Id>) -> Result<Vec<Step>, Reject> {
        let mut all: BTreeMap<Id, Option<Hit>> = named.into_iter().map(|id| (id, None)).collect();
        all.extend(hits.into_iter().map(|hit| (hit.id, Some(hit))));
        all.into_iter().map(|(id, hit)| self.step(id, hit)).collect()
    }

    fn step(&self, id: Id, hit: Option<Hit>) -> Result<Step, Reject> {
        let envelope = Envelope {
            request_id: self.request_id_of(id),
            actor: self.actor.clone(),
            command: (self.make)(id, &self.request),
            clocks: self.clocks,
        };
        let position = Position {
            term: 0,
            index: self.view.index() + 1,
        };
        let stamp = palyra_state::clock::stamp(&self.view, self.now);
        let applied = palyra_state::apply(&self.view, position, stamp, &envelope, &[]);
        let mut step = Step::default();
        step.result.id = id.to_string();
        step.result.stopped = applied
            .reply
            .iter()
            .filter(|_| hit.is_some())
            .flat_map(stopped)
            .collect();
        match applied.reply {
            // An invalid reason or deadline affects every target, so fail the whole request.
            Err(reject) if reject.class() == palyra_state::Class::Invalid => return Err(reject),
            Err(reject) => step.refuse(reject, self.served_by),
            Ok(_) if applied.duplicate => step.result.outcome = CHANGED.to_owned(),
            Ok(_) if hit.is_none() => step.result.outcome = SKIPPED.to_owned(),
            Ok(_) if applied.rows.is_empty() => step.result.outcome = UNCHANGED.to_owned(),
            Ok(_) => {
                let ended = applied.rows.iter().filter(|row| row.action == "lease.ending");
                step.result.leases_ended = ended.count() as u32;
                step.result.outcome = CHANGED.to_owned();
                step.envelope = Some(envelope);
            }
        }
        if let Some(hit) = hit {
            (step.result.name, step.result.state) = (hit.name, hit.state.to_owned());
        }
        Ok(step)
    }

    /// Derives a request id for one target. It keeps the original id's timestamp, which decides when deduplication
    /// expires.
    fn request_id_of(&self, target: Id) -> Id {
        let mut bytes = self.request_id.to_bytes();
        let digest = Digest::of(&[bytes, target.to_bytes()].concat());
        bytes[6..].copy_from_slice(&digest.to_bytes()[..10]);
        Id::from_bytes(bytes)
    }
}

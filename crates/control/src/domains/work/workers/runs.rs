//! Operator handlers for runs: start, upload and download files, get, list, wait and cancel.
//!
//! A run is accepted only once committed, and `apply` chooses its worker. Waits read their result from the state.
//! Parameters are validated as JSON before they reach the log. File chunks have a bounded size.

use std::time::Duration;

use palyra_proto::run::v1 as wire;
use palyra_state::dispatch::Effect;
use palyra_state::runs::{self, Attempt, CancelRun, PutArtifact, Run, RunState, StartRun, Waits};
use palyra_state::workers::{self, Evidence, Isolation};
use palyra_state::{Code, Id, Read, Reject, Reply, limits, tables};

use super::delivery::piece;
use super::session::digest_of;
use crate::base::caller::{Answers, Caller, Origin};
use crate::base::convert::run as convert;
use crate::base::error::Error;
use crate::base::limits::DISPATCH_WAIT_MAX;
use crate::base::selector;
use crate::base::selector::device_name;
use crate::components::lists::{Query, kinds};
use crate::control::{Control, bounded_wait};

/// Validates a start request and builds its command.
pub(crate) fn start_of(request: wire::StartRequest, run_id: Id) -> Result<StartRun, Error> {
    if request.params.len() > limits::RUN_PARAMS {
        return Err(Reject::new(
            Code::PayloadTooLarge,
            [&request.params.len(), &limits::RUN_PARAMS],
        )
        .into());
    }
    if !request.params.is_empty() {
        crate::base::json::check("params", &request.params)?;
    }
    let effect = match request.effect.as_str() {
        "" => Effect::Once,
        text => Effect::parse(text)
            .ok_or_else(|| bad_word("effect", text, "use once or idempotent".to_owned()))?,
    };
    let min_evidence = Evidence::parse(&request.min_evidence).ok_or_else(|| {
        let next = "use self-reported, supervisor or hardware".to_owned();
        bad_word("min_evidence", &request.min_evidence, next)
    })?;

    Ok(StartRun {
        run_id,
        tool: request.tool,
        params: request.params,
        inputs: request.inputs.map(convert::manifest).transpose()?,
        scope: request.scope.map(convert::scope_of),
        limits: request.limits.map(convert::limits_of),
        effect: effect as i32,
        max_attempts: request.max_attempts,
        ttl_ms: request.ttl_ms,
        timeout_ms: request.timeout_ms,
        min_evidence: min_evidence as i32,
        min_isolation: isolation_of("min_isolation", &request.min_isolation)? as i32,
        prefer_local: request.prefer_local,
        labels: request.labels,
        policy_decision: None,
    })
}

impl Control {
    /// Starts the run that a grant permits. Requires the operator role.
    ///
    /// Fails for invalid JSON, ids or enum values, and if the grant is missing, used, or belongs to someone else.
    pub async fn start_run(
        &self,
        caller: &Caller,
        request: wire::StartRequest,
    ) -> Result<wire::StartResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let run_id = selector::parse_id("run_id", &request.run_id)?;
        let command = start_of(request, run_id)?;
        let written = self.propose_governed(request_id, caller.actor(), command).await?;
        let Reply::RunStarted(started) = written.reply else {
            return Err(self.unexpected_reply("leases.start_run"));
        };
        self.applied(written.receipt).await?;
        Ok(wire::StartResponse {
            run: Some(whole_run(&self.replica().view(), started.run_id)?),
            write: Some(written.info),
        })
    }

    /// Stores one chunk of a run's input file. Requires the operator role.
    ///
    /// Rejected for an unknown file, a chunk out of order, someone else's run, or a digest mismatch.
    pub async fn put_artifact(
        &self,
        caller: &Caller,
        request: wire::PutArtifactRequest,
    ) -> Result<wire::PutArtifactResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        if request.chunk.len() > limits::ARTIFACT_CHUNK {
            let next = format!("send chunks of {} bytes", limits::ARTIFACT_CHUNK);
            return Err(Error::invalid(
                "chunk",
                format!("it has {} bytes", request.chunk.len()),
                next,
            ));
        }
        let run_id = self.find_run(&request.run_id).await?;
        let command = PutArtifact {
            run_id,
            digest: digest_of(&request.digest)?,
            size: request.size,
            offset: request.offset,
            chunk: request.chunk,
            lease_id: None,
            fence: 0,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::ArtifactReceived(received) = written.reply else {
            return Err(self.unexpected_reply("leases.put_artifact"));
        };
        if let Some(refusal) = received.refusal {
            return Err(refusal.into());
        }
        self.applied(written.receipt).await?;
        let view = self.replica().view();
        Ok(wire::PutArtifactResponse {
            received: received.received,
            complete: received.complete,
            run: Some(run_info(&view, run_of(&view, run_id)?)),
            write: Some(written.info),
        })
    }

    /// Streams a run's file, reading each chunk on demand. Rejected if the run or file is unknown or incomplete.
    pub async fn get_artifact(
        &self,
        origin: Origin,
        request: wire::GetArtifactRequest,
    ) -> Result<Answers<wire::GetArtifactResponse>, Error> {
        let (view, _) = self.read(request.read).await?;
        let run_id = selector::run_id(&view, &request.run_id)?;
        let digest = digest_of(&request.digest)?;
        if runs::artifact(&view, run_id, digest).is_none() && runs::lists_large(&view, run_id, digest) {
            drop(view);
            return self.get_large_file(origin, run_id, digest).await;
        }
        piece(&view, run_id, digest, 0)?;
        let (control, mut next) = (self.clone(), Some(0));
        let pieces = std::iter::from_fn(move || {
            let offset = next.take()?;
            let found = piece(&control.replica().view(), run_id, digest, offset);
            Some(found.map(|(size, chunk)| {
                next = Some(offset + chunk.len() as u64).filter(|end| *end < size && !chunk.is_empty());
                wire::GetArtifactResponse { size, offset, chunk }
            }))
        });
        Ok(Box::pin(futures::stream::iter(pieces)))
    }

    /// Returns one run, by id or id prefix.
    pub async fn get_run(
        &self,
        _caller: &Caller,
        request: wire::GetRunRequest,
    ) -> Result<wire::GetRunResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::run_id(&view, &request.id)?;
        Ok(wire::GetRunResponse {
            run: Some(whole_run(&view, id)?),
            read: Some(info),
        })
    }

    /// Returns one page of the matching runs. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_runs(
        &self,
        caller: &Caller,
        request: wire::ListRunsRequest,
    ) -> Result<wire::ListRunsResponse, Error> {
        let mut query = Query::new(&kinds::RUNS, request.query, request.page.as_ref(), &request.state)?;
        crate::base::viewer::check_selector(caller, &query.selector)?;
        let (view, info) = self.read(request.read).await?;
        // Runs that had an earlier attempt on the worker are listed too.
        query.ids = selector::node_if_named(&view, &request.worker_id)?.map(|worker| {
            let runs = runs::runs_of_worker(&view, worker, limits::RUNS_ENDED as usize);
            runs.iter().map(|run| run.id).collect()
        });
        let mut found = self.search(&view, query).await;
        let records = found.records(&view, &tables::RUNS).into_iter();
        let runs = records.map(|record| run_info(&view, record)).collect();
        Ok(wire::ListRunsResponse {
            runs,
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// Waits up to `wait_ms` (at most 300,000) until a run finishes or leaves the given `known_state`, and returns it.
    ///
    /// Fails with [`Error::Busy`], or with [`Error::Stale`] as soon as this replica is partitioned.
    pub async fn wait_run(
        &self,
        _caller: &Caller,
        request: wire::WaitRunRequest,
    ) -> Result<wire::GetRunResponse, Error> {
        let known = match request.known_state.as_str() {
            "" => None,
            text => Some(RunState::parse(text).ok_or_else(|| bad_state(text))?),
        };
        self.barrier().await?;
        let id = selector::run_id(&self.replica().view(), &request.id)?;
        let moved = |state: RunState| match known {
            Some(known) => known != state || state.is_terminal(),
            None => state.is_terminal(),
        };
        let wait = bounded_wait(request.wait_ms.into(), Duration::ZERO, DISPATCH_WAIT_MAX);
        let seen = self.waiters().until(id, wait, || {
            let view = self.replica().view();
            let over = runs::run(&view, id).is_none_or(|run| moved(run.state()));
            (view, over || self.check_fresh().is_err())
        });
        let view = seen.await?;
        if !moved(run_of(&view, id)?.state()) {
            self.check_fresh()?;
        }
        Ok(wire::GetRunResponse {
            run: Some(whole_run(&view, id)?),
            read: Some(self.read_info(view.index())),
        })
    }

    /// Cancels a run. A leased run may still be running when this returns, so wait for its end.
    pub async fn cancel_run(
        &self,
        caller: &Caller,
        request: wire::CancelRunRequest,
    ) -> Result<wire::StartResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let run_id = self.find_run(&request.id).await?;
        let cancel = CancelRun {
            run_id,
            reason: request.reason,
        };
        let written = self.write(request_id, caller.actor(), cancel).await?;
        Ok(wire::StartResponse {
            run: Some(whole_run(&self.replica().view(), run_id)?),
            write: Some(written.info),
        })
    }

    /// Resolves a run id or id prefix. Unless it is the full id of a locally known run, this needs a linearizable read.
    pub(super) async fn find_run(&self, id: &str) -> Result<Id, Error> {
        let known = Id::parse(id).filter(|id| runs::run(&self.replica().view(), *id).is_some());
        if let Some(id) = known {
            return Ok(id);
        }
        self.barrier().await?;
        selector::run_id(&self.replica().view(), id)
    }
}

fn bad_word(field: &'static str, text: &str, next: String) -> Error {
    Error::bad_value(field, text, "a valid value", next)
}

pub(super) fn isolation_of(field: &'static str, text: &str) -> Result<Isolation, Error> {
    Isolation::parse(text).ok_or_else(|| bad_word(field, text, "use process or wasm".to_owned()))
}

/// Describes what a queued run waits for, if it requires an isolation that no free worker claims for its tool.
fn missing_isolation(view: &dyn Read, run: &Run) -> Option<String> {
    let (tool, by_policy) = (&run.tool, workers::min_isolation(view, &run.tool));
    let required = run.min_isolation().max(by_policy);
    if required == Isolation::None {
        return None;
    }
    let free = workers::candidates(view, tool, limits::SELECTION);
    let mut attested = free.iter().filter_map(|id| workers::worker(view, *id)?.attested);
    if attested.any(|attested| attested.isolation_of(tool) >= required) {
        return None;
    }
    let source = if by_policy == required {
        "the worker policy"
    } else {
        "the run"
    };
    let others = match free.len() {
        0 => "none is free".to_owned(),
        _ => "the free workers offer less isolation".to_owned(),
    };
    Some(format!(
        "a worker that offers {tool} with the isolation {}, which {source} requires: {others}",
        required.as_str()
    ))
}

/// Whether a run's inputs are blobs, and no free worker with its tool can fetch them.
fn lacks_blobs(view: &dyn Read, run: &Run) -> bool {
    let can_fetch = |id: &Id| {
        workers::worker(view, *id)
            .and_then(|it| it.attested)
            .is_some_and(|it| it.blobs)
    };
    run.has_large_inputs()
        && !workers::candidates(view, &run.tool, limits::SELECTION)
            .iter()
            .any(can_fetch)
}

fn bad_state(text: &str) -> Error {
    let names: Vec<&str> = RunState::ALL.iter().map(|state| state.as_str()).collect();
    bad_word("state", text, format!("use one of {}", names.join(", ")))
}

pub(super) fn run_of(view: &dyn Read, id: Id) -> Result<Run, Error> {
    runs::run(view, id).ok_or_else(|| Reject::new(Code::NoSuchRun, [&id]).into())
}

/// Builds the full wire form of a run, including its parameters, result and log tail.
pub(super) fn whole_run(view: &dyn Read, id: Id) -> Result<wire::RunInfo, Error> {
    Ok(wire::RunInfo {
        params: runs::params(view, id).unwrap_or_default(),
        result: runs::result(view, id).unwrap_or_default(),
        log_tail: runs::log_tail(view, id).unwrap_or_default(),
        ..run_info(view, run_of(view, id)?)
    })
}

/// Returns a `RunInfo` with only the fields that explain what the run waits for.
fn wait_info(view: &dyn Read, record: &Run) -> wire::RunInfo {
    let waits = runs::waits_for(view, record);
    let (mut missing, mut fence_past_at) = (Vec::new(), 0);
    let isolation = match waits {
        Waits::Worker { .. } => missing_isolation(view, record).unwrap_or_default(),
        _ => String::new(),
    };
    let waits_for = match waits {
        Waits::Nothing => String::new(),
        Waits::Input(digests) => {
            let text = format!("{} of its input files", digests.len());
            missing = digests;
            text
        }
        Waits::Worker { trusted: false, .. } => format!(
            "a policy that trusts the tool {}: palyra worker policy show",
            record.tool
        ),
        Waits::Worker { ahead, .. } if !isolation.is_empty() => {
            format!("{isolation}; runs ahead of it: {ahead}")
        }
        Waits::Worker { ahead, free: 0, .. } => {
            format!(
                "a worker that offers {}: none is free; runs ahead of it: {ahead}",
                record.tool
            )
        }
        Waits::Worker { ahead, .. } if lacks_blobs(view, record) => format!(
            "a worker that can fetch large input files: the free workers with {} run an older release; \
             runs ahead of it: {ahead}",
            record.tool
        ),
        Waits::Worker { ahead, free, .. } if record.principal.is_some() => format!(
            "a worker that fits and that the access policy permits; free workers with {}: {free}; \
             runs ahead of it: {ahead}",
            record.tool
        ),
        Waits::Worker { ahead, free, .. } => format!(
            "a worker with its labels and evidence; free workers with {}: {free}; runs ahead of it: {ahead}",
            record.tool
        ),
        Waits::Fence { until } => {
            fence_past_at = until;
            "its last worker, which must clean up first; at most until its lease expires".to_owned()
        }
    };
    wire::RunInfo {
        missing: missing.iter().map(ToString::to_string).collect(),
        waits_for,
        fence_past_at_ms: fence_past_at,
        ..wire::RunInfo::default()
    }
}

/// Builds the wire form of a run for lists, which leaves out its parameters, result and log tail.
pub(crate) fn run_info(view: &dyn Read, run: Run) -> wire::RunInfo {
    let waits = wait_info(view, &run);
    let (state, effect) = (run.state().as_str().to_owned(), run.effect().as_str().to_owned());
    let min_evidence = run.min_evidence().as_str().to_owned();
    let min_isolation = run.min_isolation().as_str().to_owned();
    let failure = run.error.clone().unwrap_or_default();
    let id = |id: Option<Id>| id.map(|id| id.to_string()).unwrap_or_default();
    wire::RunInfo {
        id: run.id.to_string(),
        tool: run.tool,
        grant_id: run.grant_id.to_string(),
        state,
        requested_by: run.requested_by,
        effect,
        attempt: run.attempt,
        max_attempts: run.max_attempts,
        submitted_at_ms: run.submitted_at,
        deadline_at_ms: run.deadline_at,
        ended_at_ms: run.ended_at,
        ttl_ms: run.ttl,
        lease_id: id(run.lease_id),
        worker_id: id(run.worker_id),
        worker_name: run.worker_id.map(|id| device_name(view, id)).unwrap_or_default(),
        fence: run.fence,
        inputs: run.inputs.map(convert::manifest_wire),
        outputs: run.outputs.map(convert::manifest_wire),
        scope: run.scope.map(convert::scope),
        limits: run.limits.map(convert::limits),
        has_exit_code: run.exit_code.is_some(),
        exit_code: run.exit_code.unwrap_or_default(),
        error_code: failure.code,
        error_message: failure.message,
        attempts: run.attempts.into_iter().map(attempt_info).collect(),
        min_evidence,
        min_isolation,
        prefer_local: run.prefer_local,
        labels: run.labels.into_iter().collect(),
        usage: run.usage.into_iter().collect(),
        sandbox: run.sandbox,
        reason: run.reason,
        ..waits
    }
}

fn attempt_info(attempt: Attempt) -> wire::RunAttempt {
    wire::RunAttempt {
        number: attempt.number,
        lease_id: attempt.lease_id.to_string(),
        worker_id: attempt.worker_id.to_string(),
        fence: attempt.fence,
        leased_at_ms: attempt.leased_at,
        ended_at_ms: attempt.ended_at,
        why: attempt.why,
    }
}

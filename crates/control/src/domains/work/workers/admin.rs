//! Operator handlers for workers: list, get, quarantine, reverify, drain, release, clean up and reap.
//!
//! A selector must match exactly one worker. `apply` carries out the effects of each action.

use palyra_proto::worker::v1 as wire;
use palyra_state::runs::{self, RunState};
use palyra_state::workers::{self as records, Attested, Hold, Refusal, Statement, Worker};
use palyra_state::{Code, Command, Digest, Id, Read, Reject, Reply, nodes, tables};
use prost::Message as _;

use super::leases::lease_info;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector;
use crate::base::selector::device_name;
use crate::components::lists::{Query, kinds};
use crate::control::Control;

impl Control {
    /// Returns one page of the matching workers. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_workers(
        &self,
        caller: &Caller,
        request: wire::ListWorkersRequest,
    ) -> Result<wire::ListWorkersResponse, Error> {
        let query = Query::new(
            &kinds::WORKERS,
            request.query,
            request.page.as_ref(),
            &request.lifecycle,
        )?;
        crate::base::viewer::check_selector(caller, &query.selector)?;
        let (view, info) = self.read(request.read).await?;
        let mut found = self.search(&view, query).await;
        let records = found.records(&view, &tables::WORKERS).into_iter();
        let workers = records.map(|record| worker_info(&view, record, false)).collect();
        Ok(wire::ListWorkersResponse {
            workers,
            page: Some(found.page),
            read: Some(info),
        })
    }

    /// Returns one worker, by id, id prefix or name.
    pub async fn get_worker(
        &self,
        _caller: &Caller,
        request: wire::GetWorkerRequest,
    ) -> Result<wire::GetWorkerResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::worker(&view, &request.id)?;
        Ok(wire::GetWorkerResponse {
            worker: Some(whole_worker(&view, id)?),
            read: Some(info),
        })
    }

    /// Returns the cluster's totals of workers, slots, leases and runs.
    pub async fn fleet(
        &self,
        _caller: &Caller,
        request: wire::GetFleetRequest,
    ) -> Result<wire::GetFleetResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let mut leases = runs::totals(&view);
        leases.runs.resize(RunState::ALL.len(), 0);
        let workers = records::snapshot(&view);
        let by_state = RunState::ALL.iter().zip(&leases.runs);
        Ok(wire::GetFleetResponse {
            workers: workers
                .workers
                .iter()
                .map(|(state, count)| (state.as_str().to_owned(), *count))
                .collect(),
            slots: workers.slots,
            slots_used: workers.slots_used,
            leases: leases.live,
            runs: by_state
                .map(|(state, count)| (state.as_str().to_owned(), *count))
                .collect(),
            policy_version: workers.policy_version,
            artifact_bytes: leases.artifact_bytes,
            read: Some(info),
        })
    }

    /// Quarantines a worker: it gets no more work, and its leases are ended.
    pub async fn quarantine_worker(
        &self,
        caller: &Caller,
        request: wire::WorkerRequest,
    ) -> Result<wire::WorkerResponse, Error> {
        let command = |worker_id| records::Quarantine {
            worker_id,
            reason: request.reason,
        };
        self.decide_worker(caller, &request.request_id, &request.id, command)
            .await
    }

    /// Requires a worker to attest again.
    pub async fn reverify_worker(
        &self,
        caller: &Caller,
        request: wire::WorkerRequest,
    ) -> Result<wire::WorkerResponse, Error> {
        let command = |worker_id| records::Reverify {
            worker_id,
            reason: request.reason,
        };
        self.decide_worker(caller, &request.request_id, &request.id, command)
            .await
    }

    /// Cancels the drain of a worker.
    pub async fn release_worker(
        &self,
        caller: &Caller,
        request: wire::WorkerRequest,
    ) -> Result<wire::WorkerResponse, Error> {
        let command = |worker_id| records::Release {
            worker_id,
            reason: request.reason,
        };
        self.decide_worker(caller, &request.request_id, &request.id, command)
            .await
    }

    /// Drains a worker: it gets no new runs, and its current runs are stopped at a deadline or at once.
    pub async fn drain_worker(
        &self,
        caller: &Caller,
        request: wire::DrainRequest,
    ) -> Result<wire::WorkerResponse, Error> {
        let command = |worker_id| records::Drain {
            worker_id,
            reason: request.reason,
            deadline_ms: request.deadline_ms,
            force: request.force,
        };
        self.decide_worker(caller, &request.request_id, &request.id, command)
            .await
    }

    /// Asks a worker to clean up again or, with `force`, marks it as clean.
    pub async fn cleanup_worker(
        &self,
        caller: &Caller,
        request: wire::WorkerRequest,
    ) -> Result<wire::WorkerResponse, Error> {
        let command = |worker_id| records::Cleanup {
            worker_id,
            reason: request.reason,
            force: request.force,
        };
        self.decide_worker(caller, &request.request_id, &request.id, command)
            .await
    }

    /// Resolves a worker, commits an operator's command for it, and returns the updated worker.
    async fn decide_worker<C: Into<Command>>(
        &self,
        caller: &Caller,
        request_id: &str,
        selector: &str,
        command: impl FnOnce(Id) -> C,
    ) -> Result<wire::WorkerResponse, Error> {
        let request_id = self.request_id(request_id)?;
        let worker_id = self.resolve(selector, selector::worker).await?;
        let command: Command = command(worker_id).into();
        let written = self.write(request_id, caller.actor(), command).await?;
        Ok(wire::WorkerResponse {
            worker: Some(whole_worker(&self.replica().view(), worker_id)?),
            write: Some(written.info),
        })
    }

    /// Expires overdue leases, and deletes workers without leases that have been offline for `older_than_ms` (default
    /// one day). Requires the operator role.
    pub async fn reap_workers(
        &self,
        caller: &Caller,
        request: wire::ReapRequest,
    ) -> Result<wire::ReapResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        // Expire leases first, because they occupy slots of the workers to be deleted.
        let leases = self.expire_leases().await?;
        let reap = records::Reap {
            older_than_ms: request.older_than_ms,
        };
        let written = self.propose(request_id, caller.actor(), reap).await?;
        let Reply::Counted(counted) = written.reply else {
            return Err(self.unexpected_reply("fleet.reap"));
        };
        self.applied(written.receipt).await?;
        Ok(wire::ReapResponse {
            leases: u32::try_from(leases).unwrap_or(u32::MAX),
            workers: counted.count,
            write: Some(written.info),
        })
    }
}

fn whole_worker(view: &dyn Read, id: Id) -> Result<wire::WorkerInfo, Error> {
    let record = records::worker(view, id).ok_or_else(|| Reject::new(Code::NoSuchWorker, [&id]))?;
    let leases = runs::live_of(view, id);
    Ok(wire::WorkerInfo {
        leases: leases.into_iter().map(|lease| lease_info(view, lease)).collect(),
        ..worker_info(view, record, true)
    })
}

/// Converts a worker's record. With `whole`, includes its signed attestation statement.
pub(crate) fn worker_info(view: &dyn Read, worker: Worker, whole: bool) -> wire::WorkerInfo {
    let session = nodes::node(view, worker.id).and_then(|node| node.session);
    let lifecycle = worker.lifecycle().as_str().to_owned();
    let good = worker
        .attested
        .as_ref()
        .filter(|attested| attested.policy_version != 0);
    let (slots, evidence) = good.map_or((0, ""), |attested| (attested.slots, attested.evidence().as_str()));
    let evidence = evidence.to_owned();
    let (session_epoch, session_replica) =
        session.map_or((0, 0), |session| (session.epoch, session.replica_id));
    wire::WorkerInfo {
        id: worker.id.to_string(),
        name: device_name(view, worker.id),
        lifecycle,
        lifecycle_since_ms: worker.lifecycle_since,
        lifecycle_reason: worker.lifecycle_reason,
        lifecycle_actor: worker.lifecycle_actor,
        registered_at_ms: worker.registered_at,
        slots,
        slots_used: worker.slots_used,
        evidence,
        attestation: worker.attested.map(|attested| attestation_info(attested, whole)),
        quarantine: worker.quarantine.map(hold_info),
        drain: worker.drain.map(hold_info),
        failure: worker.failure.map(hold_info),
        session_epoch,
        session_replica,
        reconciled: session_epoch != 0 && worker.reconciled_epoch == session_epoch,
        unclean: worker.unclean.iter().map(ToString::to_string).collect(),
        leases: Vec::new(),
        due_at_ms: worker.due_at,
        reverify_asked: worker.reverify_at != 0,
        refusal: worker.refusal.map(refusal_info),
    }
}

fn attestation_info(attested: Attested, whole: bool) -> wire::AttestationInfo {
    // The default is never used, because the statement already decoded successfully when it was accepted.
    let statement = Statement::decode(attested.statement.clone()).unwrap_or_default();
    let hex = |bytes: &[u8]| Digest::from_slice(bytes).map_or_else(String::new, |digest| digest.to_string());
    let kept = |bytes: bytes::Bytes| if whole { bytes } else { bytes::Bytes::new() };
    let capability = |claimed: palyra_state::workers::ClaimedCapability| wire::ClaimedCapability {
        name: claimed.name,
        authority: claimed.authority,
        isolation: claimed.isolation,
    };
    wire::AttestationInfo {
        image: hex(&statement.image),
        build: hex(&statement.build),
        artifact: hex(&statement.artifact),
        supervisor: hex(&statement.supervisor),
        egress_proxy: statement.egress.map(|binding| binding.proxy).unwrap_or_default(),
        capabilities: statement.capabilities.into_iter().map(capability).collect(),
        sdk_protocol: statement.sdk_protocol,
        wit_abi: statement.wit_abi,
        issued_at_ms: statement.issued_at,
        expires_at_ms: attested.expires_at,
        accepted_at_ms: attested.accepted_at,
        policy_version: attested.policy_version,
        evidence: attested.evidence().as_str().to_owned(),
        hardware_provider: statement.quote.map(|quote| quote.provider).unwrap_or_default(),
        index: attested.index,
        statement: kept(attested.statement),
        public_key: kept(attested.public_key),
        signature: kept(attested.signature),
        local: attested.local,
    }
}

fn hold_info(hold: Hold) -> wire::HoldInfo {
    wire::HoldInfo {
        at_ms: hold.at,
        by: hold.by,
        cause: hold.cause,
        reason: hold.reason,
        until_ms: hold.until,
        subject: hold.lease_id.map(|id| id.to_string()).unwrap_or_default(),
        forced: hold.forced,
    }
}

fn refusal_info(refusal: Refusal) -> wire::RefusalInfo {
    let severity = refusal.severity().as_str().to_owned();
    let reject = refusal.reject;
    wire::RefusalInfo {
        at_ms: refusal.at,
        code: reject.as_ref().map(|reject| reject.code()).unwrap_or_default(),
        message: reject.map(|reject| reject.message()).unwrap_or_default(),
        severity,
    }
}

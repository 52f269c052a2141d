//! Sends workers their lease offers, orders to end leases, and file chunks, all derived from the replicated state.
//!
//! A journal row is only a hint to read the state again. A lease is offered in the session in which it was granted,
//! after the worker has reported its leases. The outbox holds only ids, and the message is built when it is sent. A
//! file chunk goes only to the worker that holds the run's lease with the current fencing token.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use palyra_state::reply::MustEnd;
use palyra_state::runs::{self, Lease, LeaseState};
use palyra_state::{Code, Digest, Id, Read, Reject, Row};

use super::session::digest_of;
use crate::base::error::Error;
use crate::base::selector::parse_id;
use crate::components::outbox::{End, Waiting};
use crate::components::registry::Entry;
use crate::components::worker_messages::{Chunk, ChunkAsk, LeaseName, Offer, ToWorker};
use crate::control::Control;

/// Returns the workers that these journal rows may affect.
pub(crate) fn concerned(rows: &[Arc<Row>]) -> BTreeSet<Id> {
    let of = |row: &Arc<Row>| match row.action.split_once('.')?.0 {
        "lease" => Id::parse(row.detail.get("device")?),
        "worker" => Id::parse(&row.subject),
        _ => None,
    };
    rows.iter().filter_map(of).collect()
}

impl Control {
    /// Handles a change to these workers or their leases.
    pub(crate) fn on_workers(&self, workers: BTreeSet<Id>) {
        for id in workers {
            for entry in self.registry().of_device(id) {
                self.deliver_work(&entry);
                self.look_after(&entry);
            }
        }
    }

    /// Handles a change of the worker policy, which affects all workers.
    pub(crate) fn on_fleet_policy(&self) {
        for entry in self.registry().all() {
            self.look_after(&entry);
        }
    }

    /// Queues a worker's new lease offers, and the leases that it must end.
    pub(crate) fn deliver_work(&self, entry: &Arc<Entry>) {
        let fits = {
            let mut worker_state = entry.worker.lock();
            if !worker_state.reconciled || entry.outbox.end().is_some() {
                return;
            }
            // Take the view under the lock, so that an older view cannot undo what a newer one has sent.
            let view = self.replica().view();
            let offers: BTreeSet<Id> = runs::offers(&view, entry.device_id, entry.epoch())
                .iter()
                .map(|lease| lease.id)
                .collect();
            let ends = runs::to_end(&view, entry.device_id);
            worker_state.offered.retain(|id| offers.contains(id));
            worker_state
                .told
                .retain(|id| ends.iter().any(|end| end.lease_id == *id));
            let mut fits = true;
            for id in offers {
                fits &= !worker_state.offered.insert(id) || entry.outbox.put(Waiting::Offer(id));
            }
            for end in ends.into_iter().filter_map(|end| worth_telling(&view, end)) {
                fits &= !worker_state.told.insert(end.lease_id)
                    || entry.outbox.put(Waiting::Worker(Box::new(ToWorker::End(end))));
            }
            fits
        };
        if !fits {
            self.end_session(entry, End::SlowReader);
        }
    }

    /// Builds the offer for a lease, or returns `None` if the lease is no longer on offer.
    pub(crate) fn lease_offer(&self, entry: &Entry, id: Id) -> Option<ToWorker> {
        let view = self.replica().view();
        let lease = runs::lease(&view, id)?;
        let wanted = lease.state() == LeaseState::Granted
            && lease.worker_id == entry.device_id
            && lease.epoch == entry.epoch();
        let run = runs::run(&view, lease.run_id).filter(|_| wanted)?;
        let now = self.now_ms(&view);
        let remaining_ms = lease.deadline_at.saturating_sub(now);
        if remaining_ms == 0 {
            return None;
        }
        Some(ToWorker::Offer(Box::new(Offer {
            lease_id: id,
            run_id: run.id,
            attempt: lease.attempt,
            fence: lease.fence,
            slot: lease.slot,
            ttl_ms: lease.ttl,
            remaining_ms,
            run_remaining_ms: run.deadline_at.saturating_sub(now),
            effect: run.effect().as_str(),
            min_isolation: palyra_state::workers::min_isolation(&view, &run.tool).max(run.min_isolation()),
            tool: run.tool,
            params: runs::params(&view, run.id).unwrap_or_default(),
            inputs: run.inputs,
            scope: run.scope,
            limits: run.limits,
        })))
    }

    /// Queues a worker's request for a file chunk. The chunk is read when it is sent.
    pub(super) fn ask_chunk(
        &self,
        entry: &Arc<Entry>,
        request_id: String,
        lease: LeaseName,
        digest: Bytes,
        offset: u64,
    ) {
        let ask = ChunkAsk {
            request_id,
            lease,
            digest,
            offset,
        };
        if !entry.worker.begin_chunk() {
            let busy = Error::Busy {
                what: "file chunks queued for this session",
            };
            return self.send_to_worker(entry, ToWorker::Chunk(no_chunk(ask, &busy)));
        }
        if !entry.outbox.put(Waiting::Chunk(Box::new(ask))) {
            self.end_session(entry, End::SlowReader);
        }
    }

    /// Reads a requested file chunk from the current state.
    pub(crate) fn chunk(&self, entry: &Entry, ask: ChunkAsk) -> ToWorker {
        entry.worker.end_chunk();
        match self.find_chunk(entry, &ask) {
            Ok((size, chunk)) => ToWorker::Chunk(Chunk {
                request_id: ask.request_id,
                digest: ask.digest,
                size,
                offset: ask.offset,
                chunk,
                ..Chunk::default()
            }),
            Err(error) => ToWorker::Chunk(no_chunk(ask, &error)),
        }
    }

    fn find_chunk(&self, entry: &Entry, ask: &ChunkAsk) -> Result<(u64, Bytes), Error> {
        let view = self.replica().view();
        let lease = own_lease(&view, entry, &ask.lease)?;
        let digest = digest_of(&ask.digest)?;
        piece(&view, lease.run_id, digest, ask.offset)
    }
}

/// Returns the message that tells a worker to end a lease, with the reason. Returns `None` if the worker has finished
/// the run and still has time to clean up.
fn worth_telling(view: &dyn Read, mut end: MustEnd) -> Option<MustEnd> {
    let Some(lease) = runs::lease(view, end.lease_id) else {
        return Some(end);
    };
    let over = lease.state() == LeaseState::Ended;
    let finished = lease.end_reason() == runs::EndReason::Finished;
    if finished && !over {
        return None;
    }
    if !finished {
        end.reason = lease.end_reason().as_str().to_owned();
    }
    Some(end)
}

fn no_chunk(ask: ChunkAsk, error: &Error) -> Chunk {
    Chunk {
        request_id: ask.request_id,
        digest: ask.digest,
        offset: ask.offset,
        code: error.code(),
        message: error.to_string(),
        ..Chunk::default()
    }
}

/// Returns the named lease if it is live, belongs to this worker, and has this fencing token.
pub(super) fn own_lease(view: &dyn Read, entry: &Entry, named: &LeaseName) -> Result<Lease, Error> {
    let id = parse_id("lease_id", &named.id)?;
    let found = runs::lease(view, id).ok_or_else(|| Reject::new(Code::NoSuchLease, [&id]))?;
    if found.worker_id != entry.device_id {
        return Err(Reject::new(Code::LeaseForeign, [&id]).into());
    }
    if found.fence != named.fence {
        let thing = format!("lease {id}");
        return Err(Reject::new(Code::FenceStale, [&thing, &found.fence, &named.fence]).into());
    }
    if !found.is_live() {
        let (state, why) = (found.state().as_str(), found.end_reason().as_str());
        return Err(Reject::new(Code::LeaseOver, [&id, &state, &why]).into());
    }
    Ok(found)
}

/// Returns the size of a run's completely uploaded file, and its chunk at `offset`.
pub(crate) fn piece(view: &dyn Read, run_id: Id, digest: Digest, offset: u64) -> Result<(u64, Bytes), Error> {
    let none = || Error::from(Reject::new(Code::NoSuchFile, [&run_id, &digest]));
    let file = runs::artifact(view, run_id, digest)
        .filter(|file| file.complete)
        .ok_or_else(none)?;
    if file.size == 0 && offset == 0 {
        return Ok((0, Bytes::new()));
    }
    let chunk = runs::artifact_chunk(view, run_id, digest, offset).filter(|_| offset < file.size);
    let chunk = chunk.ok_or_else(|| {
        let next = format!("ask for a multiple of {}", palyra_state::limits::ARTIFACT_CHUNK);
        Error::invalid(
            "offset",
            format!("no chunk starts at {offset} of {}", file.size),
            next,
        )
    })?;
    Ok((file.size, chunk))
}

//! The dispatches that rollouts open. They use the same slots, sessions and retries as single dispatches.
//!
//! They differ in what is stored, so that a large rollout is cheap and pushes nothing out: they share the rollout's
//! input, appear in no list or total, write `rollout.*` journal rows, and are deleted when they finish.

use super::Dispatch;
use super::slots::{self, bind, has_room};
use super::store::{insert_shared, queue_length};
use crate::limits;
use crate::nodes::Node;
use crate::read::Read;
use crate::txn::Txn;

/// The reason with which a rollout takes back a dispatch that its node never got.
pub(crate) const WITHDRAWN: &str = "withdrawn";

/// Whether the node has a free slot or, with `may_queue`, room to wait. Half of each queue is left to single jobs.
pub(crate) fn takes_rollout_job(r: &dyn Read, node: &Node, capability: &str, may_queue: bool) -> bool {
    let queue = queue_length(r, node.device_id);
    let may_wait = || {
        let waiting = slots::load(r, node.device_id, capability).waiting;
        queue.open - queue.bound < slots::device_queue(node) / 2
            && waiting < slots::capability_queue(node, capability) / 2
    };
    queue.open == 0
        || (queue.open < limits::OPEN_PER_DEVICE / 2
            && queue.bytes < limits::OPEN_BYTES_PER_DEVICE / 2
            && (has_room(r, node, capability) || (may_queue && may_wait())))
}

/// Stores a rollout's dispatch. With `may_assign`, it takes a free slot at once; the caller must announce that.
pub(crate) fn open_for_rollout(
    txn: &mut Txn<'_>,
    node: &Node,
    mut job: Dispatch,
    may_assign: bool,
) -> Dispatch {
    let session = node.session.as_ref();
    if let Some(session) = session.filter(|_| may_assign && has_room(txn, node, &job.capability)) {
        bind(&mut job, session, txn.now);
    }
    insert_shared(txn, &job);
    job
}

/// Writes a journal row about a dispatch. For a rollout's dispatch, the row is `rollout.job` and names the event.
pub(super) fn say<const N: usize>(
    txn: &mut Txn<'_>,
    action: &'static str,
    job: &Dispatch,
    detail: [(&str, String); N],
) {
    let Some(of) = job.rollout else {
        return txn.emit(action, job.id, detail);
    };
    let detail = [
        ("event", action.trim_start_matches("dispatch.").to_owned()),
        ("job", job.id.to_string()),
        ("device", job.device_id.to_string()),
    ];
    txn.emit("rollout.job", of.rollout_id, detail);
}

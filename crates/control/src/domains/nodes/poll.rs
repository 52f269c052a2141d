//! Long polling, the fallback for networks that block streams. A polled session lives on between polls.
//!
//! It has an epoch, liveness and revocation like any other session. If a poll is dropped, its jobs stay assigned in the
//! state and are delivered again in the node's next session.

use std::time::Duration;

use palyra_pki::PeerIdentity;
use palyra_platform as platform;

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::base::limits::POLL_WAIT_MAX;
use crate::components::outbox::{End, Outbound, ResultAnswer, Taken};
use crate::control::{Control, bounded_wait};
use crate::domains::nodes::sessions::{AttachRequest, Unpacked, result_answer};
use crate::domains::work::dispatch::Completion;

/// The maximum number of messages in one poll response. Job assignments have a lower limit because of their payloads.
const MESSAGES: usize = 64;
const ASSIGNMENTS: usize = 4;

/// The response to a poll.
#[derive(Debug)]
pub struct PollAnswer {
    /// The session's epoch, to be sent with the next poll.
    pub epoch: u64,
    /// The messages for the node, oldest first. Empty if the poll timed out.
    pub messages: Vec<Outbound>,
}

impl Control {
    /// Serves one poll: attaches first if `attach` is given, then waits up to `wait_ms` (at most 30,000) for messages.
    ///
    /// Fails with [`Refusal::SessionEnded`] if the session is closed. The node must then attach again.
    pub async fn poll(
        &self,
        peer: &PeerIdentity,
        device_id: &str,
        epoch: u64,
        attach: Option<AttachRequest>,
        wait_ms: u64,
    ) -> Result<PollAnswer, Error> {
        let Caller::Node { device_id, .. } = self.admit_node_as(peer, device_id)? else {
            return Err(Error::Internal(
                "a node's admission answered another caller".to_owned(),
            ));
        };
        let epoch = match attach {
            Some(attach) => {
                let session = self.attach(peer, attach).await?;
                let epoch = session.attached().epoch;
                self.polled().insert(device_id, session.into());
                epoch
            }
            None => epoch,
        };
        let ended = || {
            Error::from(Refusal::SessionEnded {
                code: End::Superseded.as_str(),
            })
        };
        let entry = self.registry().unread(device_id, epoch).ok_or_else(ended)?;
        let _working = entry.work();
        let wait = bounded_wait(wait_ms, Duration::ZERO, POLL_WAIT_MAX);
        let mut messages = Vec::new();
        let first = match entry.outbox.try_take() {
            Some(taken) => Some(taken),
            None => platform::timeout(wait, entry.outbox.take()).await.ok(),
        };
        let mut taken = first;
        let mut assignments = 0;
        while let Some(next) = taken {
            let goodbye = matches!(next, Taken::Goodbye(_) | Taken::Over);
            if let Unpacked::Message(message) = self.unpack(&entry, next) {
                assignments += usize::from(matches!(message, Outbound::Assignment(_)));
                messages.push(message);
            }
            if goodbye {
                self.polled().remove(device_id, epoch);
                break;
            }
            let full = messages.len() >= MESSAGES || assignments >= ASSIGNMENTS;
            taken = if full { None } else { entry.outbox.try_take() };
        }
        // If this fails, the dequeued jobs stay assigned, and are delivered again in the next session.
        self.check_fresh()?;
        Ok(PollAnswer { epoch, messages })
    }

    /// Closes a polled session at its node's request. A waiting poll gets the goodbye. Fails if the node is not
    /// admitted.
    pub fn leave(&self, peer: &PeerIdentity, device_id: &str, epoch: u64) -> Result<(), Error> {
        if let Caller::Node { device_id, .. } = self.admit_node_as(peer, device_id)?
            && let Some(entry) = self.registry().live(device_id, epoch)
        {
            self.end_session(&entry, End::Left);
        }
        Ok(())
    }

    /// Accepts a job's result outside a stream. If the result is rejected, the response says so; this is not an error.
    pub async fn report(
        &self,
        peer: &PeerIdentity,
        device_id: &str,
        completion: Completion,
    ) -> Result<ResultAnswer, Error> {
        let caller = self.admit_node_as(peer, device_id)?;
        let dispatch_id = crate::base::selector::parse_id("dispatch_id", &completion.dispatch_id)?;
        let session = match &caller {
            Caller::Node { device_id, .. } => self.registry().live(*device_id, completion.epoch),
            _ => None,
        };
        let _working = session.as_ref().map(|entry| entry.work());
        let outcome = self.complete(&caller, completion).await;
        self.check_fresh()?;
        Ok(result_answer(dispatch_id, &outcome))
    }
}

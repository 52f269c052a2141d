//! Distributes the trust bundle to nodes in their sessions, and commits their acknowledgements in batches.
//!
//! An acknowledgement lost in a crash is repeated, because a node reports its bundle at every attach. One log entry
//! holds up to [`limits::ACK_BATCH`] acknowledgements.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use palyra_pki::PeerIdentity;
use palyra_proto::ca::v1 as wire;
use palyra_state::Read;
use palyra_state::ca;

use crate::base::caller::Caller;
use crate::base::convert;
use crate::base::error::Error;
use crate::components::acks::Acks;
use crate::components::outbox::{End, TrustUpdate, Waiting};
use crate::components::registry::Entry;
use crate::control::Control;

impl Control {
    fn acks(&self) -> std::sync::MutexGuard<'_, Acks> {
        self.authorities().acks.lock()
    }

    /// Records which generation of the trust bundle a node has stored, and sends a newer one if there is one. Nodes
    /// call this when they attach and after storing a bundle. Fails if the node is not admitted.
    pub fn node_trusts(&self, peer: &PeerIdentity, device_id: &str, generation: u64) -> Result<(), Error> {
        let Caller::Node { device_id, .. } = self.admit_node_as(peer, device_id)? else {
            return Ok(());
        };
        let view = self.replica().view();
        let current = ca::ca(&view).generation;
        // Generation 0 means unknown, as sent by older or newly paired nodes. If only one bundle exists, they have it.
        let holds = if generation == 0 && current == 1 {
            1
        } else {
            generation
        };
        for entry in self.registry().of_device(device_id) {
            entry.trust.store(holds, Ordering::SeqCst);
            // Read the generation again: the CA loop may just have offered a newer one to all other sessions.
            self.offer(&entry, ca::ca(&self.replica().view()).generation);
        }
        let known = ca::device_ack(&view, device_id).map_or(0, |ack| ack.number);
        if holds == current && known < current {
            let mut acks = self.acks();
            acks.turn_to(current);
            acks.devices.insert(device_id);
            drop(acks);
            self.authorities().wake.notify_one();
        }
        Ok(())
    }

    /// Records which generation of the trust bundle an operator has stored, and returns a newer one if there is one.
    ///
    /// Fails with [`Error::Unavailable`] before bootstrap.
    #[expect(clippy::unused_async, reason = "the table of calls awaits each one")]
    pub async fn operator_trusts(
        &self,
        caller: &Caller,
        request: wire::TrustRequest,
    ) -> Result<wire::TrustResponse, Error> {
        let generation = request.generation;
        let view = self.replica().view();
        let current = ca::ca(&view).generation;
        if current == 0 {
            return Err(Error::Unavailable { leader_hint: None });
        }
        if let Caller::Operator { name, .. } = caller
            && generation == current
            && ca::operator_ack(&view, name).is_none_or(|ack| ack.number < current)
        {
            let mut acks = self.acks();
            acks.turn_to(current);
            acks.operators.insert(name.clone());
            drop(acks);
            self.authorities().wake.notify_one();
        }
        let roots = if generation >= current {
            Vec::new()
        } else {
            convert::chain(roots_of(&view))
        };
        Ok(wire::TrustResponse {
            generation: current,
            roots,
        })
    }

    /// Returns the current trust bundle for a node. It is read at the time of sending.
    pub(crate) fn trust_update(&self) -> TrustUpdate {
        let view = self.replica().view();
        TrustUpdate {
            generation: ca::ca(&view).generation,
            roots: roots_of(&view),
        }
    }

    /// Queues the current trust bundle for a node, once, if the node has an older one.
    fn offer(&self, entry: &Arc<Entry>, current: u64) {
        let holds = entry.trust.load(Ordering::SeqCst);
        if holds < current
            && entry.offered.fetch_max(current, Ordering::AcqRel) < current
            && !entry.outbox.put(Waiting::Trust)
        {
            self.end_session(entry, End::SlowReader);
        }
    }

    /// Queues the current trust bundle for every connected node that has an older one.
    pub(super) fn offer_to_all(&self, current: u64) {
        for entry in self.registry().all() {
            self.offer(&entry, current);
        }
    }

    /// Commits one batch of acknowledgements. Returns false if none was waiting.
    pub(super) async fn write_acks(&self) -> Result<bool, Error> {
        let current = ca::ca(&self.replica().view()).generation;
        let batch = {
            let mut acks = self.acks();
            acks.turn_to(current);
            acks.take()
        };
        let Some(batch) = batch else { return Ok(false) };
        let written = self
            .propose(self.fresh_id(), self.as_replica(), batch.clone())
            .await;
        match written {
            Ok(written) => self.applied(written.receipt).await?,
            Err(error) => {
                self.acks().give_back(batch);
                return Err(error);
            }
        }
        Ok(true)
    }
}

fn roots_of(view: &dyn Read) -> Vec<Vec<u8>> {
    let roots = ca::trusted_roots(view).into_iter();
    roots.map(|root| root.der.to_vec()).collect()
}

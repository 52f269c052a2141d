//! [`IncomingSnapshot`] holds the one snapshot that a replica is receiving, also between the transfers of its parts.
//!
//! The partial data is deleted when another snapshot begins, when a frame is invalid, and [`RESUME_WINDOW`] after the
//! last frame. Its digest is only in memory, so a restart deletes it too. Invariants: only the newest transfer writes;
//! a transfer continues the data only if its header names the same snapshot and exactly the pairs that are stored.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use palyra_platform::{self as platform, Instant};
use palyra_proto::peer::v1 as wire;
use tokio::sync::{Mutex, watch};

use crate::net::peer::{Bodies, PeerError};
use crate::store::machine::Machine;
use crate::store::snapshot::{RESUME_WINDOW, Receiver};

/// Timeout for the next snapshot frame. The slowest supported link carries 2 MiB in that time.
const SNAPSHOT_SILENCE: Duration = Duration::from_secs(45);

/// The receiving side of snapshot transfers.
pub(crate) struct IncomingSnapshot {
    machine: Machine,
    /// An async mutex, because it is held during a disk write.
    partial: Mutex<Option<Partial>>,
    /// The number of the newest transfer. It changes only while `partial` is locked.
    newest: watch::Sender<u64>,
}

struct Partial {
    receiver: Receiver,
    /// The last log entry that the snapshot covers.
    last: Option<wire::LogId>,
    last_frame_at: Instant,
}

impl Partial {
    fn position(&self) -> wire::SnapshotPosition {
        self.receiver.position(self.last)
    }
}

fn discard(partial: Option<Partial>) {
    if let Some(partial) = partial {
        partial.receiver.discard();
    }
}

fn superseded() -> PeerError {
    PeerError::Lost("a newer snapshot transfer began".to_owned())
}

impl IncomingSnapshot {
    pub(crate) fn new(machine: Machine) -> IncomingSnapshot {
        IncomingSnapshot {
            machine,
            partial: Mutex::new(None),
            newest: watch::channel(0).0,
        }
    }

    /// The position from which a transfer can resume. Empty if there is no partial snapshot.
    pub(crate) async fn position(&self) -> wire::SnapshotPosition {
        let partial = self.partial.lock().await;
        partial.as_ref().map(Partial::position).unwrap_or_default()
    }

    /// Deletes a partial snapshot that no transfer has continued in time.
    pub(crate) fn expire(&self) {
        // The lock is taken only while a transfer is active.
        if let Ok(mut slot) = self.partial.try_lock() {
            discard(slot.take_if(|partial| partial.last_frame_at + RESUME_WINDOW <= platform::now()));
        }
    }

    /// Receives the frames after `header`, and returns the complete and verified snapshot. Fails if the stream breaks
    /// or times out, if a frame is invalid, or if a newer transfer begins.
    pub(crate) async fn receive(
        &self,
        header: &wire::SnapshotHeader,
        bodies: &mut Bodies,
    ) -> Result<Receiver, PeerError> {
        let transfer = self.begin(header).await?;
        let mut newest = self.newest.subscribe();
        loop {
            let body = tokio::select! {
                biased;
                _ = newest.wait_for(|number| *number != transfer) => return Err(superseded()),
                body = platform::timeout(SNAPSHOT_SILENCE, bodies.next()) => {
                    body.map_err(|_| PeerError::Timeout(SNAPSHOT_SILENCE))?
                }
            };
            let Some(body) = body else {
                return Err(PeerError::Lost(
                    "the snapshot stream ended before its trailer".to_owned(),
                ));
            };
            if let Some(complete) = self.take(transfer, body?).await? {
                return Ok(complete);
            }
        }
    }

    /// Cancels the running transfer, which its sender has abandoned, and returns the number of the new one.
    async fn begin(&self, header: &wire::SnapshotHeader) -> Result<u64, PeerError> {
        let mut slot = self.partial.lock().await;
        self.newest.send_modify(|number| *number += 1);
        let transfer = *self.newest.borrow();
        let last = header.meta.as_ref().and_then(|meta| meta.last);
        let Some(resume) = &header.resume else {
            discard(slot.replace(Partial {
                receiver: Receiver::new(self.machine.clone()),
                last,
                last_frame_at: platform::now(),
            }));
            return Ok(transfer);
        };
        // The abandoned transfer may have delivered more chunks since the sender asked for the position. Keep the
        // data: that transfer is now cancelled, so the sender's next attempt will match.
        let matching = slot
            .as_mut()
            .filter(|partial| partial.last == last && partial.position() == *resume);
        let Some(partial) = matching else {
            return Err(PeerError::Lost(
                "the snapshot does not continue the part that this replica has".to_owned(),
            ));
        };
        partial.last_frame_at = platform::now();
        // Mutant (deliberate bug): a resumed transfer keeps the digest, but not the pairs received before the break.
        if palyra_fault::planted("resume-without-first-part") {
            self.machine.discard(partial.receiver.generation());
        }
        Ok(transfer)
    }

    /// Stores one frame. Returns the snapshot if the frame was a matching trailer.
    async fn take(&self, transfer: u64, body: Bytes) -> Result<Option<Receiver>, PeerError> {
        let mut slot = self.partial.lock().await;
        let is_newest = *self.newest.borrow() == transfer;
        let Some(partial) = slot.as_mut().filter(|_| is_newest) else {
            return Err(superseded());
        };
        partial.last_frame_at = platform::now();
        match partial.receiver.take(body).await {
            Ok(false) => Ok(None),
            Ok(true) => Ok(slot.take().map(|partial| partial.receiver)),
            Err(error) => {
                discard(slot.take());
                Err(error.into())
            }
        }
    }
}

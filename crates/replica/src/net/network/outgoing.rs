//! Sends a snapshot to a follower, beginning after the part that the follower has from a broken transfer.
//!
//! Invariant: an attempt sends exactly the view that openraft passes in, because openraft takes that view's position
//! as delivered. The state machine returns the same view for a retry: see [`crate::store::kept_view`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;
use openraft::{OptionalSend, alias};
use palyra_proto::peer::v1 as wire;
use prost::Message;

use super::{Client, gone};
use crate::net::peer::{Lane, Method, PeerError, Refusal};
use crate::net::progress::SnapshotProgress;
use crate::raft::types::{TypeConfig, Vote};
use crate::store::codec;
use crate::store::kept_view::SnapshotView;
use crate::store::machine::SnapshotData;
use crate::store::snapshot::{self, Cursor};

/// The timeout for asking a follower for its position: dialling, and one round trip.
const POSITION_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    /// Asks the follower how much of a snapshot it has. Returns `None` if its release cannot resume a transfer.
    async fn ask_position(&self) -> Result<Option<wire::SnapshotPosition>, PeerError> {
        let body = wire::request::Body::SnapshotPosition(wire::Blank {});
        let asked = self
            .links
            .call(self.to, Method::SnapshotPosition, body, POSITION_TIMEOUT);
        match asked.await {
            Ok(wire::response::Body::SnapshotPosition(position)) => Ok(Some(position)),
            Ok(_) => Err(PeerError::Lost(format!(
                "replica {} sent a response of the wrong type",
                self.to
            ))),
            Err(PeerError::Refused {
                refusal: Refusal::Malformed | Refusal::Unsupported,
                ..
            }) => Ok(None),
            // Fail the attempt. A transfer from the beginning would make the follower delete the part that it has.
            Err(error) => Err(error),
        }
    }

    /// The frames that a follower at `position` lacks. They are all frames unless it has the first part of this view.
    async fn missing_frames(
        &self,
        vote: &Vote,
        view: &SnapshotView,
        position: Option<wire::SnapshotPosition>,
    ) -> BoxStream<'static, Bytes> {
        let chunk_bytes = self.links.chunk_bytes;
        let last = codec::maybe_log_id(view.meta.last_log_id.as_ref());
        let mut start = Cursor::start(view.generation);
        let mut resume = None;
        if let Some(position) = position.filter(|position| position.count > 0 && position.last == last)
            && let Some(cursor) = Cursor::seek(&*view.state, view.generation, chunk_bytes, &position).await
        {
            tracing::info!(
                replica = self.to,
                records = position.count,
                "resuming a snapshot transfer"
            );
            start = cursor;
            resume = Some(position);
        }
        let header = wire::SnapshotHeader {
            origin: Some(self.links.origin(self.to)),
            vote: Some(codec::vote(vote)),
            meta: Some(codec::snapshot_meta(&view.meta)),
            format: snapshot::FORMAT,
            resume,
        };
        snapshot::frames(header, view.state.clone(), view.generation, chunk_bytes, start).boxed()
    }

    /// Makes one attempt and returns the follower's response. Fails once the transfer is overdue by `limit`.
    async fn send(&self, vote: &Vote, mut view: SnapshotView, limit: Duration) -> Result<Bytes, PeerError> {
        let position = self.ask_position().await?;
        // Delay log compaction only from here, so that the retries to a dead follower do not delay it.
        view.state = self.machine.pins().pin(view.state);
        let can_resume = position.is_some();
        let frames = self.missing_frames(vote, &view, position).await;
        let progress = Arc::new(SnapshotProgress::new());
        let attempt = Arc::downgrade(&progress);
        let machine = self.machine.clone();
        let to = self.to;
        let frames = frames.enumerate().map(move |(number, frame)| {
            // A transport may read on after the attempt has ended. Those frames must not keep the view.
            if let Some(progress) = attempt.upgrade() {
                progress.accepted(frame.len());
                let is_header = number == 0;
                if can_resume && !is_header {
                    machine.kept_view().keep(to, &view);
                }
            }
            frame
        });
        tokio::select! {
            biased;
            answer = self.links.transport.snapshot(to, frames.boxed()) => answer,
            () = progress.stalled(limit) => {
                self.links.transport.report_stall(to, Lane::Snapshot);
                Err(PeerError::Timeout(limit))
            }
        }
    }
}

impl NetSnapshot<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let failed = |error: &dyn std::fmt::Display| StreamingError::Unreachable(gone(error));
        let SnapshotData::Pinned(state, generation) = snapshot.snapshot else {
            return Err(failed(&"the snapshot is not a view that can be sent"));
        };
        let view = SnapshotView {
            meta: snapshot.meta,
            state,
            generation,
        };
        let answer = tokio::select! {
            biased;
            answer = self.send(&vote, view, option.hard_ttl()) => answer,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        // A follower that has installed or refused the snapshot has nothing to resume.
        if matches!(answer, Ok(_) | Err(PeerError::Refused { .. })) {
            self.machine.kept_view().release(self.to);
        }
        let body = answer.map_err(|error| failed(&error))?;
        let reply = wire::SnapshotReply::decode(body).map_err(|error| failed(&error))?;
        let vote = codec::need_vote(reply.vote.as_ref()).map_err(|error| failed(&error))?;
        Ok(SnapshotResponse::new(vote))
    }
}

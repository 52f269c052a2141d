//! The state's records of open streams: lists and closes them, and ends those that no process relays any more.

use std::time::Duration;

use palyra_platform as platform;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::connection::v1 as wire;
use palyra_state::ports::{self, Abandon, Connection, Cut};
use palyra_state::{Read, cluster, limits};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{page_size, page_start};
use crate::base::selector;
use crate::control::Control;

/// How long a call waits for the connections that it has ended. It is shorter than a client's timeout for one attempt.
const CLOSING_WAIT: Duration = Duration::from_secs(3);

fn info(view: &dyn Read, connection: Connection, now: u64) -> wire::ConnectionInfo {
    let state = connection
        .reason_to_close(view, now)
        .map_or("open", |_| "closing");
    let stream = connection.opened.stream;
    wire::ConnectionInfo {
        id: stream.id.to_string(),
        node: selector::device_name(view, stream.device_id),
        device_id: stream.device_id.to_string(),
        port: stream.port,
        unit: stream.unit,
        run_id: stream.run_id.map(|id| id.to_string()).unwrap_or_default(),
        owner: connection.owner.to_string(),
        source: connection.opened.source,
        replica: cluster::replica(view, connection.opened.replica_id)
            .unwrap_or_default()
            .name,
        opened_at_ms: connection.at,
        state: state.to_owned(),
    }
}

impl Control {
    /// Lists one page of the open connections.
    pub async fn list_connections(
        &self,
        _: &Caller,
        request: wire::ListConnectionsRequest,
    ) -> Result<wire::ListConnectionsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let node = selector::node_if_named(&view, &request.node)?;
        let port = request.port.trim().to_lowercase();
        let id = if request.id.is_empty() {
            None
        } else {
            Some(selector::connection(&view, &request.id)?)
        };
        let mut all = ports::connections(&view, page_start(request.page.as_ref())?, usize::MAX);
        all.retain(|connection| {
            let stream = &connection.opened.stream;
            node.is_none_or(|id| id == stream.device_id)
                && id.is_none_or(|id| id == stream.id)
                && (port.is_empty() || stream.port == port)
        });
        let limit = page_size(request.page.as_ref());
        let now = self.now_ms(&view);
        let mut page = PageInfo::default();
        if all.len() > limit {
            page.next = all[limit - 1].opened.stream.id.to_string();
        }
        Ok(wire::ListConnectionsResponse {
            connections: all
                .into_iter()
                .take(limit)
                .map(|connection| info(&view, connection, now))
                .collect(),
            page: Some(page),
            read: Some(read),
        })
    }

    /// Closes a connection, and waits until its replica has done so.
    pub async fn close_connection(
        &self,
        caller: &Caller,
        request: wire::CloseConnectionRequest,
    ) -> Result<wire::CloseConnectionResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let id = selector::connection(&self.read(None).await?.0, &request.id)?;
        let written = self
            .write(
                request_id,
                caller.actor(),
                Cut {
                    id,
                    reason: request.reason,
                },
            )
            .await?;
        self.await_closing(written.index).await;
        Ok(wire::CloseConnectionResponse {
            closed: self
                .replica()
                .look(|state| ports::connection(state, id).is_none()),
            write: Some(written.info),
        })
    }

    /// Waits up to [`CLOSING_WAIT`] for the end of every connection that must close after the log entry `index`.
    pub(crate) async fn await_closing(&self, index: u64) {
        self.replica().wait_applied(index, CLOSING_WAIT).await;
        let mut applied = self.replica().applied();
        let mut closing = self
            .replica()
            .look(|state| ports::connections(state, None, usize::MAX));
        let view = self.replica().view();
        closing.retain(|connection| connection.reason_to_close(&view, self.now_ms(&view)).is_some());
        drop(view);
        let is_open = |connection: &Connection| {
            self.replica()
                .look(|state| ports::connection(state, connection.opened.stream.id).is_some())
        };
        let closed = async { while closing.iter().any(is_open) && applied.changed().await.is_ok() {} };
        let _ = platform::timeout(CLOSING_WAIT, closed).await;
    }

    /// Records the end of one batch of a replica's connections, except those that this process relays.
    pub(crate) async fn abandon_connections(&self, replica_id: u64) -> Result<(), Error> {
        // Read the records first: a stream is live from before its record is written until after it is deleted.
        let mut ids = self.replica().look(|state| ports::relayed_by(state, replica_id));
        let streams = self.streams();
        ids.retain(|id| !streams.live.lock().contains(id));
        ids.truncate(limits::EXPIRE_BATCH);
        // Deliberate bug for the fault harness: the records stay.
        if ids.is_empty()
            || palyra_fault::planted("connections-not-swept")
            || self.check_quorum_contact().is_err()
        {
            return Ok(());
        }
        self.propose(self.fresh_id(), self.as_replica(), Abandon { ids })
            .await
            .map(drop)
    }
}

//! [`Feed`]: a stream of cluster events, next to the session, that keeps the replicas' addresses up to date.
//! Only replicas of earlier releases need it: later ones send changed addresses with their answers to heartbeats.
//!
//! Invariant: the feed is optional. If a replica rejects or closes it, the node's address list only becomes stale.

use futures::FutureExt;
use futures::future::BoxFuture;
use palyra_client::error::Failure;
use palyra_client::{Connection, Incoming};
use palyra_proto::journal::v1::StreamEventsRequest;
use palyra_proto::node::v1 as wire;

/// The event feed's heartbeat interval. It can be long, because only the session's heartbeats detect failures.
const HEARTBEAT_MS: u32 = 60_000;

type Opened = Result<Incoming<wire::NodeEventsResponse>, Failure>;

/// The event feed that accompanies one session.
pub(crate) enum Feed {
    Opening(BoxFuture<'static, Opened>),
    Open(Box<Incoming<wire::NodeEventsResponse>>),
    Off,
}

impl Feed {
    /// Subscribes from the current position. The first message lists all replicas, so there is no need to resume where
    /// the previous session's feed stopped.
    pub(crate) fn open(connection: &Connection, device_id: &str) -> Feed {
        let connection = connection.clone();
        let request = wire::NodeEventsRequest {
            device_id: device_id.to_owned(),
            events: Some(StreamEventsRequest {
                // Events about this node arrive through the session.
                action_prefix: "cluster.".to_owned(),
                heartbeat_ms: HEARTBEAT_MS,
                ..StreamEventsRequest::default()
            }),
        };
        Feed::Opening(async move { connection.events(request).await }.boxed())
    }

    /// Waits for the next list of replica addresses. Never completes if the feed is off. Cancel safe.
    pub(crate) async fn endpoints(&mut self) -> Vec<wire::NodeEndpoint> {
        loop {
            match self {
                Feed::Opening(opening) => {
                    *self = opening.await.map_or_else(
                        |failure| {
                            tracing::debug!(?failure, "this replica does not serve the cluster's event feed");
                            Feed::Off
                        },
                        |stream| Feed::Open(Box::new(stream)),
                    );
                }
                Feed::Open(stream) => match stream.message().await {
                    Ok(Some(message)) if !message.endpoints.is_empty() => return message.endpoints,
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => *self = Feed::Off,
                },
                Feed::Off => std::future::pending().await,
            }
        }
    }
}

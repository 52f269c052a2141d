//! Byte streams between an operator and a node that only dials out (`proto/stream.proto`).
//!
//! The replica at which the operator waits authorises the target, has a one-time ticket sent down the node's session,
//! and copies bytes between the operator's connection and the one that the node then opens. The bytes enter neither the
//! log nor a session. No byte is copied before the stream's journal row is committed.
//!
//! Only `target` and its submodules know what a stream leads to. `handshake` reads and writes the first messages, and
//! `relay` runs `copy` and cuts a stream that is no longer allowed. `records` lists and closes open streams.

mod copy;
mod handshake;
mod node_port;
mod preview;
mod records;
mod relay;
mod run_port;
mod target;
mod unit_log;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_proto::stream::v1 as wire;
use palyra_state::journal::{OpenStream, Stream};
use palyra_state::{Command, Feature, nodes};
use tokio::io::DuplexStream;
use tokio::sync::oneshot;

use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::error::stream::StreamRefusal;
use crate::base::limits::STREAM_BUFFER;
use crate::base::selector::device_name;
use crate::components::outbox::Waiting;
use crate::components::peer_messages::{Answer, AskDial, Call};
use crate::components::pools::Holder;
use crate::components::streams::{Party, Pipe, Streams, Ticket};
use crate::control::Control;
use relay::{Open, Watch};
use target::Route;

impl Control {
    fn streams(&self) -> Arc<Streams> {
        self.handle().local()
    }

    /// Returns the bytes that this replica has relayed since startup: to nodes, and from nodes.
    #[must_use]
    pub fn stream_bytes(&self) -> (u64, u64) {
        let streams = self.streams();
        let to_nodes = streams.bytes_to_nodes.load(Ordering::Relaxed);
        (to_nodes, streams.bytes_from_nodes.load(Ordering::Relaxed))
    }

    /// Opens a stream for the operator `peer` at the address `source`, and returns the operator's end in memory.
    ///
    /// The stream is checked, limited and journalled like any other. If it is cut, reads return 0 and writes fail.
    pub async fn open_stream(
        &self,
        peer: &PeerIdentity,
        source: &str,
        target: wire::Target,
    ) -> Result<DuplexStream, Error> {
        let (control, peer, source) = (self.clone(), peer.clone(), source.to_owned());
        let (reply, opened) = oneshot::channel();
        // Open the stream in the task too, so that a caller who gives up cannot leave a row without its end.
        platform::spawn(async move {
            match control.connect_stream(peer, source, target).await {
                Ok(open) => {
                    let (near, far) = tokio::io::duplex(STREAM_BUFFER);
                    drop(reply.send(Ok(near)));
                    open.relay(Box::new(far)).await;
                }
                Err(error) => drop(reply.send(Err(error))),
            }
        })
        .detach();
        opened
            .await
            .unwrap_or(Err(Error::Unavailable { leader_hint: None }))
    }

    /// Authorises a stream, waits for its node, and commits its journal row. A denial is journalled too.
    async fn connect_stream(
        &self,
        peer: PeerIdentity,
        source: String,
        target: wire::Target,
    ) -> Result<Open, Error> {
        let name = peer.id.id().to_owned();
        let opened = Box::pin(self.try_connect_stream(peer, &source, &target)).await;
        opened.inspect_err(|error| self.note_denial(Some(&name), &source, "stream", error))
    }

    async fn try_connect_stream(
        &self,
        peer: PeerIdentity,
        source: &str,
        target: &wire::Target,
    ) -> Result<Open, Error> {
        self.check_not_draining()?;
        // Register before the check, so that either the check sees a revocation or the revocation sees the stream.
        let guard = self.connections().enter_stream(peer.clone(), source.to_owned())?;
        guard.follow_renewals();
        let (own, caller) = self.admit_call(&peer, target::access(target))?;
        let share = self.pools().streams.take(self.holder_of(&caller))?;
        let commit = Arc::clone(self.committing()).try_acquire_owned();
        let commit = commit.map_err(|_| Error::Unavailable { leader_hint: None })?;
        self.barrier().await?;
        let (control, asker, target) = (self.clone(), caller.clone(), target.clone());
        let route = own
            .evaluate(move |view, _| Route::resolve(view, control.now_ms(view), &asker, &target))
            .await?;
        let target_share = self.pools().target_streams.take(Holder::other(&route.name))?;
        let mut watch = Watch::new(self.clone(), Party { peer, guard }, route);
        watch.check().await?;
        let stream = Stream {
            id: self.fresh_id(),
            device_id: watch.route.device_id,
            run_id: watch.route.run_id,
            port: watch.route.port().unwrap_or_default().to_owned(),
            unit: watch.route.unit().unwrap_or_default().to_owned(),
            has_record: watch.route.port().is_some() || self.replica().has(Feature::Ports),
        };
        let command = Command::from(OpenStream {
            stream: stream.clone(),
            replica_id: self.replica_id(),
            source: source.to_owned(),
        });
        // At this feature level, every replica understands the peer call that sends the ticket.
        self.await_level(&command).await?;
        let mut ticket = self.streams().issue(stream.device_id, stream.id);
        let (pipe, node) = tokio::select! {
            arrived = self.await_node(&watch.route, &mut ticket) => arrived?,
            _ = watch.operator.guard.closed() => {
                self.may_stay(&watch.operator.peer)?;
                return Err(Error::Unavailable { leader_hint: None });
            }
        };
        watch.node = Some(node);
        watch.record = stream.has_record.then_some(stream.id);
        match self.write(self.fresh_id(), caller.actor(), command).await {
            Ok(_) => Ok(Open {
                pipe,
                watch,
                stream,
                shares: [share, target_share],
                commit,
                ticket,
            }),
            // The stream is not opened, so the caller may simply retry, even if the row was written.
            Err(Error::Unknown { .. }) => Err(Error::Unavailable { leader_hint: None }),
            Err(error) => Err(error),
        }
    }

    /// Asks the route's node to connect to this replica, and waits until it has.
    async fn await_node(&self, route: &Route, ticket: &mut Ticket) -> Result<(Box<dyn Pipe>, Party), Error> {
        let (device_id, limit) = (route.device_id, self.timings().call_timeout);
        let node = || self.replica().look(|state| device_name(state, device_id));
        let offline = || {
            Error::from(StreamRefusal::NodeOffline {
                node: node(),
                may_return: true,
            })
        };
        let session = self
            .replica()
            .look(|state| nodes::node(state, device_id)?.session);
        let session = session.ok_or_else(offline)?;
        let mut endpoints = self.endpoints().into_iter();
        let own = endpoints.find(|endpoint| endpoint.replica_id == self.replica_id());
        let address = own.map(|own| own.node_addr).unwrap_or_default();
        let ask = Box::new(AskDial {
            device_id,
            epoch: session.epoch,
            dial: wire::Dial {
                ticket: ticket.secret.clone(),
                replica_id: self.replica_id(),
                address: address.clone(),
                target: Some(route.target.clone()),
            },
        });
        let began = platform::now();
        let answer = if session.replica_id == self.replica_id() {
            Ok(self.dial_here(*ask))
        } else {
            self.call_peer(session.replica_id, Call::Dial(ask), limit).await
        };
        let patience = match answer {
            Ok(Answer::Dialled(true)) => limit,
            Ok(Answer::DialledWithin(ms)) => Duration::from_millis(ms),
            _ => return Err(offline()),
        };
        match platform::timeout_at(began + patience, &mut ticket.arrival).await {
            Ok(Ok(Ok(arrived))) => Ok(arrived),
            Ok(Ok(Err(cause))) => Err(StreamRefusal::NodeRefused { node: node(), cause }.into()),
            Ok(Err(_)) | Err(_) => Err(StreamRefusal::NodeSilent {
                node: node(),
                address,
            }
            .into()),
        }
    }

    /// Queues a `Dial` in a session of this replica, unless the session is not here or its queue is full.
    pub(crate) fn dial_here(&self, ask: AskDial) -> Answer {
        let entry = self.registry().live(ask.device_id, ask.epoch);
        let entry = entry.filter(|entry| entry.outbox.put(Waiting::Dial(Box::new(ask.dial))));
        let patience = entry
            .as_ref()
            .and_then(|it| Some(it.link.lock().as_ref()?.stretch(self.timings().call_timeout)));
        match patience.filter(|_| self.replica().has(Feature::Ports)) {
            Some(patience) => Answer::DialledWithin(millis(patience)),
            None => Answer::Dialled(entry.is_some()),
        }
    }
}

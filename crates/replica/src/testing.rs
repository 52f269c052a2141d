//! [`Bus`] connects replicas within one test process, without sockets or certificates.
//!
//! Links can be cut in either direction. A cut link drops messages silently, so senders notice only through their own
//! timeouts. It is never used in production.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use palyra_platform as platform;
use tokio::sync::mpsc;

use crate::MutexExt;
use crate::net::peer::{Bodies, Lane, Method, PeerError, PeerTransport, Refusal};
use crate::net::service::PeerService;

/// An in-process network for replicas, with fault injection.
#[derive(Default)]
pub struct Bus {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    services: BTreeMap<u64, PeerService>,
    cut: BTreeSet<(u64, u64)>,
    /// Pairs of sender and receiver whose connections a simulated firewall rejects.
    rejected: BTreeSet<(u64, u64)>,
    /// Replicas that simulate an old release, without command streams, rollback detection or resumed snapshots.
    old: BTreeSet<u64>,
    snapshots: u64,
    snapshot_bytes: usize,
    /// How long each frame of a snapshot takes.
    frame_takes: Duration,
    /// The extra delay of streams to each replica.
    late: BTreeMap<u64, Duration>,
}

impl Bus {
    /// A bus without replicas.
    #[must_use]
    pub fn new() -> Arc<Bus> {
        Arc::new(Bus::default())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Returns the transport for replica `from`.
    #[must_use]
    pub fn transport(self: &Arc<Self>, from: u64) -> Arc<dyn PeerTransport> {
        Arc::new(Sender {
            bus: self.clone(),
            from,
        })
    }

    /// Makes a replica reachable.
    pub fn attach(&self, id: u64, service: PeerService) {
        self.state().services.insert(id, service);
    }

    /// Makes a replica unreachable, as if its process were gone.
    pub fn detach(&self, id: u64) {
        self.state().services.remove(&id);
    }

    /// Silently drops messages from `from` to `to`.
    pub fn cut(&self, from: u64, to: u64) {
        self.state().cut.insert((from, to));
    }

    /// Cuts a replica off from all others, both ways.
    pub fn isolate(&self, id: u64) {
        let mut state = self.state();
        let others: Vec<u64> = state
            .services
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        for other in others {
            state.cut.insert((id, other));
            state.cut.insert((other, id));
        }
    }

    /// Breaks the streams from `from` to `to` with an error, like a firewall that rejects connections.
    pub fn reject(&self, from: u64, to: u64) {
        self.state().rejected.insert((from, to));
    }

    /// Restores all links.
    pub fn heal(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.rejected.clear();
    }

    /// Makes a replica act like an old release, without command streams, rollback detection or resumed snapshots.
    pub fn make_old(&self, id: u64) {
        self.state().old.insert(id);
    }

    /// Makes snapshots slow.
    pub fn slow_snapshots(&self, frame_takes: Duration) {
        self.state().frame_takes = frame_takes;
    }

    /// Delays all new streams to replica `id` by the duration `by`, preserving order. This makes a test fail reliably
    /// if it wrongly assumes that the replica is up to date.
    pub fn make_late(&self, id: u64, by: Duration) {
        self.state().late.insert(id, by);
    }

    /// Snapshot transfers that began so far.
    #[must_use]
    pub fn snapshots(&self) -> u64 {
        self.state().snapshots
    }

    /// The bytes of all snapshot frames that were sent so far, including those that a cut link dropped.
    #[must_use]
    pub fn snapshot_bytes(&self) -> usize {
        self.state().snapshot_bytes
    }

    fn passes(&self, from: u64, to: u64) -> bool {
        !self.state().cut.contains(&(from, to))
    }

    fn rejects(&self, from: u64, to: u64) -> bool {
        self.state().rejected.contains(&(from, to))
    }

    fn service(&self, to: u64) -> Result<PeerService, PeerError> {
        let service = self.state().services.get(&to).cloned();
        service.ok_or_else(|| PeerError::Unreachable(format!("replica {to} is down")))
    }
}

struct Sender {
    bus: Arc<Bus>,
    from: u64,
}

async fn task_of(
    to: u64,
    answer: impl Future<Output = Result<Bytes, PeerError>> + Send + 'static,
) -> Result<Bytes, PeerError> {
    let task = platform::scope_sync(to, || platform::spawn(answer));
    task.await
        .unwrap_or_else(|ended| Err(PeerError::Lost(ended.to_string())))
}

/// Produces responses in a task tagged as replica `to`. Killing that replica then does not kill the caller, and the
/// caller's work is not attributed to that replica.
fn answered_by(to: u64, answer: impl FnOnce() -> Bodies) -> Bodies {
    let (sender, receiver) = mpsc::channel(1);
    platform::scope_sync(to, || {
        let mut answers = answer();
        platform::spawn(async move {
            while let Some(one) = answers.next().await {
                if sender.send(one).await.is_err() {
                    return;
                }
            }
        })
        .detach();
    });
    stream::unfold(receiver, |mut receiver| async move {
        receiver.recv().await.map(|one| (one, receiver))
    })
    .boxed()
}

/// Maximum number of delayed messages in flight on one stream.
const ON_THE_WAY: usize = 1024;

/// Drops messages while the link is cut.
fn link<T: Send + 'static>(
    bus: Arc<Bus>,
    from: u64,
    to: u64,
    messages: BoxStream<'static, T>,
) -> BoxStream<'static, T> {
    let late = bus.state().late.get(&to).copied();
    let messages = messages.filter(move |_| std::future::ready(bus.passes(from, to)));
    let Some(by) = late else {
        return messages.boxed();
    };
    let arrive = move |message| async move {
        platform::sleep(by).await;
        message
    };
    messages.map(arrive).buffered(ON_THE_WAY).boxed()
}

/// Appends a `Lost` error to a request stream if its sender is down or its connection is rejected.
fn until_cut_off(bus: Arc<Bus>, from: u64, to: u64, requests: BoxStream<'static, Bytes>) -> Bodies {
    let open = bus.clone();
    let end = async move {
        let lost = bus.service(from).is_err() || bus.rejects(from, to);
        lost.then(|| Err(PeerError::Lost(format!("the connection to replica {from}"))))
    };
    let end = stream::once(end).filter_map(std::future::ready);
    let requests = requests.take_while(move |_| std::future::ready(!open.rejects(from, to)));
    requests.map(Ok).chain(end).boxed()
}

impl PeerTransport for Sender {
    fn call(
        &self,
        to: u64,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let (bus, from) = (self.bus.clone(), self.from);
        let exchange = async move {
            if !bus.passes(from, to) {
                std::future::pending::<()>().await;
            }
            let service = bus.service(to)?;
            if matches!(method, Method::Recall | Method::SnapshotPosition) && bus.state().old.contains(&to) {
                let message = "the request is empty, or of a kind not known here";
                return Err(PeerError::refused(Refusal::Malformed, message));
            }
            // Run in a task of the receiver, so that killing that replica does not kill the caller.
            let answer = task_of(to, async move { service.handle_call(from, body).await }).await;
            if !bus.passes(to, from) {
                std::future::pending::<()>().await;
            }
            answer
        };
        Box::pin(async move {
            platform::timeout(timeout, exchange)
                .await
                .unwrap_or(Err(PeerError::Timeout(timeout)))
        })
    }

    fn stream(
        &self,
        to: u64,
        lane: Lane,
        requests: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bodies, PeerError>> {
        let (bus, from) = (self.bus.clone(), self.from);
        Box::pin(async move {
            let service = bus.service(to)?;
            if lane == Lane::Forward && bus.state().old.contains(&to) {
                let message = "this version does not know the method";
                return Err(PeerError::refused(Refusal::Unsupported, message));
            }
            let requests = link(bus.clone(), from, to, requests);
            let requests = until_cut_off(bus.clone(), from, to, requests);
            let replies = match lane {
                Lane::Forward => answered_by(to, move || service.handle_forward(from, requests)),
                _ => platform::scope(to, async move { service.handle_append(from, requests) }).await,
            };
            let alive = bus.clone();
            let replies = replies
                .take_while(move |_| std::future::ready(alive.service(to).is_ok()))
                .boxed();
            Ok(link(bus, to, from, replies))
        })
    }

    fn snapshot(
        &self,
        to: u64,
        frames: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let (bus, from) = (self.bus.clone(), self.from);
        Box::pin(async move {
            bus.state().snapshots += 1;
            let service = bus.service(to)?;
            let stop = bus.clone();
            // If the link is cut during a transfer, the remaining frames never arrive.
            let frames = frames
                .then(move |frame| {
                    stop.state().snapshot_bytes += frame.len();
                    let (open, takes) = (stop.passes(from, to), stop.state().frame_takes);
                    async move {
                        platform::sleep(takes).await;
                        if !open {
                            std::future::pending::<()>().await;
                        }
                        Ok(frame)
                    }
                })
                .boxed();
            let answer = task_of(to, async move { service.handle_snapshot(from, frames).await }).await;
            if !bus.passes(to, from) {
                std::future::pending::<()>().await;
            }
            answer
        })
    }

    fn is_gone(&self, id: u64) -> BoxFuture<'static, bool> {
        // A replica cannot detect a peer's exit if the link between them is cut.
        let gone = self.bus.service(id).is_err() && self.bus.passes(self.from, id);
        Box::pin(std::future::ready(gone))
    }
}

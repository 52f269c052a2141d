//! [`Spread`] passes an upload on to every peer while it arrives, and knows when a majority has synced it.
//!
//! Each peer has a task that reads the local file at its own pace and reconnects after a failure, so a slow or dead
//! peer delays nobody else. The client is slowed down only to the pace of the majority.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use palyra_control::{Error, Pipe, StreamRefusal};
use palyra_state::cluster;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Store;
use super::chunks::Chunks;
use super::dir::Key;
use super::peers::{Ask, Verb};
use super::wire;

/// How far the client may be ahead of the majority, in bytes. It sends this much again if this replica dies.
const WINDOW: u64 = 8 << 20;
/// The backoff after a failed connection to a peer.
const BACKOFF: Duration = Duration::from_millis(500);
/// An upload fails if too many voters have been failing for this long.
const LOST: Duration = Duration::from_secs(5);
/// How long the client waits for a peer to open its partial file. Two replicas that receive the same upload at once
/// each hold the file that the other asks for, so this wait must end.
const OPENING: Duration = Duration::from_secs(10);
/// A peer is given up after this many accepted connections that did not get further than an earlier one.
const ATTEMPTS: u32 = 5;

enum Progress {
    Opening,
    /// This many bytes are on the peer or on the way.
    Sent(u64),
    /// The peer has synced and pinned the verified file.
    Synced,
    /// Since when the peer has been failing, and the latest cause.
    Failed(Instant, String),
}

type Peers = BTreeMap<u64, Progress>;

/// The tasks that send one upload to the peers. Dropping it stops them, which releases the peers' pins.
pub(super) struct Spread {
    store: Arc<Store>,
    began: Instant,
    peers: watch::Sender<Peers>,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

impl Spread {
    /// Starts sending `chunks`, of which `written` bytes exist so far.
    pub(super) fn start(
        store: &Arc<Store>,
        key: &Key,
        may_skip: bool,
        chunks: &Arc<Chunks>,
        written: &watch::Receiver<u64>,
    ) -> Spread {
        let ids = store.peers();
        let peers = watch::Sender::new(ids.iter().map(|id| (*id, Progress::Opening)).collect::<Peers>());
        let start = |id: u64| {
            let sender = Sender {
                store: Arc::clone(store),
                id,
                key: key.clone(),
                ask: Ask::new(Verb::Store, key, may_skip, 0),
                chunks: Arc::clone(chunks),
                written: written.clone(),
                peers: peers.clone(),
            };
            AbortOnDropHandle::new(tokio::spawn(sender.run()))
        };
        Spread {
            store: Arc::clone(store),
            began: Instant::now(),
            _tasks: ids.into_iter().map(start).collect(),
            peers,
        }
    }

    /// Waits until a majority is within [`WINDOW`] of `offset`.
    pub(super) async fn keep_up(&self, offset: u64) -> Result<(), Error> {
        // Checking once in 1 MiB is enough, and reading the membership is not free.
        if !offset.is_multiple_of(1 << 20) {
            return Ok(());
        }
        self.await_voters(&|progress| match progress {
            Progress::Opening => offset <= WINDOW || self.began.elapsed() > OPENING,
            Progress::Sent(sent) => sent + WINDOW >= offset,
            Progress::Synced => true,
            Progress::Failed(..) => false,
        })
        .await
    }

    /// Waits until the voters that have synced the file are a majority. This replica must have synced it.
    pub(super) async fn await_majority(&self) -> Result<(), Error> {
        self.await_voters(&|progress| matches!(progress, Progress::Synced))
            .await
    }

    async fn await_voters(&self, is_ready: &(dyn Fn(&Progress) -> bool + Sync)) -> Result<(), Error> {
        let mut changes = self.peers.subscribe();
        while !self.has_majority(is_ready)? {
            drop(tokio::time::timeout(BACKOFF, changes.changed()).await);
        }
        Ok(())
    }

    /// Returns whether a majority of the current voters is ready. Fails if too many of them are lost.
    fn has_majority(&self, is_ready: &dyn Fn(&Progress) -> bool) -> Result<bool, Error> {
        let replica = &self.store.replica;
        let (voters, mut ready, mut lost) = (replica.status().members.voters, 0, Vec::new());
        for id in &voters {
            match self.peers.borrow().get(id) {
                None if *id == replica.id() => ready += 1,
                None => lost.push((*id, "it joined during the upload".to_owned())),
                Some(Progress::Failed(since, cause)) if since.elapsed() > LOST => {
                    lost.push((*id, cause.clone()))
                }
                Some(progress) => ready += usize::from(is_ready(progress)),
            }
        }
        if voters.len() - lost.len() > voters.len() / 2 {
            return Ok(ready > voters.len() / 2);
        }
        let named = lost.into_iter().map(|(id, cause)| {
            let record = replica.look(|state| cluster::replica(state, id));
            format!("{}: {cause}", record.map_or_else(|| id.to_string(), |it| it.name))
        });
        let causes = named.collect::<Vec<_>>().join("; ");
        Err(StreamRefusal::NoMajority { causes }.into())
    }

    /// Lets the peers beyond the majority finish. One that fails gets the blob from its repair.
    pub(super) fn finish_in_background(self) {
        let mut changes = self.peers.subscribe();
        tokio::spawn(async move {
            let is_done = |progress: &Progress| matches!(progress, Progress::Synced | Progress::Failed(..));
            drop(changes.wait_for(|peers| peers.values().all(is_done)).await);
            drop(self);
        });
    }
}

/// Sends an upload to one peer.
struct Sender {
    store: Arc<Store>,
    id: u64,
    key: Key,
    ask: Ask,
    chunks: Arc<Chunks>,
    written: watch::Receiver<u64>,
    peers: watch::Sender<Peers>,
}

impl Sender {
    async fn run(mut self) {
        let (mut furthest, mut attempts) = (0, 0);
        while attempts < ATTEMPTS {
            let error = match self.connect().await {
                Ok((pipe, offset)) => {
                    attempts = if offset > furthest { 1 } else { attempts + 1 };
                    furthest = furthest.max(offset);
                    let sent = self.send(pipe, offset).await;
                    sent.err()
                        .unwrap_or_else(|| io::ErrorKind::ConnectionAborted.into())
                }
                Err(error) => error,
            };
            let since = match self.peers.borrow().get(&self.id) {
                Some(Progress::Failed(since, _)) => *since,
                _ => Instant::now(),
            };
            self.report(Progress::Failed(since, error.to_string()));
            tokio::time::sleep(BACKOFF).await;
        }
    }

    fn report(&self, progress: Progress) {
        self.peers
            .send_modify(|peers| drop(peers.insert(self.id, progress)));
    }

    async fn connect(&self) -> io::Result<(Box<dyn Pipe>, u64)> {
        let mut pipe = self.store.ask(self.id, &self.ask).await?;
        let offset = wire::answer(&mut pipe).await?.offset;
        Ok((pipe, offset))
    }

    /// Sends the bytes from `offset`, and then keeps the connection open. Returns when the peer's pin is lost.
    async fn send(&mut self, mut pipe: Box<dyn Pipe>, mut offset: u64) -> io::Result<()> {
        self.report(Progress::Sent(offset));
        while offset < self.key.size {
            let waited = self.written.wait_for(|written| *written > offset).await.map(drop);
            waited.map_err(|_| io::Error::other("the upload has stopped"))?;
            let chunk = self.store.read(&self.key, &self.chunks, offset).await?;
            wire::write(&mut pipe, &chunk).await?;
            (self.store.counts.to_replicas).fetch_add(chunk.len() as u64, Ordering::Relaxed);
            offset += chunk.len() as u64;
            self.report(Progress::Sent(offset));
        }
        wire::answer(&mut pipe).await?;
        self.report(Progress::Synced);
        pipe.read_u8().await.map(drop)
    }
}

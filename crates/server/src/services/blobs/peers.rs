//! Transfers between replicas: the requests ([`Ask`]), dialling, and the side that serves them.
//!
//! Each request has a TCP connection of its own to the peer port, with the ALPN of streams, so that blobs share no
//! queue or flow control with Raft. The frames are those of a client's transfer, with an `Ask` in place of `Hello`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use futures::{FutureExt as _, StreamExt as _};
use palyra_control::limits::STREAM_BUFFER;
use palyra_control::{Error, Pipe, StreamRefusal};
use palyra_pki::tls::ALPN_STREAM;
use palyra_state::cluster::{self, ReplicaStatus};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::server::Connected as _;

use super::chunks::Chunks;
use super::dir::{self, Key};
use super::download::Download;
use super::wire::{self, interrupted};
use super::{Store, blocking};
use crate::net::listener::{Connection, set_options};

/// The timeout for the TCP connection and TLS handshake together.
const CONNECT: Duration = Duration::from_secs(3);
/// How long a replica keeps a file pinned for a peer that is still waiting for a majority.
const PINNED: Duration = Duration::from_secs(24 * 3600);

/// The kinds of [`Ask`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(super) enum Verb {
    /// Reads the blob, or else the uploader's partial file. The `Welcome` has the available length as its size. The
    /// bytes follow once the caller has sent one byte, so that it can ask several replicas and read from one.
    Read = 0,
    /// Stores the blob, like a client's upload. The file stays pinned until the caller closes the connection.
    Store = 1,
    /// Deletes the uploader's partial file.
    Discard = 2,
}

/// The first message on a connection between two replicas.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Ask {
    #[prost(enumeration = "Verb", tag = "1")]
    verb: i32,
    #[prost(bytes = "vec", tag = "2")]
    digest: Vec<u8>,
    #[prost(uint64, tag = "3")]
    size: u64,
    #[prost(string, tag = "4")]
    uploader: String,
    /// The uploader may read the blob already, so any complete copy counts as theirs.
    #[prost(bool, tag = "5")]
    may_skip: bool,
    /// The first byte to read.
    #[prost(uint64, tag = "6")]
    offset: u64,
}

impl Ask {
    pub(super) fn new(verb: Verb, key: &Key, may_skip: bool, offset: u64) -> Ask {
        Ask {
            verb: verb.into(),
            digest: key.digest.to_vec(),
            size: key.size,
            uploader: key.uploader.clone(),
            may_skip,
            offset,
        }
    }
}

impl Store {
    /// Returns the ids of the other voters and learners.
    pub(super) fn peers(&self) -> Vec<u64> {
        let members = self.replica.status().members;
        let all = members.voters.union(&members.learners).copied();
        all.filter(|id| *id != self.replica.id()).collect()
    }

    /// Connects to a replica at any of its addresses, and sends the request.
    pub(super) async fn ask(&self, replica_id: u64, ask: &Ask) -> io::Result<Box<dyn Pipe>> {
        let mut config = (*self.tls.client_of(replica_id).map_err(io::Error::other)?).clone();
        config.alpn_protocols = vec![ALPN_STREAM.to_vec()];
        let connector = &TlsConnector::from(Arc::new(config));
        let addresses = self.book.everywhere().remove(&replica_id).unwrap_or_default();
        if addresses.is_empty() {
            return Err(io::Error::other("its address is not known"));
        }
        let dials = addresses.into_iter().map(|address| {
            let dial = async move {
                let tcp = TcpStream::connect(address).await?;
                set_options(&tcp)?;
                let name = ServerName::IpAddress(tcp.peer_addr()?.ip().into());
                let tcp = BufReader::with_capacity(STREAM_BUFFER, tcp);
                connector.connect(name, tcp).await
            };
            dial.boxed()
        });
        let dialling = select_ok(dials.collect::<Vec<_>>());
        let mut pipe: Box<dyn Pipe> = Box::new(timeout(CONNECT, dialling).await??.0);
        wire::send(&mut pipe, ask).await?;
        Ok(pipe)
    }

    /// Sends a request, and returns the connection with the size in the replica's answer.
    async fn offer_of(&self, replica_id: u64, ask: &Ask) -> io::Result<(Box<dyn Pipe>, u64)> {
        let mut pipe = self.ask(replica_id, ask).await?;
        let size = wire::answer(&mut pipe).await?.size;
        Ok((pipe, size))
    }

    /// Starts reading a whole blob at `offset` from the first peer that has it.
    pub(super) async fn read_from_peer(&self, key: &Key, offset: u64) -> Result<Box<dyn Pipe>, Error> {
        let ask = Ask::new(Verb::Read, key, true, offset);
        let mut offers = futures::stream::FuturesUnordered::new();
        for id in self.peers() {
            offers.push(self.offer_of(id, &ask));
        }
        let mut silent = 0;
        while let Some(offer) = offers.next().await {
            match offer {
                Ok((mut pipe, size)) if size == key.size => match wire::write(&mut pipe, &[1]).await {
                    Ok(()) => return Ok(pipe),
                    Err(_) => silent += 1,
                },
                Err(error) if error.kind() != io::ErrorKind::NotFound => silent += 1,
                _ => {}
            }
        }
        let digest = hex::encode(key.digest);
        Err(StreamRefusal::NoCopy { digest, silent }.into())
    }

    /// Starts reading at `offset` from the peer that has the most of an upload. Returns where its bytes end.
    pub(super) async fn read_longest(
        &self,
        key: &Key,
        may_skip: bool,
        offset: u64,
    ) -> Option<(Box<dyn Pipe>, u64)> {
        let ask = Ask::new(Verb::Read, key, may_skip, offset);
        let mut offers = Vec::new();
        for id in self.peers() {
            offers.push(self.offer_of(id, &ask));
        }
        let longest = join_all(offers)
            .await
            .into_iter()
            .flatten()
            .max_by_key(|offer| offer.1);
        let (mut pipe, end) = longest.filter(|offer| offer.1 > offset && offer.1 <= key.size)?;
        wire::write(&mut pipe, &[1]).await.ok()?;
        Some((pipe, end))
    }

    /// Deletes an upload's partial files on the peers that respond.
    pub(super) async fn discard_on_peers(&self, key: &Key) {
        let ask = Ask::new(Verb::Discard, key, false, 0);
        let mut asked = Vec::new();
        for id in self.peers() {
            asked.push(self.offer_of(id, &ask));
        }
        drop(timeout(2 * CONNECT, join_all(asked)).await);
    }

    /// Serves a connection to the peer port that negotiated the stream protocol. TLS admits only replicas there.
    pub(crate) async fn serve_peer(self: Arc<Self>, mut connection: Connection) {
        let peer = connection.connect_info();
        let Some(from) = peer
            .identity
            .as_ref()
            .and_then(|it| it.id.id().parse::<u64>().ok())
        else {
            return;
        };
        connection.read_ahead(STREAM_BUFFER);
        // Leave the listener's limits, so that transfers cannot keep a peer's Raft connection out.
        let mut pipe = connection.into_pipe();
        let is_removed = || {
            let record = self.replica.look(|state| cluster::replica(state, from));
            record.is_some_and(|record| record.status() == ReplicaStatus::Removed)
        };
        let removed = async {
            while !is_removed() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let served = tokio::select! {
            biased;
            () = removed => return,
            served = self.answer_peer(&mut pipe) => served,
        };
        let last = served.err().map(|error| self.control.stream_refusal(&error));
        wire::close(pipe, &last.unwrap_or_default()).await;
    }

    async fn answer_peer(self: &Arc<Self>, pipe: &mut Box<dyn Pipe>) -> Result<(), Error> {
        let ask: Ask = wire::frame(pipe).await.map_err(interrupted)?;
        let (Ok(digest), Ok(verb)) = (ask.digest.as_slice().try_into(), Verb::try_from(ask.verb)) else {
            return Err(Error::invalid(
                "request",
                "it is not understood",
                "upgrade this replica",
            ));
        };
        let key = Key {
            digest,
            size: ask.size,
            uploader: ask.uploader,
        };
        match verb {
            Verb::Read => self.send_to_peer(pipe, key, ask.may_skip, ask.offset).await,
            Verb::Store => self.store_for_peer(pipe, &key, ask.may_skip).await,
            Verb::Discard => {
                let (claim, path) = (self.dir.claim(&key).await, self.dir.partial_path(&key));
                let removed = blocking(move || dir::remove(&path).map(|()| drop(claim))).await;
                removed.map_err(|error| self.cannot_store(&error))?;
                wire::welcome(pipe, 0, 0).await
            }
        }
    }

    async fn send_to_peer(
        self: &Arc<Self>,
        pipe: &mut Box<dyn Pipe>,
        key: Key,
        may_skip: bool,
        offset: u64,
    ) -> Result<(), Error> {
        let digest = hex::encode(key.digest);
        let opening = async {
            if self.dir.is_complete(&key, may_skip) {
                let chunks = self.open_blob(&key).await;
                return Ok(chunks.map(|chunks| (chunks, key.size)));
            }
            let (path, size) = (self.dir.partial_path(&key), key.size);
            let opened = blocking(move || {
                let chunks = Chunks::open(&path, size)?;
                chunks.written().map(|end| (Arc::new(chunks), end))
            });
            // A complete partial file may be a damaged blob. Nobody has checked it against the digest.
            Ok(opened
                .await
                .ok()
                .filter(|(_, end)| *end < size || key.uploader != dir::REPAIR))
        };
        let opened = wire::pending(pipe, opening).await?;
        let (chunks, end) = opened.ok_or(StreamRefusal::NoCopy { digest, silent: 0 })?;
        wire::welcome(pipe, offset, end).await?;
        if let Ok(Ok(_)) = timeout(wire::IDLE, pipe.read_u8()).await {
            // After the `Welcome`, the only way to report an error is to send fewer bytes.
            let mut download = Download::local(self, key, chunks, offset..end);
            drop(download.send_all(pipe, &self.counts.to_replicas).await);
        }
        Ok(())
    }

    async fn store_for_peer(
        self: &Arc<Self>,
        pipe: &mut Box<dyn Pipe>,
        key: &Key,
        may_skip: bool,
    ) -> Result<(), Error> {
        let _pin = self.dir.pin(key.digest);
        match wire::pending(pipe, self.resume(key, may_skip)).await? {
            Some(partial) => {
                wire::welcome(pipe, partial.length(), key.size).await?;
                let counter = &self.counts.from_replicas;
                let partial = self.receive(partial, pipe, key.size, counter, None).await?;
                wire::pending(pipe, self.publish(key, partial, true)).await?;
            }
            None => wire::welcome(pipe, key.size, key.size).await?,
        }
        wire::welcome(pipe, key.size, key.size).await?;
        drop(timeout(PINNED, pipe.read_u8()).await);
        Ok(())
    }
}

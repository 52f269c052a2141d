//! Reports which replicas have the bytes of which blobs. The answers come from memory, and are not replicated.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_state::blobs;
use palyra_state::cluster::{self, ReplicaStatus};

use crate::base::error::Error;
use crate::base::error::stream::StreamRefusal;
use crate::components::blob_store::{AskCopies, BlobReport, BlobStore, Copies, StoreRef};
use crate::components::peer_messages::{Answer, Call};
use crate::control::Control;

/// How long a replica waits for a peer's answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The number of digests in one peer call, so that the call does not delay Raft's messages on its connection.
const BATCH: usize = 2_048;

/// One replica's answer to [`Control::blob_copies`].
pub(crate) struct ReplicaCopies {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// `None` if the replica did not respond, or runs a release without blobs.
    pub(crate) copies: Option<Copies>,
}

impl ReplicaCopies {
    /// Whether the replica has the blob at this position of the request, or `None` if it did not respond.
    fn has_at(&self, at: usize) -> Option<bool> {
        self.copies.as_ref()?.has.get(at).copied()
    }
}

impl Control {
    /// Sets the replica's blob store. Only the first call has an effect.
    pub fn store_blobs_with(&self, store: Weak<dyn BlobStore>) {
        drop(self.handle().local::<StoreRef>().0.set(store));
    }

    pub(crate) fn blob_store(&self) -> Option<Arc<dyn BlobStore>> {
        self.handle().local::<StoreRef>().0.get()?.upgrade()
    }

    /// Returns the numbers of this replica's blob directory.
    #[must_use]
    pub fn blob_report(&self) -> BlobReport {
        self.blob_store().map(|store| store.report()).unwrap_or_default()
    }

    /// Asks every replica that is not removed, including this one, which of `digests` it has, and for its
    /// [`BlobReport`]. `digests` may be empty.
    pub(crate) async fn blob_copies(&self, digests: &[[u8; 32]]) -> Vec<ReplicaCopies> {
        let mut replicas = self.replica().look(cluster::replicas);
        replicas.retain(|replica| replica.status() != ReplicaStatus::Removed);
        let asked = replicas.into_iter().map(|replica| async move {
            ReplicaCopies {
                id: replica.id,
                copies: self.copies_at(replica.id, digests).await,
                name: replica.name,
            }
        });
        join_all(asked).await
    }

    /// Returns the digest and size of every blob in this replica's state. It reads them all, so it may take a while.
    #[must_use]
    pub fn recorded_blobs(&self) -> Vec<([u8; 32], u64)> {
        let all = blobs::list(&self.replica().view(), None, usize::MAX);
        all.iter()
            .map(|blob| (blob.digest.to_bytes(), blob.size))
            .collect()
    }

    /// Returns for each digest whether a responding replica has the bytes.
    pub async fn blobs_with_copies(&self, digests: &[[u8; 32]]) -> Vec<bool> {
        if digests.is_empty() {
            return Vec::new();
        }
        let replicas = self.blob_copies(digests).await;
        (0..digests.len())
            .map(|at| replicas.iter().any(|replica| replica.has_at(at) == Some(true)))
            .collect()
    }

    /// Refuses to remove a replica that has the only copy of a blob. If the replica does not respond, that is the case
    /// for every blob that the others lack, and `force` accepts the loss.
    pub(crate) async fn check_last_copies(&self, replica_id: u64, force: bool) -> Result<(), Error> {
        let digests: Vec<[u8; 32]> = self.recorded_blobs().into_iter().map(|blob| blob.0).collect();
        if digests.is_empty() {
            return Ok(());
        }
        let replicas = self.blob_copies(&digests).await;
        let Some(going) = replicas.iter().find(|replica| replica.id == replica_id) else {
            return Ok(());
        };
        let is_last = |at: &usize| {
            let mut others = replicas.iter().filter(|replica| replica.id != replica_id);
            going.has_at(*at) != Some(false) && !others.any(|replica| replica.has_at(*at) == Some(true))
        };
        let (count, responds) = ((0..digests.len()).filter(is_last).count(), going.copies.is_some());
        match count {
            0 => Ok(()),
            _ if force && !responds => {
                tracing::warn!(
                    replica_id,
                    count,
                    "removing a replica that may have the only copy of blobs"
                );
                Ok(())
            }
            _ => Err(Error::from(StreamRefusal::LastCopy {
                replica: going.name.clone(),
                count,
                responds,
            })),
        }
    }

    async fn copies_at(&self, replica_id: u64, mut digests: &[[u8; 32]]) -> Option<Copies> {
        let mut all = Copies::default();
        loop {
            let (batch, rest) = digests.split_at(digests.len().min(BATCH));
            let ask = AskCopies {
                digests: batch.concat(),
            };
            let copies = if replica_id == self.replica_id() {
                self.copies_here(&ask)
            } else {
                let asked = self.call_peer(replica_id, Call::Copies(ask), TIMEOUT);
                match platform::timeout(TIMEOUT, asked).await {
                    Ok(Ok(Answer::Copies(copies))) if copies.has.len() == batch.len() => *copies,
                    _ => return None,
                }
            };
            all.has.extend(copies.has);
            all.report = copies.report;
            if rest.is_empty() {
                return Some(all);
            }
            digests = rest;
        }
    }

    pub(crate) fn copies_here(&self, ask: &AskCopies) -> Copies {
        let store = self.blob_store();
        let (digests, _) = ask.digests.as_chunks();
        let has = |digest: &[u8; 32]| store.as_ref().is_some_and(|store| store.has(digest));
        Copies {
            has: digests.iter().map(has).collect(),
            report: self.blob_report(),
        }
    }
}

//! [`BlobStore`]: the replica's blob directory, as the control plane sees it. The server implements it.
//!
//! Without a store, as in the simulator, a replica has no blobs and refuses transfers.

use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use palyra_pki::PeerIdentity;
use palyra_proto::stream::v1::{GetBlob, PutBlob};

use crate::components::streams::Pipe;

/// The first message of a blob transfer.
#[derive(Debug)]
pub enum TransferRequest {
    /// A download.
    Get(GetBlob),
    /// A download of the ranges that the client sends next.
    GetRanges(GetBlob),
    /// An upload.
    Put(PutBlob),
}

/// The bytes of blobs on this replica.
pub trait BlobStore: Send + Sync {
    /// Returns whether this replica has the blob's file. It does not touch the disk.
    fn has(&self, digest: &[u8; 32]) -> bool;

    /// Returns all bytes of a small blob, or `None` if this replica cannot read them. It blocks.
    fn read(&self, digest: &[u8; 32]) -> Option<Vec<u8>>;

    /// Returns the last `length` bytes of a blob, or `None` if this replica cannot read them. It blocks.
    fn read_last(&self, digest: &[u8; 32], length: u64) -> Option<Vec<u8>>;

    /// Returns the store's current numbers. It does not touch the disk.
    fn report(&self) -> BlobReport;

    /// Authorises and serves a transfer of `peer` at the address `source`, from the first `Welcome` to the end.
    fn serve(
        self: Arc<Self>,
        peer: PeerIdentity,
        source: String,
        request: TransferRequest,
        pipe: Box<dyn Pipe>,
    ) -> BoxFuture<'static, ()>;
}

/// The store that the server has set. The reference is weak, because the store holds the control plane.
#[derive(Default)]
pub(crate) struct StoreRef(pub(crate) OnceLock<Weak<dyn BlobStore>>);

/// The numbers of one replica's blob directory. Counters start at 0 with the process.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct BlobReport {
    /// The number of complete files, including those that await collection.
    #[prost(uint64, tag = "1")]
    pub files: u64,
    /// The size of those files.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The size of unfinished uploads and repairs, at the last sweep.
    #[prost(uint64, tag = "3")]
    pub partial_bytes: u64,
    /// The number of recorded blobs that this replica lacked at the last sweep.
    #[prost(uint64, tag = "4")]
    pub lacking: u64,
    /// The size of those blobs.
    #[prost(uint64, tag = "5")]
    pub lacking_bytes: u64,
    /// How many of those blobs no responding replica had.
    #[prost(uint64, tag = "6")]
    pub missing: u64,
    /// Whether the last write failed, or was refused to keep `blobs.min_free`.
    #[prost(bool, tag = "7")]
    pub is_full: bool,
    /// Counts the files that did not match their digest.
    #[prost(uint64, tag = "8")]
    pub damaged: u64,
    /// Counts the blobs that the repair fetched from other replicas.
    #[prost(uint64, tag = "9")]
    pub repaired: u64,
    /// Counts the files that were deleted because they had no reference.
    #[prost(uint64, tag = "10")]
    pub collected: u64,
    /// Counts the bytes received from operators and nodes.
    #[prost(uint64, tag = "11")]
    pub from_clients: u64,
    /// Counts the bytes sent to operators and nodes.
    #[prost(uint64, tag = "12")]
    pub to_clients: u64,
    /// Counts the bytes received from other replicas.
    #[prost(uint64, tag = "13")]
    pub from_replicas: u64,
    /// Counts the bytes sent to other replicas.
    #[prost(uint64, tag = "14")]
    pub to_replicas: u64,
}

/// Asks a replica which of these blobs it has.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AskCopies {
    /// The digests, 32 bytes each, concatenated.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) digests: Vec<u8>,
}

/// A replica's response to [`AskCopies`].
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Copies {
    /// One value for each digest of the request, in its order.
    #[prost(bool, repeated, tag = "1")]
    pub(crate) has: Vec<bool>,
    #[prost(message, required, tag = "2")]
    pub(crate) report: BlobReport,
}

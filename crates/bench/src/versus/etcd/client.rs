//! [`Client`]: the few calls of etcd's v3 API that the benchmarks make, with only the fields that they use.
//!
//! etcd's client libraries need `protoc` at build time, which nothing else in this workspace does.

use anyhow::{Result, ensure};
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

/// Declares protobuf messages, each field as `NAME: TYPE = (PROST ATTRIBUTES)`.
macro_rules! messages {
    ($($name:ident { $($field:ident: $type:ty = ($($prost:tt)*)),* })*) => {$(
        #[derive(Message)]
        struct $name { $(#[prost($($prost)*)] $field: $type),* }
    )*};
}

messages! {
    Put { key: String = (string, tag = "1"), value: String = (string, tag = "2") }
    Range { key: String = (string, tag = "1"), serializable: bool = (bool, tag = "7") }
    Found { pairs: Vec<Bytes> = (bytes = "bytes", repeated, tag = "2") }
    Operation { put: Put = (message, required, tag = "2") }
    Transaction { success: Vec<Operation> = (message, repeated, tag = "2") }
    Outcome { succeeded: bool = (bool, tag = "2") }
    Lease { id: i64 = (int64, tag = "2"), ttl: i64 = (int64, tag = "3") }
    Header { member_id: u64 = (uint64, tag = "2") }
    Status { header: Header = (message, required, tag = "1"), leader: u64 = (uint64, tag = "4") }
}

/// A connection to one member. Clones share it. A request with a single number in field 1 is sent as that number.
#[derive(Clone)]
pub(crate) struct Client(pub(super) Grpc<Channel>);

impl Client {
    async fn call<R: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<R> {
        self.0.ready().await?;
        let path = PathAndQuery::from_static(path);
        Ok(self
            .0
            .unary(Request::new(request), path, ProstCodec::default())
            .await?
            .into_inner())
    }

    /// Writes one key.
    pub(crate) async fn put(&mut self, key: String, value: String) -> Result<()> {
        self.call("/etcdserverpb.KV/Put", Put { key, value }).await
    }

    /// Writes several keys in one transaction.
    pub(crate) async fn put_all(&mut self, pairs: impl Iterator<Item = (String, String)>) -> Result<()> {
        let success = pairs
            .map(|(key, value)| Operation {
                put: Put { key, value },
            })
            .collect();
        let outcome: Outcome = self.call("/etcdserverpb.KV/Txn", Transaction { success }).await?;
        ensure!(outcome.succeeded, "etcd refused a transaction");
        Ok(())
    }

    /// Reads one key, and fails if it is missing. A serializable read is served from the member's own state.
    pub(crate) async fn get(&mut self, key: String, serializable: bool) -> Result<()> {
        let found: Found = self
            .call("/etcdserverpb.KV/Range", Range { key, serializable })
            .await?;
        ensure!(found.pairs.len() == 1, "the key is not there");
        Ok(())
    }

    /// Returns the ids of this member and of its leader.
    pub(crate) async fn ids(&mut self) -> Result<(u64, u64)> {
        let status: Status = self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        Ok((status.header.member_id, status.leader))
    }

    /// Makes this member, which must lead, transfer its leadership to the member `id`.
    pub(crate) async fn move_leader(&mut self, id: u64) -> Result<()> {
        self.call("/etcdserverpb.Maintenance/MoveLeader", id).await
    }

    /// Creates a lease, and opens the stream that renews it.
    pub(crate) async fn lease(mut self, ttl_seconds: i64) -> Result<KeepAlive> {
        let Lease { id, .. } = self.call("/etcdserverpb.Lease/LeaseGrant", ttl_seconds).await?;
        let (requests, queue) = mpsc::channel(1);
        // etcd sends the response headers only with its first response.
        requests.send(id).await?;
        self.0.ready().await?;
        let path = PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive");
        let opened = self.0.streaming(
            Request::new(ReceiverStream::new(queue)),
            path,
            ProstCodec::default(),
        );
        let mut responses: Streaming<Lease> = opened.await?.into_inner();
        responses.message().await?;
        Ok(KeepAlive {
            id,
            requests,
            responses,
        })
    }
}

/// A lease with its keep-alive stream.
pub(crate) struct KeepAlive {
    id: i64,
    requests: mpsc::Sender<i64>,
    responses: Streaming<Lease>,
}

impl KeepAlive {
    /// Renews the lease, and waits for the response.
    pub(crate) async fn renew(&mut self) -> Result<()> {
        self.requests.send(self.id).await?;
        let renewed = self.responses.message().await?;
        ensure!(renewed.is_some_and(|lease| lease.ttl > 0), "the lease is gone");
        Ok(())
    }
}

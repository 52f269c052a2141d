//! Serves a run's file that is a blob through `GetArtifact`, which the console, the HTTP API and released CLIs call.
//!
//! The file is an ordinary download from the blob store over a pipe in memory, so the same checks and limits apply.

use bytes::BytesMut;
use palyra_platform as platform;
use palyra_proto::blob::v1 as blob;
use palyra_proto::run::v1::GetArtifactResponse;
use palyra_proto::stream::v1::{GetBlob, Welcome};
use palyra_state::blobs::Holder;
use palyra_state::limits::ARTIFACT_CHUNK;
use palyra_state::rights::permissions::READ;
use palyra_state::{Code, Digest, Id, Reject, runs};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, DuplexStream};

use crate::base::caller::{Answers, Origin};
use crate::base::error::Error;
use crate::components::blob_store::TransferRequest;
use crate::control::Control;

const UNAVAILABLE: Error = Error::Unavailable { leader_hint: None };

impl Control {
    /// Streams a large file that a manifest of the run lists.
    pub(super) async fn get_large_file(
        &self,
        origin: Origin,
        run_id: Id,
        digest: Digest,
    ) -> Result<Answers<GetArtifactResponse>, Error> {
        if runs::blob_size(&self.replica().view(), run_id, digest).is_none() {
            return Err(Reject::new(Code::RunFileExpired, [&run_id, &digest]).into());
        }
        let (caller, holder) = (self.admit_operator(&origin.peer, READ)?, Holder::Run(run_id));
        let size = self.may_read(&caller, &holder, digest).await?.size;
        let request = TransferRequest::Get(GetBlob {
            digest: digest.to_string(),
            holder: Some(blob::Holder {
                kind: holder.kind().to_owned(),
                id: holder.id(),
            }),
            offset: 0,
        });
        let (mut pipe, far) = tokio::io::duplex(ARTIFACT_CHUNK);
        let store = self.blob_store().ok_or(UNAVAILABLE)?;
        // The task ends when the pipe is dropped.
        platform::spawn(store.serve(origin.peer, String::new(), request, Box::new(far))).detach();
        let welcome = last_welcome(&mut pipe).await.ok_or(UNAVAILABLE)?;
        if !welcome.code.is_empty() {
            let why = format!("{} {}", welcome.code, welcome.message);
            return Err(Reject::new(Code::RunFileUnreadable, [&run_id, &digest, &why]).into());
        }
        let chunks = futures::stream::try_unfold((pipe, 0), move |(mut pipe, offset)| async move {
            if offset >= size {
                return Ok(None);
            }
            let mut chunk = BytesMut::with_capacity(ARTIFACT_CHUNK);
            let read = pipe.read_buf(&mut chunk).await.ok().filter(|read| *read > 0);
            let (next, chunk) = (offset + read.ok_or(UNAVAILABLE)? as u64, chunk.freeze());
            Ok::<_, Error>(Some((GetArtifactResponse { size, offset, chunk }, (pipe, next))))
        });
        Ok(Box::pin(chunks))
    }
}

/// Reads the first `Welcome` that is not pending.
async fn last_welcome(pipe: &mut DuplexStream) -> Option<Welcome> {
    loop {
        let mut message = vec![0; pipe.read_u32().await.ok()? as usize];
        pipe.read_exact(&mut message).await.ok()?;
        let welcome = Welcome::decode(message.as_slice()).ok()?;
        if !welcome.pending {
            return Some(welcome);
        }
    }
}

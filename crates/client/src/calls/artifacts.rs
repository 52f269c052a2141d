//! Downloads the input and output files of a run.
//!
//! A file arrives in chunks. If the replica fails, the client requests the file again and skips the bytes that it has
//! already delivered.

use std::time::Duration;

use bytes::Bytes;
use palyra_proto::run::v1::run_service_client::RunServiceClient;
use palyra_proto::run::v1::{GetArtifactRequest, GetArtifactResponse};
use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Class, Error, Failure, classify};

/// The minimum time that a download is allowed, even if the client's timeout is shorter.
const FILE_TIME: Duration = Duration::from_secs(120);
/// The delay before an interrupted download is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Client {
    /// Downloads a file of a run and returns its size. Passes each chunk to `take` exactly once, in order.
    ///
    /// # Errors
    /// Fails if the read fails, a replica skips bytes, or `take` fails.
    pub async fn get_artifact(
        &self,
        run_id: &str,
        digest: Bytes,
        mut take: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        let mut got = 0;
        let until = Instant::now() + self.timeout().max(FILE_TIME);
        loop {
            let request = GetArtifactRequest {
                read: Some(self.read_options()),
                run_id: run_id.to_owned(),
                digest: digest.clone(),
            };
            let mut chunks = self
                .read(|channel| {
                    let request = request.clone();
                    let mut runs =
                        RunServiceClient::new(channel).max_decoding_message_size(crate::MAX_ANSWER);
                    async move { runs.get_artifact(request).await }
                })
                .await?;
            let mut size = None;
            let lost = loop {
                let response: GetArtifactResponse =
                    match tokio::time::timeout_at(until, chunks.message()).await {
                        Ok(Ok(Some(response))) => response,
                        Ok(Ok(None)) if size.is_some_and(|size| got >= size) => return Ok(got),
                        Ok(Ok(None)) => break "the stream closed before the end of the file".to_owned(),
                        Ok(Err(status)) => match classify(&status) {
                            Failure::Answered(error) if !error.retryable => return Err(error),
                            Failure::Answered(error) => break error.message,
                            Failure::Lost { cause, .. } => break cause,
                        },
                        Err(_) => break "the download timed out".to_owned(),
                    };
                size = Some(response.size);
                let end = response.offset + response.chunk.len() as u64;
                if response.offset > got {
                    let message = format!("a replica skipped bytes {got} to {} of a file", response.offset);
                    return Err(Error::local(Class::Internal, message, "palyra version"));
                }
                if end > got {
                    let known = usize::try_from(got - response.offset).unwrap_or(usize::MAX);
                    take(response.chunk.get(known..).unwrap_or_default())?;
                    got = end;
                }
            };
            if Instant::now() >= until {
                let message = format!("a file of run {run_id} could not be downloaded completely: {lost}");
                return Err(Error::local(
                    Class::Unavailable,
                    message,
                    "run the same command again",
                ));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

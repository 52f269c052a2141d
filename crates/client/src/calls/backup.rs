//! Downloads a new backup from a replica.

use std::time::Duration;

use palyra_proto::backup::v1 as wire;
use palyra_proto::backup::v1::backup_service_client::BackupServiceClient;

use crate::client::Client;
use crate::error::{Class, E_UNSUPPORTED, Error, Failure, classify};

/// How long to wait for the next chunk. The replica flushes its database before it sends the first chunk.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Improves the error from a replica of the first release, which has no backup service and returns a bare status.
fn explain_old_release(mut error: Error) -> Error {
    if error.code != E_UNSUPPORTED {
        return error;
    }
    "this replica's release cannot write backups".clone_into(&mut error.message);
    error.with_next("use --endpoint to pick an upgraded replica, or stop one and copy its data directory")
}

impl Client {
    /// Streams a new backup to `take` in chunks. An interrupted backup cannot resume at another replica.
    pub async fn save_backup<E: From<Error>>(
        &self,
        mut take: impl FnMut(wire::SaveBackupResponse) -> Result<(), E>,
    ) -> Result<(), E> {
        let request = wire::SaveBackupRequest {};
        let mut chunks = self
            .read(|channel| async move { BackupServiceClient::new(channel).save_backup(request).await })
            .await
            .map_err(explain_old_release)?;
        let mut got = 0;
        let cause = loop {
            match tokio::time::timeout(IDLE_TIMEOUT, chunks.message()).await {
                Ok(Ok(Some(response))) => {
                    got += response.chunk.len() as u64;
                    let is_last = got == response.size;
                    take(response)?;
                    if is_last {
                        return Ok(());
                    }
                }
                Ok(Err(status)) => match classify(&status) {
                    Failure::Answered(error) => return Err(error.into()),
                    Failure::Lost { cause, .. } => break cause,
                },
                Ok(Ok(None)) | Err(_) => break "the replica stopped sending".to_owned(),
            }
        };
        let message = format!("the backup was interrupted after {got} bytes: {cause}");
        Err(Error::local(Class::Unavailable, message, "run the same command again").into())
    }
}

#[cfg(test)]
mod tests {
    use super::{Failure, classify, explain_old_release};

    #[test]
    fn backup_error_explains_that_an_old_replica_cannot_write_backups() {
        let Failure::Answered(error) = classify(&tonic::Status::unimplemented("")) else {
            panic!("the status is an answer");
        };
        assert!(
            explain_old_release(error)
                .message
                .contains("cannot write backups")
        );
    }
}

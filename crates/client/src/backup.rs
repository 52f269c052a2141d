//! Calls about backups.

use std::time::Duration;

use palyra_proto::backup::v1 as wire;
use palyra_proto::backup::v1::backup_service_client::BackupServiceClient;

use crate::client::{Client, Mutation};
use crate::error::{Class, E_UNSUPPORTED, Error, Failure, classify};

/// How long a replica may be silent. It flushes its database before the first piece.
const SILENCE: Duration = Duration::from_secs(120);
/// How long a replica may take for its test write to the target of a new schedule.
const TEST_WRITE: Duration = Duration::from_secs(22);

/// A replica of the first release lacks the service, and answers with a bare status.
fn explain_old_release(mut error: Error) -> Error {
    if error.code != E_UNSUPPORTED {
        return error;
    }
    "this replica's release cannot write backups".clone_into(&mut error.message);
    error.with_next("ask an upgraded one with --endpoint, or stop a replica and copy its folder")
}

impl Mutation for wire::RecordBackupRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::SetBackupScheduleRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::RemoveBackupScheduleRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// The schedule, the newest backup, and the last trial restore.
    pub async fn get_backups(&self) -> Result<wire::GetBackupsResponse, Error> {
        let request = wire::GetBackupsRequest {
            read: Some(self.read_options()),
        };
        self.read(|channel| async move { BackupServiceClient::new(channel).get_backups(request).await })
            .await
    }

    /// Hands a new backup to `take`, piece by piece. One that breaks off cannot be continued at another replica.
    pub async fn save_backup<E: From<Error>>(
        &self,
        mut take: impl FnMut(wire::SaveBackupResponse) -> Result<(), E>,
    ) -> Result<(), E> {
        let request = wire::SaveBackupRequest {};
        let mut pieces = self
            .read(|channel| async move { BackupServiceClient::new(channel).save_backup(request).await })
            .await
            .map_err(explain_old_release)?;
        let mut got = 0;
        let cause = loop {
            match tokio::time::timeout(SILENCE, pieces.message()).await {
                Ok(Ok(Some(piece))) => {
                    got += piece.chunk.len() as u64;
                    let is_last = got == piece.size;
                    take(piece)?;
                    if is_last {
                        return Ok(());
                    }
                }
                Ok(Err(status)) => match classify(&status) {
                    Failure::Answered(error) => return Err(error.into()),
                    Failure::Lost { cause, .. } => break cause,
                },
                Ok(Ok(None)) | Err(_) => break "the replica sends no more".to_owned(),
            }
        };
        let message = format!("the backup broke off after {got} bytes: {cause}");
        Err(Error::local(Class::Unavailable, message, "the same command again").into())
    }

    /// Records that a backup is stored, or has passed a trial restore.
    pub async fn record_backup(
        &self,
        request: wire::RecordBackupRequest,
    ) -> Result<wire::RecordBackupResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            BackupServiceClient::new(channel).record_backup(request).await
        })
        .await
    }

    /// Replaces the schedule.
    pub async fn set_backup_schedule(
        &self,
        request: wire::SetBackupScheduleRequest,
    ) -> Result<wire::SetBackupScheduleResponse, Error> {
        self.mutate(request, TEST_WRITE, |channel, request| async move {
            BackupServiceClient::new(channel)
                .set_backup_schedule(request)
                .await
        })
        .await
    }

    /// Ends scheduled backups.
    pub async fn remove_backup_schedule(
        &self,
        request: wire::RemoveBackupScheduleRequest,
    ) -> Result<wire::RemoveBackupScheduleResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            BackupServiceClient::new(channel)
                .remove_backup_schedule(request)
                .await
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::{Failure, classify, explain_old_release};

    #[test]
    fn a_release_without_backups_is_named_as_the_cause() {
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

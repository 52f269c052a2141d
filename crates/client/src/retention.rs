//! Calls about the journal's retention.

use std::time::Duration;

use palyra_proto::journal::v1 as wire;

use crate::client::{Client, Mutation};
use crate::error::Error;
use crate::services::journal;

impl Mutation for wire::SetRetentionRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// How long, and how many, rows the journal keeps, and how far back it reaches.
    pub async fn journal_retention(&self) -> Result<wire::GetRetentionResponse, Error> {
        let read = Some(self.read_options());
        self.read(|channel| async move {
            journal(channel)
                .get_retention(wire::GetRetentionRequest { read })
                .await
        })
        .await
    }

    /// Changes the settings that are not 0. Lowering one removes rows for good.
    pub async fn set_journal_retention(
        &self,
        request: wire::SetRetentionRequest,
    ) -> Result<wire::SetRetentionResponse, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            journal(channel).set_retention(request).await
        })
        .await
    }
}

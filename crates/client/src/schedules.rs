//! Calls about schedules.

use std::time::Duration;

use palyra_proto::schedule::v1 as wire;
use palyra_proto::schedule::v1::schedule_service_client::ScheduleServiceClient;

use crate::client::{Client, Mutation};
use crate::error::Error;

impl Mutation for wire::BackfillScheduleRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::CreateScheduleRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::ResumeScheduleRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::ScheduleRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// A page of schedules.
    pub async fn list_schedules(
        &self,
        mut request: wire::ListSchedulesRequest,
    ) -> Result<wire::ListSchedulesResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| {
            let request = request.clone();
            async move { ScheduleServiceClient::new(channel).list_schedules(request).await }
        })
        .await
    }

    /// A schedule with its last slots.
    pub async fn get_schedule(
        &self,
        mut request: wire::GetScheduleRequest,
    ) -> Result<wire::GetScheduleResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| {
            let request = request.clone();
            async move { ScheduleServiceClient::new(channel).get_schedule(request).await }
        })
        .await
    }

    /// Makes or changes a schedule.
    pub async fn create_schedule(
        &self,
        request: wire::CreateScheduleRequest,
    ) -> Result<wire::ScheduleChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ScheduleServiceClient::new(channel).create_schedule(request).await
        })
        .await
    }

    /// Starts a schedule's work once.
    pub async fn run_schedule(&self, request: wire::ScheduleRequest) -> Result<wire::ScheduleChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ScheduleServiceClient::new(channel).run_schedule(request).await
        })
        .await
    }

    /// Stops a schedule's slots.
    pub async fn pause_schedule(
        &self,
        request: wire::ScheduleRequest,
    ) -> Result<wire::ScheduleChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ScheduleServiceClient::new(channel).pause_schedule(request).await
        })
        .await
    }

    /// Ends a pause.
    pub async fn resume_schedule(
        &self,
        request: wire::ResumeScheduleRequest,
    ) -> Result<wire::ScheduleChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ScheduleServiceClient::new(channel).resume_schedule(request).await
        })
        .await
    }

    /// Runs slots that did not start.
    pub async fn backfill_schedule(
        &self,
        request: wire::BackfillScheduleRequest,
    ) -> Result<wire::ScheduleChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ScheduleServiceClient::new(channel)
                .backfill_schedule(request)
                .await
        })
        .await
    }

    /// Deletes a schedule.
    pub async fn remove_schedule(
        &self,
        request: wire::ScheduleRequest,
    ) -> Result<wire::ScheduleChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            ScheduleServiceClient::new(channel).remove_schedule(request).await
        })
        .await
    }
}

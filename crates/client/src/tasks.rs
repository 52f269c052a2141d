//! Calls about tasks.

use std::time::Duration;

use palyra_proto::task::v1 as wire;
use palyra_proto::task::v1::task_service_client::TaskServiceClient;

use crate::client::{Client, Mutation};
use crate::error::Error;
use crate::pool::Repeat;

impl Mutation for wire::CancelTaskRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Mutation for wire::StartTaskRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// Starts a task.
    pub async fn start_task(&self, request: wire::StartTaskRequest) -> Result<wire::TaskChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            TaskServiceClient::new(channel).start_task(request).await
        })
        .await
    }

    /// Ends a task, and cancels the step under way.
    pub async fn cancel_task(&self, request: wire::CancelTaskRequest) -> Result<wire::TaskChange, Error> {
        self.mutate(request, Duration::ZERO, |channel, request| async move {
            TaskServiceClient::new(channel).cancel_task(request).await
        })
        .await
    }

    /// A page of tasks.
    pub async fn list_tasks(
        &self,
        mut request: wire::ListTasksRequest,
    ) -> Result<wire::ListTasksResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| {
            let request = request.clone();
            async move { TaskServiceClient::new(channel).list_tasks(request).await }
        })
        .await
    }

    /// A task.
    pub async fn get_task(&self, mut request: wire::GetTaskRequest) -> Result<wire::GetTaskResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| {
            let request = request.clone();
            async move { TaskServiceClient::new(channel).get_task(request).await }
        })
        .await
    }

    /// The entries of a tape from some place on.
    pub async fn read_tape(
        &self,
        mut request: wire::ReadTapeRequest,
    ) -> Result<wire::ReadTapeResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.pool()
            .call(
                Repeat::Read,
                self.limits(Duration::from_millis(request.wait_ms)),
                |channel| {
                    let request = request.clone();
                    async move { TaskServiceClient::new(channel).read_tape(request).await }
                },
            )
            .await
    }
}

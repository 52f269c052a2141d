//! A program for the `palyra-client` of release 0.4.0. It is compiled and never run. If it stops compiling, change the
//! client and not this file.
#![allow(dead_code)]

use palyra_client::{Client, Error};
use palyra_proto::deployment::v1::GetDeploymentRequest;
use palyra_proto::deployment::v1::deployment_service_client::DeploymentServiceClient;

fn request() -> GetDeploymentRequest {
    GetDeploymentRequest {
        name: "shop".to_owned(),
        ..Default::default()
    }
}

async fn state_of_deployment(client: &Client) -> Result<String, Error> {
    let answer = client.get_deployment(request()).await?;
    Ok(answer.deployment.unwrap_or_default().state)
}

/// The generated gRPC clients are public too.
async fn nodes_of_deployment(channel: tonic::transport::Channel) -> Result<usize, tonic::Status> {
    let answer = DeploymentServiceClient::new(channel)
        .get_deployment(request())
        .await?;
    Ok(answer.into_inner().nodes.len())
}

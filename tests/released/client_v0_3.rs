//! A program for the `palyra-client` of release 0.3. It is compiled and never run. If it stops compiling, change the
//! client and not this file.
#![allow(dead_code)]

use palyra_client::{Client, Error};
use palyra_proto::rollout::v1::{GetRolloutRequest, RolloutSpec, StartRolloutRequest};

async fn run_on_all_nodes(client: &Client) -> Result<String, Error> {
    let spec = RolloutSpec {
        capability: "echo".to_owned(),
        input: "{}".into(),
        all: true,
        ..Default::default()
    };
    let request = StartRolloutRequest {
        name: "example".to_owned(),
        spec: Some(spec),
        ..Default::default()
    };
    let started = client.start_rollout(request).await?.rollout.unwrap_or_default();
    let request = GetRolloutRequest {
        rollout: started.id,
        wait_ms: 10_000,
        ..Default::default()
    };
    let rollout = client.get_rollout(request).await?.rollout.unwrap_or_default();
    Ok(rollout.state)
}
